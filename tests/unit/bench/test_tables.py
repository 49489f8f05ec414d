"""A table fits a terminal and loses no cell. In a pipe it stays in one piece."""

from __future__ import annotations

import pytest

from zcluster.base.text.formatting import plain_table, width
from zcluster.bench.tables import fitted_table

HEADER = ["variant", "operations/s", "ratio", "p50 ms", "ratio", "errors"]


@pytest.mark.parametrize("name", ["raft", "速" * 12, "a very long name " * 5])
def test_wide_table_is_divided(name: str) -> None:
    rows = [[name, "1,000", "0.5", "2.25", "1.5", "77"], ["other", "-", "-", "-", "-", "-"]]
    lines = fitted_table(HEADER, rows, 36, attached=["ratio"])
    table = [line for line in lines if not line.startswith(("#1:", "#2:"))]
    assert max(map(width, table)) <= 36
    assert name in "\n".join(lines)
    titles = [line.split()[1:] for line in table if line.startswith("variant")]
    assert titles == [["operations/s", "ratio"], ["p50", "ms", "ratio", "errors"]]
    assert all(cell in " ".join(table).split() for cell in rows[0][1:])
    assert fitted_table(HEADER, rows, 0, attached=["ratio"]) == plain_table(HEADER, rows)
