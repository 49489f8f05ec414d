"""The table of events, from the dictionary that gives each event its sentence."""

from __future__ import annotations

from tables.comments import described_rows
from tables.markdown import table


def event_table() -> str:
    rows = described_rows("zcluster/cli/observe/events.py", "SENTENCES", "Fields:")
    return table(("`event`", "recorded when", "fields"), rows)


TABLES = {("docs/reference/events.md", "events"): event_table}
