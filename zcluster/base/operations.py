"""The table of operations: one row for each operation code, shared by replicas and clients.

A service declares its rows once, in a module that both sides import (`machines.kv.operations` is the store's):

    ADD = Operation(100, "add")
    TOTAL = Operation(101, "total", read_only=True)
    OPERATIONS = declare("tally", range(100, 110), [ADD, TOTAL])

The state machine routes and admits operations by these rows, a node labels its metrics with them, and a client takes
from them which operations need the log, which cluster version they need and how to decode their results.

The simulator's model and the history checker never read this table, so a wrong row cannot hide from them.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple


class Operation(NamedTuple):
    """One row of the table. On the wire an operation is the list `[code, *arguments]`.

    Attributes:
        code: The operation's number, unique among all services.
        name: The client call that it serves, and its label in metrics. Variants of one call share a name.
        version: The first cluster version that has it. Until then replicas answer with `E_BAD_REQUEST`.
        read_only: The operation changes nothing, so a client may send it as a read, which bypasses the log.
        decode: Converts a successful result into the value that the caller gets. None leaves it as it is.
        by_leader: A leader proposes the operation itself, without a session. Applying it twice must be harmless.
        in_metrics: Whether nodes report how often it ran.
    """

    code: int
    name: str
    version: int = 1
    read_only: bool = False
    decode: Callable[[Any], Any] | None = None
    by_leader: bool = False
    in_metrics: bool = True


class OperationSet(NamedTuple):
    """The rows of one service, by code, and the range of codes that is reserved for the service."""

    service: str
    codes: range
    rows: Mapping[int, Operation]


_reserved: Final[list[tuple[str, range]]] = [("the host", range(10)), ("the host", range(90, 100))]
_rows: Final[dict[int, Operation]] = {}

TABLE: Final[Mapping[int, Operation]] = _rows
"""The rows of all services whose declarations have been imported, by code."""


def declare(service: str, codes: range, rows: Iterable[Operation]) -> OperationSet:
    """Reserve `codes` for `service` and add its rows to the table.

    Raises:
        ValueError: The range overlaps another one, or a row is invalid. The table is unchanged.
    """
    if not codes or codes.step != 1 or codes.start < 0:
        raise ValueError(f"service {service!r} needs a range of consecutive codes, such as range(100, 110)")
    for owner, taken in _reserved:
        if codes.start < taken.stop and taken.start < codes.stop:
            raise ValueError(
                f"service {service!r} asks for the operation codes {codes[0]} to {codes[-1]}, but {taken[0]} to "
                f"{taken[-1]} belong to {owner}; choose a free range"
            )
    by_code: dict[int, Operation] = {}
    for row in rows:
        if row.code not in codes or row.code in by_code:
            raise ValueError(
                f"operation {row.name!r} has the code {row.code}; give it an unused one from {codes[0]} to {codes[-1]}"
            )
        by_code[row.code] = row
    _reserved.append((f"service {service!r}", codes))
    _rows.update(by_code)
    return OperationSet(service, codes, by_code)
