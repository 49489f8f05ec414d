"""A caller's request, and the operations that run alone, as one function of the schema."""

import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zcluster.adapters.postgres.batches import Loaded, Needs, bounds
from zcluster.adapters.postgres.connection import Parameter, blobs, numbers
from zcluster.adapters.postgres.session import Session, State
from zcluster.base import wire
from zcluster.base.types import NO_REPLICA
from zcluster.client.requests import Op, Ops
from zcluster.machines.streams import operations as streams
from zcluster.machines.streams.blocks import Blocks
from zcluster.machines.streams.records import NO_STREAM
from zcluster.machines.streams.service import trim_refusal
from zcluster.machines.streams.state import Head
from zcluster.node.streams.fetches import PAGE_BYTES, is_gone, page_of

LONE_READS: Final = (wire.OP_LIST, wire.OP_SCAN, streams.INFO.code, streams.LIST.code)


class Command(NamedTuple):
    """A write: a function, its parameters after the first three, and the conversion of its outcome to a result."""

    function: str
    parameters: list[Parameter]
    result_of: Callable[[list[int]], Any]


class Request:
    """Operations that may share a batch, a command, or a function that only reads.

    The caller sets `is_abandoned` and then looks at `is_sent`; the thread does the reverse. So a write is never sent
    after its caller was told that it had not been.

    Attributes:
        deliver: Gets the result or the error. It is called from any thread, and only the first call counts.
        cutoff_ms: See `Session`.
        was_cancelled: The server has cancelled an attempt, as after its `statement_timeout`.
    """

    __slots__ = ("cutoff_ms", "deliver", "is_abandoned", "is_sent", "size_bytes", "was_cancelled", "work")

    deliver: Callable[[Any], object]

    def __init__(self, work: Ops | Command | Callable[[Session], Any], size_bytes: int = 0) -> None:
        self.work = work
        self.size_bytes = size_bytes
        self.cutoff_ms = math.inf
        self.is_sent = False
        self.is_abandoned = False
        self.was_cancelled = False


def command_for(op: Op) -> Command | None:
    """Return the command for a write that cannot be part of a batch."""
    code = op[0]
    if code == wire.OP_DELETE_PREFIX:
        return Command("delete_range", [*bounds(op[1])], lambda outcome: outcome[0])
    if code == streams.DELETE.code:
        return Command("change_stream", [op[1].encode(), True, *[None] * 5], lambda outcome: outcome[0] is not None)
    if code == streams.CONFIGURE.code:
        parameters = [op[1].encode(), False, None, None, *op[2:]]
        return Command("change_stream", parameters, lambda outcome: [op[1], *outcome[:-1], bool(outcome[-1])])
    if code == streams.TRIM.code:

        def trimmed(outcome: list[int]) -> Any:
            stream_id, first, end = (number or 0 for number in outcome[:3])
            return trim_refusal(streams.Trim(*op[1:]), stream_id, end) or first

        return Command("change_stream", [op[1].encode(), False, op[2], op[3], None, None, None], trimmed)
    return None


def read_alone(op: Op, session: Session) -> Any:
    """Run one of LONE_READS. A listing arrives as one page."""
    code = op[0]
    if code == streams.LIST.code:
        _, rows = session.read_current("list_streams", None)
        return [[name.decode(), *description] for name, *description in sorted(rows)]
    if code == streams.INFO.code:
        _, rows = session.read_current("list_streams", blobs([op[1].encode()]))
        return [op[1], *rows[0][1:]] if rows else [op[1], NO_STREAM, 0, 0, 0, 0, 0, False]
    if code == wire.OP_SCAN and not op[-1]:
        state, rows = session.read_current("count_keys", *bounds(op[1], op[2]))
        return [rows[0][0], None, state.revision, NO_REPLICA]
    state, rows = session.read_current("list_keys", *bounds(op[1], op[2]), op[3])
    page = [part for key, value, _, _ in rows for part in (key.decode(), value)]
    return [page, False] if code == wire.OP_LIST else [page, None, state.revision, NO_REPLICA]


def load(needs: Needs, session: Session) -> tuple[State, list[Loaded]]:
    parameters = [
        blobs([key.encode() for key in needs.keys]),
        *range_parameters(needs),
        numbers(needs.limits()),
        numbers(list(needs.leases)),
        numbers(list(needs.revoked)),
        blobs([name.encode() for name in needs.streams]),
    ]
    state, columns = session.read("load", *parameters)
    return state, list(map(Loaded._make, columns))


def range_parameters(needs: Needs) -> list[Parameter]:
    return [blobs([low for low, _ in needs.ranges]), blobs([high for _, high in needs.ranges])]


class StoredValue(NamedTuple):
    value: bytes
    create_revision: int
    mod_revision: int


def list_with_revisions(prefix: str, session: Session) -> tuple[int, dict[str, StoredValue]]:
    state, rows = session.read_current("list_keys", *bounds(prefix), None)
    return state.revision, {key.decode(): StoredValue(*stored) for key, *stored in rows}


def read_page(fetch: streams.Fetch, session: Session) -> streams.Fetched:
    """Answer a fetch as a cluster's leader does, without waiting for a record."""
    _, rows = session.read_current("read_blocks", fetch.name.encode(), fetch.offset, fetch.time_ms, PAGE_BYTES)
    head = Head(fetch.name, *rows[0][:4]) if rows else Head(fetch.name, NO_STREAM)
    if is_gone(head, fetch):
        return streams.Fetched(head.id, head.first, head.end, None)
    blocks = Blocks()
    if rows and rows[0][4]:
        for end, count, time_ms, payload in zip(*rows[0][4:], strict=True):
            blocks.append(end - count, time_ms, count, payload)
    return page_of(head, fetch, blocks)


class Health(NamedTuple):
    """The state of a schema and its server.

    Attributes:
        is_durable: The server's `fsync` is on.
        went_back_at: The time of day at which a client last noticed that the server had lost acknowledged writes.
    """

    size_bytes: int
    is_durable: bool
    went_back_at: float | None


def read_health(session: Session) -> Health:
    session.read("state")
    schema = f'"{session.address.schema}"'
    ((size_bytes, is_durable, went_back_ms),) = session.open().execute(
        "select (select sum(pg_total_relation_size(oid))::int8 from pg_catalog.pg_class "
        f"where relkind = 'r' and relnamespace = '{schema}'::regnamespace), "
        f"current_setting('fsync')::bool, went_back_ms from {schema}.head"
    )
    return Health(size_bytes, is_durable, None if went_back_ms is None else went_back_ms / 1000)
