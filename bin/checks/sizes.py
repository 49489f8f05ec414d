#!/usr/bin/env python3
"""The size cap: a function fails above 70 lines. Files have none: one file, one job.

A function's lines are counted from `def` to its last line, without its decorators and without its docstring: a
contract written out in full should never be a reason to split code.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))
from sources import python_files

FUNCTION_LINES_MAX = 70


def function_lines(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    lines = (function.end_lineno or function.lineno) - function.lineno + 1
    first = function.body[0]
    if ast.get_docstring(function, clean=False) is not None and len(function.body) > 1:
        lines -= (first.end_lineno or first.lineno) - first.lineno + 1
    return lines


def statements(parent: ast.AST) -> Iterator[ast.AST]:
    """Walk the tree below `parent`, but not its expressions, which are most of it and define no function."""
    for node in ast.iter_child_nodes(parent):
        if not isinstance(node, ast.expr):
            yield node
            yield from statements(node)


def long_functions(path: Path) -> Iterator[str]:
    """A line for each function of `path` above the cap."""
    for node in statements(ast.parse(path.read_text(encoding="utf-8"), str(path))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = function_lines(node)
            if lines > FUNCTION_LINES_MAX:
                yield f"{path}:{node.lineno}: {node.name} has {lines} lines, the cap is {FUNCTION_LINES_MAX}"


def main(roots: list[str]) -> int:
    found = [message for path in python_files(roots) for message in long_functions(path)]
    for message in found:
        print(message)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or ["."]))
