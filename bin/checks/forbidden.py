#!/usr/bin/env python3
"""Things that may not be in the code, and for which ruff has no rule.

In the library (the `zcluster` package): the module-level functions of `random` (a seeded `random.Random` is handed in
instead), and outside `host/platform` and `host/primitives.py` the paths and calls that differ by kernel.
In its docstrings: a note to finish
something later, a section that runs on from the text, and the usual phrases that restate an exception's name and give
no cause.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from pathlib import Path

_LATER = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b")
_SUSPECT = re.compile(r"random\.(?!Random\b)")
_KERNEL = re.compile(
    r"""["'](/proc|/sys|/dev/shm)\b|\bos\.(fsync|fdatasync|waitid|pipe2|sched_[gs]etaffinity|posix_fallocate)\b"""
    r"|\.(pidfd_\w+|epoll\(|eventfd\w*|memfd_create|prctl|prlimit|sigwaitinfo|SIGRTMIN|SOCK_SEQPACKET|F_OFD_\w+)"
)
_SECTION = r"\b(Args|Attributes|Raises|Returns|Yields):"
_RUN_ON_SECTION = re.compile(rf"{_SECTION} \S|\n(?<=\S\n) +{_SECTION}\n")
_NO_CAUSE = re.compile(
    r": (The|An?) ((input|argument|option|setting|value) (is invalid|has the wrong type)"
    r"|\w+ call failed|time limit has passed|request is not supported here|checked invariant does not hold)\.\n"
)
_RANDOM_ALLOWED = {"Random", "SystemRandom"}


def _name(node: ast.expr | None) -> str:
    """`a` for a name and for a call of it, `a.b` for an attribute of a name, otherwise empty."""
    if isinstance(node, ast.Call):
        return _name(node.func)
    if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
        return f"{node.value.id}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else ""


def check_randomness(path: Path, tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        name = _name(node) if isinstance(node, ast.Call) else ""
        if name.startswith("random.") and name.removeprefix("random.") not in _RANDOM_ALLOWED:
            yield f"{path}:{node.lineno}: {name} uses global state; pass a random.Random"


def check_kernel_calls(path: Path, text: str) -> Iterator[str]:
    if path.parts[1:3] not in (("host", "platform"), ("host", "primitives.py")):
        for found in _KERNEL.finditer(text):
            line = text.count("\n", 0, found.start()) + 1
            yield f"{path}:{line}: {found[0]} differs by kernel; use zcluster.host.platform"


def check_docstrings(path: Path, text: str) -> Iterator[str]:
    for pattern, complaint in (
        (_LATER, "a note for later; finish it or file an issue"),
        (_RUN_ON_SECTION, "a section runs on; put its heading on a line of its own, after an empty one"),
        (_NO_CAUSE, "this only restates the exception; name the cause, or delete the line"),
    ):
        for found in pattern.finditer(text):
            line = text.count("\n", 0, found.end() - 1) + 1
            yield f"{path}:{line}: {complaint}"


def check_file(path: Path) -> Iterator[str]:
    text = path.read_text(encoding="utf-8")
    yield from check_kernel_calls(path, text)
    yield from check_docstrings(path, text)
    if _SUSPECT.search(text):  # parsing takes long
        yield from check_randomness(path, ast.parse(text, str(path)))


def main() -> int:
    problems = [problem for path in sorted(Path("zcluster").rglob("*.py")) for problem in check_file(path)]
    for problem in problems:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
