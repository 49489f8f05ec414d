"""Write a sequence as a program for each place in which people run Python. `python main.py` starts any of them."""

from __future__ import annotations

import re
from textwrap import indent

from tests.generated.tasks.project import DEFINITIONS
from tests.generated.tasks.sequences import Step, Steps

HOSTS = ("script", "ipython", "runpy", "pages", "pytest")
LIBRARIES = ("csv", "decimal", "functools", "importlib", "numpy", "socket", "sys")
CELL_BORDER = "\n# %%\n"

IPYTHON = f"""\
from pathlib import Path
from IPython.core.interactiveshell import InteractiveShell
from traitlets.config import Config

def main():
    shell = InteractiveShell.instance(config=Config(HistoryManager=Config(enabled=False)), colors="nocolor")
    for cell in Path("notebook.ipy").read_text().split({CELL_BORDER!r}):
        shell.run_cell(cell, store_history=True).raise_error()

main()
"""
RUNPY_CALLS = (
    'run_path("page.py", given, "__main__")',
    'run_path("page.py", given)',
    'run_module("page", given, "__main__", alter_sys=True)',
    'run_module("page", given, "__main__")',
)
RUNPY = """\
import runpy

for visitor in {visitors}:
    given = dict(VISITOR=visitor)
    runpy.{call}
"""
PAGES = """\
# As in Streamlit, each visitor has a thread and a new module named __main__. Here they take turns.
import os, pathlib, sys, threading, traceback, types

def visit(visitor, code, own_turn, other_turn):
    own_turn.acquire()
    page = sys.modules["__main__"] = types.ModuleType("__main__")
    page.__file__ = code.co_filename
    page.VISITOR = visitor
    page.take_turns = lambda: (other_turn.release(), own_turn.acquire())
    try:
        exec(code, vars(page))
    except Exception:
        traceback.print_exc()
        os._exit(1)
    other_turn.release()

def main():
    path = pathlib.Path("page.py").resolve()
    code = compile(path.read_text(), str(path), "exec")
    first, second = threading.Semaphore(1), threading.Semaphore(0)
    visits = [(1000, code, first, second), (2000, code, second, first)]
    threads = [threading.Thread(target=visit, args=arguments) for arguments in visits]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

main()
"""
PYTEST = """\
import runpy, sys

sys.argv[1:] = ["-qxs", "--tb=short", "-c", "/dev/null", "--rootdir=.", "-p", "no:cacheprovider", "test_page.py"]
runpy.run_module("pytest", run_name="__main__", alter_sys=True)
"""


def write(host: str, steps: Steps, seed: int) -> dict[str, str]:
    """Return the program's files by name. The first holds the steps. The seed chooses among a host's variants."""
    body = statements(with_turns(steps) if host == "pages" else steps)
    head = opening("\n".join(body), has_visitors=host in ("runpy", "pages"))
    if host == "ipython":
        extension = ["%load_ext autoreload"] if "%autoreload" in "".join(body) else []
        return {"notebook.ipy": CELL_BORDER.join([*extension, "\n".join(head), *body]), "main.py": IPYTHON}
    if host == "pytest":
        tests = [in_function(f"test_{number}(monkeypatch)", statements((step,))) for number, step in enumerate(steps)]
        return {"test_page.py": "\n".join(head + tests), "main.py": PYTEST}
    if seed % 3 == 1:
        body = [in_function("main()", body), "main()"]
    elif seed % 3 == 2 and host == "script":
        body = [block('if __name__ == "__main__":', body)]
    source = "\n".join(head + body)
    if host == "script":
        return {"main.py": source}
    if host == "pages":
        return {"page.py": source, "main.py": PAGES}
    call = RUNPY_CALLS[seed % len(RUNPY_CALLS)]
    visitors = [1000, 2000] if seed % 5 < 2 else [1000]
    return {
        "page.py": f"# runpy.{call} for {visitors}\n{source}",
        "main.py": RUNPY.format(visitors=visitors, call=call),
    }


def opening(body: str, *, has_visitors: bool) -> list[str]:
    """Return the imports and definitions that `body` needs."""
    needed = words(body)
    definitions: list[str] = []
    for name, source in reversed(DEFINITIONS.items()):
        if name in needed:
            definitions.insert(0, source)
            needed |= words(source)
    lines = [f"import {name}" for name in LIBRARIES if name in needed]
    if "mock" in needed:
        lines.append("from unittest import mock")
    lines += ["import os, zcluster, oracle, model, shop.prices", 'CLUSTER = os.getenv("ZCLUSTER_NAME", "default")']
    if not has_visitors:
        lines.append("VISITOR = 0")
    return lines + definitions


def words(source: str) -> set[str]:
    return set(re.findall(r"(?<![.\w])\w+", source))


def statements(steps: Steps) -> list[str]:
    found: list[str] = []
    for step in steps:
        *first, last = step.statements
        if last.endswith(":"):
            found += [*first, block(last, statements(step.inner))]
        else:
            found += [*first, last, *statements(step.inner)]
        if step.undo:
            found.append(step.undo)
    return found


def block(header: str, body: list[str]) -> str:
    return header + "\n" + indent("\n".join(body or ["pass"]), "    ")


def in_function(signature: str, body: list[str]) -> str:
    names = sorted(words("\n".join(body)) & {*DEFINITIONS, "SPARE", "unused"})
    declaration = [f"global {', '.join(names)}"] if names else []
    return block(f"def {signature}:", declaration + body)


def with_turns(steps: Steps) -> Steps:
    """Let the other visitor run after each step, except while a change to the shared modules waits to be undone."""
    found: list[Step] = []
    for step in steps:
        if step.kind == "open":
            step = Step(step.kind, step.statements, with_turns(step.inner), step.undo)
        found += [step, Step("turn", ("take_turns()",))]
    return tuple(found)
