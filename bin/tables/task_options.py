"""The table of task options, from `tasks.options.OPTIONS`."""

from __future__ import annotations

import json

from tables.markdown import table
from zcluster.tasks.options import OPTIONS


def option_table() -> str:
    rows = [
        (f"`{name}`", option.description.replace("\n", ". "), f"`{json.dumps(option.default)}`")
        for name, option in OPTIONS.items()
    ]
    return table(("option", "meaning", "default"), rows)


TABLES = {("docs/tasks.md", "task options"): option_table}
