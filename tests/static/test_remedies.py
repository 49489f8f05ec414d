"""No message about state that did not reach a task recommends running the script again."""

from __future__ import annotations

import ast
from collections.abc import Iterator

from tests.bin_scripts import ROOT

SHIPPING = ROOT / "zcluster/tasks/shipping"


def messages(node: ast.AST) -> Iterator[str]:
    """Yield the source of each string that is no docstring."""
    if isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        yield ast.unparse(node).replace("\\'", "'")
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from messages(child)


def test_no_message_about_lost_state_recommends_import_script():
    """The option would empty a file that the script's top opens, and lose what the program does below its guard."""
    naming = {
        str(path.relative_to(SHIPPING))
        for path in SHIPPING.rglob("*.py")
        if any("import_script" in message for message in messages(ast.parse(path.read_text())))
    }
    assert naming == {"importing.py"}  # which serves the programs that have chosen the option
