"""Each message about state that did not reach a task names the option with which workers import the script."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from tests.bin_scripts import ROOT
from zcluster.shipping.pickling.placeholders import FORK, REMEDY
from zcluster.shipping.script import IMPORT_SCRIPT

SHIPPING = ROOT / "zcluster/shipping"
TELLS_OF_LOST_STATE = re.compile(
    r"is not available here|was not sent|not reach|cannot be (sent to|reached)|may lack|differs between|the same copy"
    r"|initializer or its arguments"
)
NAMES_THE_OPTION = re.compile(r"\b(FORK|REMEDY|IMPORT_SCRIPT)\b|import_script=True")
EXEMPT = {
    "globals/variables.py": "If another thread changes it",  # a later change, which no import repeats
    "setup/ownership/holding.py": "the program's changes do not reach them",  # likewise
    "globals/binding.py": "is not available here: {type(error).__name__}",  # the next statement adds REMEDY
}


def messages(node: ast.AST) -> Iterator[str]:
    """Yield the source of each string that is no docstring."""
    if isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str)):
        yield ast.unparse(node).replace("\\'", "'")
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from messages(child)


def test_each_message_about_lost_state_names_import_script():
    assert all("import_script=True" in phrase for phrase in (FORK, REMEDY, IMPORT_SCRIPT))
    lacking = [
        (str(path.relative_to(SHIPPING)), message)
        for path in sorted(SHIPPING.rglob("*.py"))
        for message in messages(ast.parse(path.read_text()))
        if TELLS_OF_LOST_STATE.search(message) and not NAMES_THE_OPTION.search(message)
    ]
    assert [(file, message) for file, message in lacking if file not in EXEMPT or EXEMPT[file] not in message] == []
    assert {file for file, _ in lacking} == EXEMPT.keys()
