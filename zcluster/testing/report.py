"""The report of a failed test: the violation in its history, the cluster's events, its logs and its jobs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile
from typing import TYPE_CHECKING, Final

from zcluster.base import wire
from zcluster.base.text.escaping import escape_lines
from zcluster.base.text.formatting import plain_table, plural
from zcluster.checker.history import Operation
from zcluster.checker.text import window_lines
from zcluster.checker.verdict import Verdict, describe, quoted
from zcluster.cli.observe.events import sentence, who
from zcluster.cli.observe.logs import Line, log_files, recent
from zcluster.events import Event
from zcluster.jobs.model.records import ROOT as JOBS_ROOT
from zcluster.testing.job_report import jobs_text
from zcluster.testing.ranges import join_scans
from zcluster.testing.recording import WATCHED, Entry, history, text

if TYPE_CHECKING:
    from zcluster.testing.cluster import ClusterUnderTest

EVENTS_SHOWN: Final = 40
OPERATIONS_SHOWN: Final = 40
LOG_LINES_SHOWN: Final = 30
LINE_MAX: Final = 200
INTERNAL_PREFIXES: Final = (
    JOBS_ROOT,
    "zcluster/job-",
    "zcluster/services/",
    "zcluster/streams/",
    "zcluster/dead-letters/",
)
"""The keys of jobs, services and consumers, which the timeline leaves out."""
_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT")


# -- a verdict --------------------------------------------------------------------------------------------------------
def complaint(verdict: Verdict, operations: Sequence[Operation], timeout: float) -> str:
    """Return the failure message of `assert_linearizable`."""
    seen = f"{plural(verdict.operations, 'operation')} of {plural(verdict.clients, 'client')}"
    if verdict.result == "undecided":
        if verdict.undecided_keys:
            names = ", ".join(map(repr, verdict.undecided_keys[:8]))
            return (
                f"undecided after {timeout:g} s: {seen}, on the keys {names}. Allow more time with timeout=, or write "
                "distinct values, which makes the search fast"
            )
        return (
            f"nothing to check: {seen}, and none succeeded. Only clients from this cluster's connect(), or from "
            "zcluster.connect() during the test, are recorded"
        )
    assert verdict.window is not None
    lines = [f"NOT linearizable: {seen}", "", *window_lines(verdict.window)]
    hint = _unrecorded_writer_hint(verdict.window.stuck, operations)
    if hint:
        lines += ["", hint]
    return "\n".join(lines)


def _unrecorded_writer_hint(stuck: Operation, operations: Sequence[Operation]) -> str:
    """Return a hint if a read saw a value that no recorded client wrote, which suggests an unrecorded writer."""
    reads = [part for part in (stuck, *stuck.applied) if part.kind == "get" and isinstance(part.output, str)]
    written: set[object] = set()
    for operation in operations:
        written.update(part.value for part in (operation, *operation.then, *operation.otherwise))
        if operation.kind in ("append", "increment"):
            written.add(operation.output)
    for read in reads:
        if read.output not in written and all(o.kind != "append" for o in operations if o.key == read.key):
            return (
                f"No recorded client wrote {quoted(str(read.output))}: the writer was a program that was not started "
                "with this test's environment."
            )
    return ""


# -- what happened ----------------------------------------------------------------------------------------------------
def sections(cluster: ClusterUnderTest) -> list[tuple[str, str]]:
    """Return (title, text) pairs for a failed test's report. Never raises, since that would hide the failure."""
    if cluster.closed:
        return []
    try:
        return list(_sections(cluster))
    except Exception as error:
        return [("zcluster: what happened", f"not available: {type(error).__name__}: {error}")]


def _sections(cluster: ClusterUnderTest) -> Iterator[tuple[str, str]]:
    entries = cluster.recording.entries()
    events = [e for e in cluster.events() if e.get("monotonic_ns", 0) >= cluster.began_ns]
    yield (
        "zcluster: what happened",
        "\n".join(timeline(events, entries, cluster.began_ns, cluster.spec.settings.engine)),
    )
    yield "zcluster: logs", "\n".join(log_lines(recent(log_files(cluster, []), LOG_LINES_SHOWN), cluster.began_at))
    if any(_concerns_jobs(entry) for entry in entries):  # other tests often end with a broken cluster
        with cluster.connect() as client:
            yield "zcluster: jobs", jobs_text(client) or "no job was enqueued"


def _concerns_jobs(entry: Entry) -> bool:
    """Return whether a recorded request names a key of the jobs."""
    if entry.op[0] == wire.OP_TRANSACT:
        return JOBS_ROOT.encode() in entry.op[1]
    return _key_of(entry).startswith(JOBS_ROOT)


def _key_of(entry: Entry) -> str:
    """Return the key or prefix of a recorded request, or "" if it has none."""
    if len(entry.op) > 1 and isinstance(entry.op[1], str):
        return entry.op[1]
    return ""


def log_lines(lines: Sequence[Line], began_at: str) -> list[str]:
    """Format the log lines since the test began. A line without a timestamp belongs to the line above it."""
    shown = list(dropwhile(lambda line: not _TIME.match(line.text) or line.text < began_at, lines))
    shown = _without_job_wrappers(shown)
    if not shown:
        return ["nothing since the test began"]
    return [f"{line.process:<10}| {escape_lines(line.text[:LINE_MAX])}" for line in shown]


def _without_job_wrappers(lines: Sequence[Line]) -> list[Line]:
    """Drop the traceback of the task around a failed job. It has none of the job's frames."""
    kept: list[Line] = []
    for line in lines:
        if not line.text.lstrip().startswith("zcluster.jobs.execute.AttemptFailed"):
            kept.append(line)
            continue
        while kept and not _TIME.match(kept[-1].text):
            kept.pop()
    return kept


def timeline(events: Sequence[Event], entries: Sequence[Entry], began_ns: int, engine: str) -> list[str]:
    """Merge the cluster's events and the clients' operations into one table, ordered by time.

    If there are too many operations, keep those that ran closest to an event or to an operation without a response.
    """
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
    for row in shown:
        repeats = f"   ({row.times:,} times)" if row.times > 1 else ""
        lines.append((row.begin_ns, row.who, row.what + repeats))
    if not lines:
        return ["nothing"]
    cells = [[f"{(at - began_ns) / 1e9:.3f}", name, what] for at, name, what in sorted(lines)]
    left_out = sum(row.times for row in rows) - sum(row.times for row in shown)
    table = plain_table(["SECONDS", "WHO", "WHAT"], cells)
    if left_out:
        table.append(f"… and {plural(left_out, 'operation')} further from any event")
    return table


@dataclass
class _Row:
    """An operation of a client, or a run of identical ones, as when the client polls."""

    who: str
    what: str
    begin_ns: int
    end_ns: int
    times: int = 1


def _rows(entries: Sequence[Entry]) -> list[_Row]:
    """Turn entries into rows, merging a client's consecutive identical ones. Leave out those without a description."""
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
    if entry.place:
        return f"client {entry.client} on {entry.place}"
    return f"client {entry.client}"


_ENDS: Final = {"ok": "", "fail": "   (not applied)", "unknown": "   (no answer: may have taken effect)"}


def describe_entry(entry: Entry) -> str:
    """Describe a request and its response in one line; return "" if it does not concern the test's keys."""
    if _key_of(entry).startswith(INTERNAL_PREFIXES):
        return ""
    if entry.op[0] == wire.OP_LIST:
        request = f"list {quoted(entry.op[1])}"
        if entry.status != "ok":
            return request + _ENDS[entry.status]
        return f"{request}: {plural(len(entry.answer[0]) // 2, 'key')}"
    if entry.op[0] in (wire.OP_TTL, wire.OP_RENEW):
        return _describe_expiry(entry) + _ENDS[entry.status]
    if entry.op[0] == WATCHED:
        return f"is notified of {entry.op[1]}: {quoted(text(entry.answer[1]))}"
    for operation in history([entry]):
        shown = _without_internal_keys(operation)
        if operation.kind == "transact" and not (shown.compare or shown.then or shown.otherwise):
            return ""
        if operation.output is False:  # the comparison that has failed may be an internal one
            shown = replace(shown, compare=operation.compare)
        return describe(shown, named=True) + _ENDS[entry.status]
    return ""


def _without_internal_keys(operation: Operation) -> Operation:
    """Return the test's own part of a transaction, which may also enqueue a job or store a step."""
    return replace(
        operation,
        compare=tuple(one for one in operation.compare if not one[0].startswith(INTERNAL_PREFIXES)),
        then=tuple(one for one in operation.then if not one.key.startswith(INTERNAL_PREFIXES)),
        otherwise=tuple(one for one in operation.otherwise if not one.key.startswith(INTERNAL_PREFIXES)),
    )


def _describe_expiry(entry: Entry) -> str:
    """Describe a `ttl` or `renew` request and its response."""
    code, key, *arguments = entry.op
    if code == wire.OP_TTL:
        if entry.status != "ok":
            return f"ttl {key}"
        if entry.answer is None:
            return f"ttl {key}: none"
        return f"ttl {key}: {entry.answer / 1000:g} s"
    ttl_ms = arguments[0]
    description = f"renew {key}"
    if ttl_ms is not None:
        description += f" for {ttl_ms / 1000:g} s"
    if entry.answer is False:
        description += ": absent"
    return description
