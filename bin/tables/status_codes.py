"""The tables of status codes, from the dictionaries that give each code its sentence."""

from __future__ import annotations

from functools import partial

from tables.comments import described_rows
from tables.markdown import table

HEADERS = {
    "PROCESS_PROBLEMS": ("code", "meaning"),
    "DATA_PROBLEMS": ("code", "meaning"),
    "WARNINGS": ("code", "meaning"),
    "FURTHER_PROBLEMS": ("code", "meaning", "closes when"),
    "FIRST": ("first", "meaning"),
    "CHANGE_STEPS": ("code", "meaning"),
}


def code_table(dictionary: str) -> str:
    header = HEADERS[dictionary]
    label = "Closes when:" if "closes when" in header else ""
    return table(header, described_rows("zcluster/base/problems.py", dictionary, label))


TABLES = {("docs/reference/status.md", dictionary): partial(code_table, dictionary) for dictionary in HEADERS}
