"""The table of operations refuses declarations that would make two services share a code."""

import pytest

from zcluster.base import wire
from zcluster.base.operations import TABLE, Operation, declare
from zcluster.machines.kv.operations import OPERATIONS


@pytest.mark.parametrize(
    ("codes", "rows", "reason"),
    [
        (range(80, 85), [], "10 to 89 belong to service 'kv'"),
        (range(99, 105), [], "90 to 99 belong to the host"),
        (range(900, 900), [], "consecutive"),
        (range(900, 910), [Operation(900, "a"), Operation(910, "b")], "'b' has the code 910"),
        (range(900, 910), [Operation(900, "a"), Operation(900, "b")], "'b' has the code 900"),
    ],
)
def test_bad_declaration_is_refused_and_changes_nothing(codes: range, rows: list[Operation], reason: str) -> None:
    before = dict(TABLE)
    with pytest.raises(ValueError, match=reason):
        declare("other", codes, rows)
    assert before == TABLE


def test_every_code_of_the_wire_format_has_a_row_or_belongs_to_the_host() -> None:
    codes = {value for name, value in vars(wire).items() if name.startswith("OP_")}
    assert codes - set(OPERATIONS.rows) == {wire.OP_REGISTER, wire.OP_HASH, wire.OP_INDEX, wire.OP_MARK, wire.OP_JUMP}


def test_every_operation_belongs_to_a_cluster_version_that_this_code_knows() -> None:
    """A row beyond `wire.VERSION` would never come into force."""
    assert [row for row in TABLE.values() if not 1 <= row.version <= wire.VERSION] == []
