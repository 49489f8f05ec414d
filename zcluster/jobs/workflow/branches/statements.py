"""Finding the sleeps that a job's source writes as statements, without `await`.

Such a sleep has to end the run at its call, whereas one that is awaited lets other branches go on. The call itself
cannot tell them apart. A run uses each name once, so the name leads to the call in the source. Where it does not,
`awaiting.Sleep` makes up for the wait before the next step.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

from zcluster.jobs.workflow.branches.reach import Reach


class _Sleep(NamedTuple):
    names: re.Pattern[str]
    is_statement: bool


def is_statement(function: Callable[..., Any], name: str) -> bool:
    """Return whether a job function has sleeps that can have this name, and all of them are statements."""
    matching = [sleep for sleep in _sleeps(function) if sleep.names.fullmatch(name)]
    literal = [sleep for sleep in matching if sleep.names.pattern == re.escape(name)]
    return {sleep.is_statement for sleep in literal or matching} == {True}


@lru_cache(maxsize=1024)
def _sleeps(function: Callable[..., Any]) -> list[_Sleep]:
    nodes = list(Reach(inspect.unwrap(function)).nodes())
    statements = {node.value for node in nodes if isinstance(node, ast.Expr)}
    sleeps = []
    for node in nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "sleep":
            arguments: dict[str | None, ast.expr] = dict(zip(("name", "seconds"), node.args, strict=False))
            arguments |= {keyword.arg: keyword.value for keyword in node.keywords}
            if arguments.keys() == {"name", "seconds"}:
                sleeps.append(_Sleep(re.compile(_pattern(arguments["name"]), re.DOTALL), node in statements))
    return sleeps


def _pattern(name: ast.expr) -> str:
    """Return a regular expression for all texts that an expression can have as its value."""
    if isinstance(name, ast.Constant):
        return re.escape(str(name.value))
    if isinstance(name, ast.JoinedStr):
        return "".join(map(_pattern, name.values))
    return ".*"
