"""Each event and status code that the source emits is declared, and each one that is declared is emitted."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import zcluster
from tests.bin_scripts import import_from_bin
from zcluster.admin.status import judge
from zcluster.base.problems import CHANGE_STEPS, FIRST, PROBLEMS
from zcluster.cli.observe.events import SENTENCES

pytestmark = pytest.mark.medium

PACKAGE = Path(zcluster.__file__).parent
RECORDERS = {
    "": (r"events\.record(_first)?", 1),
    "admin/faults.py": (r"self\._record", 0),
    "admin/archive/": (r".*host\.record", 0),
    "chaos/": (r"self\._tell", 0),
    "node/": (r"(self|.*recorder)\.record|.*loop\.report", 0),
    "supervisor/": (r".*\._?note(_failure)?", 0),
}
"""By the beginning of a file's path: the functions that record an event, and the position of the event's name."""


@cache
def sources() -> dict[str, str]:
    return {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}


def modules(prefix: str, pattern: str) -> Iterator[ast.Module]:
    """Parse the files whose path begins with `prefix` and whose text has `pattern`."""
    for path, source in sources().items():
        if path.startswith(prefix) and re.search(pattern, source):
            yield ast.parse(source)


def strings(value: ast.expr, module: ast.Module) -> set[str]:
    """Return the literals that an expression can be. A variable can be all that its module assigns to that name."""
    if isinstance(value, ast.Constant):
        return {value.value} if value.value else set()
    if isinstance(value, ast.IfExp):
        return strings(value.body, module) | strings(value.orelse, module)
    found: set[str] = set()
    if isinstance(value, ast.Name):
        for node in ast.walk(module):
            if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == value.id:
                found |= strings(node.value, module)
    return found


def passed(module: ast.Module, function: str, position: int | None, keyword: str = "") -> set[str]:
    """Return the literals that a module passes as one argument to the functions that match a pattern."""
    found: set[str] = set()
    for call in ast.walk(module):
        if isinstance(call, ast.Call) and re.fullmatch(function, ast.unparse(call.func)):
            values = [each.value for each in call.keywords if each.arg == keyword]
            if position is not None:
                values += call.args[position : position + 1]
            found.update(*(strings(value, module) for value in values))
    return found


def test_events() -> None:
    recorded: set[str] = set()
    for prefix, (function, position) in RECORDERS.items():
        for module in modules(prefix, r"events\.record" if not prefix else ""):
            recorded |= passed(module, function, position, "event")
    assert recorded == set(SENTENCES)


def test_problems() -> None:
    emitted = {"etcd_unusable", "nats_unusable", "etcd_server_down", "nats_server_down"}  # loops name these
    for module in modules("", r"base\.problems import"):
        emitted |= passed(module, "Problem", 0, "code") | passed(module, "_of_awaited_module", 0)
    assert emitted == set(PROBLEMS)


def test_steps_of_a_change() -> None:
    emitted: set[str] = set()
    for module in modules("", r"ChangeStep\(|\bcode="):
        emitted |= passed(module, "ChangeStep", 0, "code") | passed(module, "Busy|InvalidInput", None, "code")
    assert emitted == set(CHANGE_STEPS)


def test_first_steps_of_fixes() -> None:
    emitted = {*judge._FIRST.values(), "restore_data"}  # the table, and its default
    for module in modules("", r"\bFix\("):
        emitted |= passed(module, "Fix", 2, "first")
    assert emitted == set(FIRST)


@pytest.mark.parametrize("entries", ['    "a": 1,\n', '    #: only of a\n    "a": 1,\n    "b": 2,\n'])
def test_an_entry_without_a_description_is_refused(entries: str, tmp_path: Path) -> None:
    (tmp_path / "codes.py").write_text(f"CODES: Final = {{\n{entries}}}\n")
    with pytest.raises(ValueError, match=r"needs a .*comment"):
        import_from_bin("tables.comments").described_rows(str(tmp_path / "codes.py"), "CODES")
