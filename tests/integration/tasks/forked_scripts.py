"""Run many scripts cheaply: each script and its runner are forks of one Python that has imported zcluster.

`python -m tests.integration.tasks.forked_scripts DIRECTORY...` runs `script.py` in each directory, which must define
`look`. It leaves `outcome` there, with what `look()` returns in the program and in a task, and `errors`, with what both
processes wrote to standard error.
"""

from __future__ import annotations

import os
import sys
import traceback
import types
from pathlib import Path
from typing import Any, BinaryIO

from tests.integration.tasks.runners import read, write
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.namespace import Namespace
from zcluster.tasks.shipping.program import Program

TAIL = """
if __name__ == "__main__":
    compare(look)
"""


def serve(inbox: BinaryIO, outbox: BinaryIO) -> None:
    blob, definitions, context, function = read(inbox)
    namespace = Namespace(blob)
    for definition in definitions:
        namespace.learn(definition)
    namespace.add_context(context)
    write(outbox, namespace.run(function, context.key, payload.NO_ARGUMENTS, None, 0))


def run_script() -> None:
    (inbox, requests), (answers, outbox) = [(open(r, "rb"), open(w, "wb")) for r, w in (os.pipe(), os.pipe())]  # noqa: SIM115
    if not os.fork():
        requests.close()
        serve(inbox, outbox)
        return
    outbox.close()

    def compare(look: Any) -> None:
        ready = Program().prepare(look)
        first, *others = ready.context.definitions
        write(requests, (first.blob, [*others, ready.function], ready.context.wire, ready.function.key))
        result, error = payload.outcome(*read(answers))
        Path("outcome").write_text(f"{look()!r}\n{error or result!r}")

    main = sys.modules["__main__"] = types.ModuleType("__main__")
    vars(main).update(__file__=os.path.abspath("script.py"), compare=compare)
    sys.path[:0] = [os.getcwd(), os.path.abspath("../site-packages")]
    exec(compile(Path("script.py").read_text(), str(main.__file__), "exec"), vars(main))


if __name__ == "__main__":
    this_module = sys.modules["__main__"]
    for directory in sys.argv[1:]:
        if not (child := os.fork()):
            try:
                os.chdir(directory)
                os.dup2(os.open("errors", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
                run_script()
            except BaseException:
                traceback.print_exc()
            os._exit(0)
        os.waitpid(child, 0)
