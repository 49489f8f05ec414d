"""A runner without a cluster: a child process with a `Namespace`, which reads calls from a pipe."""

from __future__ import annotations

import gc
import os
import pickle
import struct
import subprocess
import sys
from collections.abc import Callable
from types import TracebackType
from typing import Any, BinaryIO

from zcluster.tasks.protocol import KEYWORDS, RAISED, RETURNED
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.definitions import PreparedCall
from zcluster.tasks.shipping.program import Program

_SIZE = struct.Struct("<Q")
_START = "import gc; gc.disable(); from tests.integration.tasks.runners import serve; serve()"


def write(file: BinaryIO, message: Any) -> None:
    data = pickle.dumps(message, 5)
    file.write(_SIZE.pack(len(data)) + data)
    file.flush()


def read(file: BinaryIO) -> Any:
    return pickle.loads(file.read(_SIZE.unpack(file.read(_SIZE.size))[0]))


class Runner:
    """Runs calls of this process's program."""

    def __init__(self, program: Program | None = None) -> None:
        self.program = program or Program()
        self._process: subprocess.Popen[bytes] | None = None
        self._sent: set[bytes] = set()
        self.sent_bytes = 0

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> tuple[Any, ...]:
        """What would be put into a queue."""
        flags = KEYWORDS if kwargs else 0
        return (*self.program.prepare_call(function, args, kwargs), flags)

    def status(self, ready: PreparedCall, data: bytes, buffers: Any, flags: int) -> tuple[int, bytes, Any]:
        scope = ready.context
        if self._process is None:
            self._process = subprocess.Popen(
                [sys.executable, "-c", _START],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=_ROOT,
                env={**os.environ, "PYTHONPATH": _ROOT},
            )
            write(self._process.stdin, scope.definitions[0].blob)  # type: ignore[arg-type]
        new = [one for one in (*scope.definitions[1:], ready.function) if one.key not in self._sent]
        self._sent.update(one.key for one in new)
        self.sent_bytes += sum(len(one.blob) for one in new) + len(data)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        write(self._process.stdin, (new, scope.wire, ready.function.key, data, buffers, flags))
        status, result, parts = read(self._process.stdout)
        return status, result, parts

    def call(self, ready: PreparedCall, data: bytes, buffers: Any, flags: int) -> Any:
        status, result, parts = self.status(ready, data, buffers, flags)
        if status == RETURNED:
            return payload.load(result, parts)
        if status == RAISED:
            raise payload.load_exception(result)
        raise RuntimeError(status, result.decode())

    def run(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Submit it and wait for what it returns or raises."""
        return self.call(*self.submit(function, *args, **kwargs))

    def close(self) -> None:
        if self._process is not None:
            assert self._process.stdin is not None
            assert self._process.stdout is not None
            self._process.stdin.close()
            self._process.wait()
            self._process.stdout.close()
            self._process = None
            self._sent.clear()

    def __enter__(self) -> Runner:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


_ROOT = os.path.abspath(os.path.join(os.path.dirname(__file__), "../../.."))


def serve() -> None:
    """The runner's loop."""
    inbox, outbox = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # what tasks print must not get into the answers
    from zcluster.tasks.shipping.namespace import Namespace

    gc.freeze()  # as in a real runner, no collection goes through the imported modules
    gc.enable()
    namespace = Namespace(read(inbox))
    while True:
        try:
            definitions, context, function, data, buffers, flags = read(inbox)
        except struct.error:
            return
        for definition in definitions:
            namespace.learn(definition)
        namespace.add_context(context)
        write(outbox, namespace.run(function, context.key, data, buffers, flags))
