"""What a failed test is told: what is wrong with a history, what happened in the cluster, its logs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from typing import TYPE_CHECKING, Final

from zcluster import wire
from zcluster.checker.history import Operation
from zcluster.checker.text import window_lines
from zcluster.checker.verdict import Verdict, describe, quoted
from zcluster.cli.history import Line, log_files, recent, sentence, who
from zcluster.escaping import escape_lines
from zcluster.events import Event
from zcluster.formatting import plain_table, plural
from zcluster.testing.ranges import join_scans
from zcluster.testing.recording import WATCHED, Entry, history, text

if TYPE_CHECKING:
    from zcluster.testing.cluster import ClusterUnderTest

EVENTS_SHOWN: Final = 40
OPERATIONS_SHOWN: Final = 40
LOG_LINES_SHOWN: Final = 30
LINE_MAX: Final = 200
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT")


# -- a verdict --------------------------------------------------------------------------------------------------------
def complaint(verdict: Verdict, operations: Sequence[Operation], timeout: float) -> str:
    """Why `assert_linearizable` fails."""
    seen = f"{plural(verdict.operations, 'operation')} of {plural(verdict.clients, 'client')}"
    if verdict.result == "undecided":
        if verdict.undecided_keys:
            names = ", ".join(map(repr, verdict.undecided_keys[:8]))
            return (
                f"undecided after {timeout:g} s: {seen}, on the keys {names}. Give it more with timeout=, or write "
                "different values, which makes the search easy"
            )
        return (
            f"nothing to judge: {seen}, and none succeeded. Recorded are the clients of this cluster's connect(), and "
            "those that zcluster.connect() gives during the test"
        )
    assert verdict.window is not None
    lines = [f"NOT linearizable: {seen}", "", *window_lines(verdict.window)]
    if stranger := _stranger(verdict.window.stuck, operations):
        lines += ["", stranger]
    return "\n".join(lines)


def _stranger(stuck: Operation, operations: Sequence[Operation]) -> str:
    """What to say if an answer has a value that nobody wrote: probably somebody who was not recorded."""
    told = [o for o in (stuck, *stuck.applied) if o.kind == "get" and isinstance(o.output, str)]
    written: set[object] = {w.value for o in operations for w in (o, *o.then, *o.otherwise)}
    written |= {o.output for o in operations if o.kind in ("append", "increment")}
    for read in told:
        if read.output not in written and all(o.kind != "append" for o in operations if o.key == read.key):
            return (
                f"Nobody who is recorded wrote {quoted(str(read.output))}: a program did that was not started with the "
                "environment of this test."
            )
    return ""


# -- what happened ----------------------------------------------------------------------------------------------------
def sections(cluster: ClusterUnderTest) -> list[tuple[str, str]]:
    """(title, text) for the report of a failed test. Never raises: that would hide why it failed."""
    if cluster.closed:
        return []
    try:
        return list(_sections(cluster))
    except Exception as error:
        return [("zcluster: what happened", f"cannot be told: {type(error).__name__}: {error}")]


def _sections(cluster: ClusterUnderTest) -> Iterator[tuple[str, str]]:
    entries = cluster.recording.entries()
    events = [e for e in cluster.events() if e.get("monotonic_ns", 0) >= cluster.began_ns]
    yield (
        "zcluster: what happened",
        "\n".join(timeline(events, entries, cluster.began_ns, cluster.spec.settings.engine)),
    )
    yield "zcluster: logs", "\n".join(log_lines(recent(log_files(cluster, []), LOG_LINES_SHOWN), cluster.began_at))


def log_lines(lines: Sequence[Line], began_at: str) -> list[str]:
    """Those since the test began. Lines without a time belong to the one above."""
    shown = list(dropwhile(lambda line: not _TIME.match(line.text) or line.text < began_at, lines))
    return [f"{line.process:<10}| {escape_lines(line.text[:LINE_MAX])}" for line in shown] or [
        "nothing since the test began"
    ]


def timeline(events: Sequence[Event], entries: Sequence[Entry], began_ns: int, engine: str) -> list[str]:
    """Events of the cluster and operations of clients in one order. Of many operations those are shown that ran nearest
    to an event, or to one without an answer."""
    if len(events) > EVENTS_SHOWN:
        events = events[-EVENTS_SHOWN:]
        entries = [entry for entry in entries if entry.called_ns >= events[0]["monotonic_ns"]]
    moments = [event["monotonic_ns"] for event in events]
    moments += [entry.called_ns for entry in entries if entry.status == "unknown"]

    def distance_ns(row: _Row) -> int:
        return min((max(row.begin_ns - moment, moment - row.end_ns, 0) for moment in moments), default=-row.end_ns)

    rows = _rows(join_scans(entries))
    shown = sorted(rows, key=distance_ns)[:OPERATIONS_SHOWN]
    lines = [(event["monotonic_ns"], who(event), sentence(event, engine)) for event in events]
    lines += [
        (row.begin_ns, row.who, row.what + (f"   ({row.times:,} times)" if row.times > 1 else "")) for row in shown
    ]
    cells = [[f"{(at - began_ns) / 1e9:.3f}", name, what] for at, name, what in sorted(lines)]
    left_out = sum(row.times for row in rows) - sum(row.times for row in shown)
    more = [f"… and {plural(left_out, 'operation')} further from any event"] if left_out else []
    return [*plain_table(["SECONDS", "WHO", "WHAT"], cells), *more] if cells else ["nothing"]


@dataclass
class _Row:
    """An operation of a client, or the same one again and again, as when it waits for something."""

    who: str
    what: str
    begin_ns: int
    end_ns: int
    times: int = 1


def _rows(entries: Sequence[Entry]) -> list[_Row]:
    rows: list[_Row] = []
    latest: dict[int, _Row] = {}  # of each client
    for entry in entries:
        what = describe_entry(entry)
        if not what:
            continue
        end_ns = entry.returned_ns or entry.called_ns
        row = latest.get(entry.client)
        if row is not None and row.what == what:
            row.times += 1
            row.end_ns = end_ns
        else:
            row = latest[entry.client] = _Row(_client(entry), what, entry.called_ns, end_ns)
            rows.append(row)
    return rows


def _client(entry: Entry) -> str:
    return f"client {entry.client}" + (f" on {entry.place}" if entry.place else "")


_ENDS: Final = {"ok": "", "fail": "   (not applied)", "unknown": "   (no answer: may have taken effect)"}


def describe_entry(entry: Entry) -> str:
    """What was asked and answered, in a line; empty if it is not about keys."""
    if entry.op[0] == wire.OP_LIST:
        told = f": {plural(len(entry.answer[0]) // 2, 'key')}" if entry.status == "ok" else _ENDS[entry.status]
        return f"list {quoted(entry.op[1])}{told}"
    if entry.op[0] in (wire.OP_TTL, wire.OP_RENEW):
        return _describe_expiry(entry) + _ENDS[entry.status]
    if entry.op[0] == WATCHED:
        return f"is told of {entry.op[1]}: {quoted(text(entry.answer[1]))}"
    for operation in history([entry]):
        return describe(operation, named=True) + _ENDS[entry.status]
    return ""


def _describe_expiry(entry: Entry) -> str:
    code, key, *ttl_ms = entry.op
    if code == wire.OP_TTL:
        left = "none" if entry.answer is None else f"{entry.answer / 1000:g} s"
        return f"ttl {key}" + (f": {left}" if entry.status == "ok" else "")
    span = "" if ttl_ms[0] is None else f" for {ttl_ms[0] / 1000:g} s"
    return f"renew {key}{span}" + (": absent" if entry.answer is False else "")
