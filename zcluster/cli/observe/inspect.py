"""The `inspect` command, which shows the details of one node, running or not.

n1        leader · up 3m
Process   pid 41207 · replica 1 · incarnation 4 · since 2026-01-31 12:00:03 · CPU 3% · RSS 42M · 0 restarts
Consensus term 2 · leader n1 · voted for n1 in term 2 · commit 18,204 · applied 18,204
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import click

from zcluster.admin.status.inspection import CheckpointFile, Follower, Inspection, StoredSegments
from zcluster.admin.status.plain import plain
from zcluster.admin.status.replies import FaultRule, NodeReply, SegmentFiles
from zcluster.base.text import engine_words as words
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import age_text, count_text, plural, size_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import complete_selector

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.events import Event


_WORKERS_PER_LINE: Final = 4
_LABEL_WIDTH: Final = 13


@verb("inspect")
@click.argument("node", metavar="NODE", shell_complete=complete_selector)
@click.option(
    "-n",
    "--lines",
    "count",
    type=click.IntRange(0),
    default=8,
    metavar="N",
    help="Number of recent events and log lines to show (default 8 each).",
)
@pass_app
def inspect(app: App, node: str, count: int) -> None:
    """Show the details of one node: process, consensus, log, checkpoints, streams, disk, faults and recent events.

    NODE is a name or `leader`. If the node is down or has failed, its files are read, but not changed.
    """
    from zcluster.admin import inspect as replicas
    from zcluster.cli.observe.logs import log_files, recent

    cluster = app.cluster_with_files("read its data files")
    app.notice("   waiting for the nodes to answer …")
    name = _one_node(cluster, node)
    inspection = replicas.inspect(cluster, name, partial(show_reading, app))
    app.clear_transient()
    events = _events_of(cluster, name, count)
    lines = recent(log_files(cluster, [name]), count)
    app.emit({"cluster": cluster.name, **plain(inspection), "events": events, "lines": plain(lines)})
    if not app.json:
        shown = [*describe(inspection), *_event_lines(inspection.engine, events)]
        app.explain("\n".join(escape(line, keep="\t") for line in shown))
        for logged in _with_label("Logs", [f"{line.process} | {line.text}" for line in lines]):
            app.show(escape(logged, keep="\t"))


def show_reading(app: App, done: int, size: int) -> None:
    app.transient(f"   reading stream segments: {size_text(done)} of {size_text(size)} …")


def _one_node(cluster: Cluster, selector: str) -> str:
    """Return the node that a selector matches. Raise `InvalidInput` if it matches none, or several."""
    from zcluster.errors import InvalidInput

    names = cluster.resolve(selector)
    known = [node.name for node in cluster.spec.nodes]
    if len(names) != 1 or names[0] not in known:
        raise InvalidInput(f"{selector}: inspect one node at a time: {', '.join(known)}")
    return names[0]


def _events_of(cluster: Cluster, name: str, count: int) -> list[Event]:
    """Return the last `count` events about the node or one of its processes."""
    from zcluster.events import read

    mine = [event for event in read(cluster.directory) if _about(event).partition(".")[0] == name]
    return mine[max(0, len(mine) - count) :]


def _about(event: Event) -> str:
    return str(event.get("node") or event.get("process") or "")


def _event_lines(engine: str, events: list[Event]) -> list[str]:
    from zcluster.cli.observe.events import Teller

    teller = Teller(engine)
    return _with_label("Events", [teller.line(event) for event in events])


def _with_label(label: str, texts: list[str]) -> list[str]:
    """Indent the lines of one topic, and put its label in front of the first."""
    lines = []
    for text in texts:
        lines.append(f"{label:<{_LABEL_WIDTH}}{text}")
        label = ""
    return lines


def describe(inspection: Inspection) -> list[str]:
    """Format an inspection, topic by topic. A topic has rows, a row has parts, and empty ones are left out."""
    node = inspection.node
    data = inspection.data
    engine = inspection.engine
    reply = node.reply
    since = None
    if node.usage:
        since = f"up {age_text(node.usage.uptime_seconds)}"
    elif node.down:
        since = node.down.text
    workers = [f"{worker.name} pid {worker.pid}" for worker in inspection.workers]
    subjects: dict[str, Sequence[Sequence[str | None]]] = {
        node.name: [[words.role_word(engine, node.role), since]],
        "Process": [_process(inspection)],
        "Workers": [workers[first : first + _WORKERS_PER_LINE] for first in range(0, len(workers), _WORKERS_PER_LINE)],
        "Consensus": [_consensus(inspection)],
        "Members": [_members(inspection, reply)] if reply else [],
        "Followers": [[_follower(reply, follower)] for follower in inspection.followers] if reply else [],
        "Log": [_log(inspection)],
        "Checkpoints": [[_checkpoint(engine, checkpoint)] for checkpoint in data.checkpoints] or [["none"]],
        "Streams": [_files(data.files)],
        "Disk": [_disk(inspection)],
        "Network": [[_fault(fault)] for fault in reply.faults] if reply else [],
        "Damage": [[text] for text in (node.failure, reply.damage if reply else None, *data.unreadable)],
        "Set aside": [[name] for name in data.set_aside],
    }
    lines = []
    for subject, rows in subjects.items():
        texts = [" · ".join(filter(None, row)) for row in rows]
        if subject == "Workers":  # a script finds all of them by this label
            lines += [_with_label(subject, [text])[0] for text in texts]
        else:
            lines += _with_label(subject, [text for text in texts if text])
    return lines


def _process(inspection: Inspection) -> list[str]:
    node = inspection.node
    usage = node.usage
    parts = [f"replica {node.replica_id}"]
    if inspection.incarnation:
        parts.append(f"incarnation {inspection.incarnation}")
    if usage is None:
        return parts
    began = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time.time() - usage.uptime_seconds))
    return [
        f"pid {node.pid}",
        *parts,
        f"since {began}",
        f"CPU {usage.cpu_percent:.0f}% ({usage.cpu_seconds:.1f} s)",
        f"RSS {size_text(usage.rss_bytes)}",
        plural(node.restarts, "restart"),
    ]


def _consensus(inspection: Inspection) -> list[str]:
    node = inspection.node
    engine = inspection.engine
    vote = inspection.vote
    voted = ""
    if vote is not None and engine == words.PAXOS:
        voted = f"promised {words.term_text(engine, vote.term)}"
    elif vote is not None:
        voted = f"voted for {vote.candidate or 'no candidate'} in {words.term_phrase(engine, vote.term)}"
    seen = " (last seen)" if node.stale else ""
    return [
        words.term_phrase(engine, node.term),
        f"{words.leader_word(engine)} {inspection.leader_name or 'unknown'}",
        voted,
        f"commit {count_text(node.commit_index)}{seen}",
        f"applied {count_text(node.last_applied)}{seen}",
        "is being repaired from its peers" if node.repair else "",
    ]


def _members(inspection: Inspection, reply: NodeReply) -> list[str]:
    members = inspection.members
    parts = [f"voters {' '.join(members.voters)}"]
    if members.learners:
        parts.append(f"learners {' '.join(members.learners)}")
    since = f"since entry {reply.configuration_index:,}"
    if not reply.change_committed:
        since += ", not committed yet"
    return [*parts, since]


def _follower(leader: NodeReply, follower: Follower) -> str:
    behind = max(0, leader.last_index - follower.match_index)
    learner = "" if follower.voter else ", a learner"
    return f"{follower.name}: has up to {follower.match_index:,}, {behind:,} behind{learner}"


def _log(inspection: Inspection) -> list[str]:
    log = inspection.data.log
    entries = ""
    ended = ""
    if isinstance(log.first_index, int) and isinstance(log.last_index, int):
        is_empty = log.last_index < log.first_index
        entries = "no entries" if is_empty else f"entries {log.first_index:,} to {log.last_index:,}"
    if isinstance(log.clean_stop, bool):
        ended = "stopped cleanly" if log.clean_stop else "not stopped cleanly"
    return [entries, plural(log.segments, "segment"), size_text(log.bytes), ended]


def _checkpoint(engine: str, checkpoint: CheckpointFile) -> str:
    verdict = {True: ", intact", False: ", DAMAGED", None: ""}[checkpoint.sound]
    term = words.term_phrase(engine, checkpoint.term)
    age = age_text(checkpoint.age_seconds)
    return f"{checkpoint.index:,} ({term}), {size_text(checkpoint.bytes)}, {age} old{verdict}"


def _files(files: StoredSegments | SegmentFiles) -> list[str]:
    """Return the parts of the row about a node's stream segments; none if it has no segments."""
    if isinstance(files, StoredSegments):
        files = SegmentFiles(count=files.count, bytes=files.bytes, damaged=files.damaged or 0)
    if not files.count and not files.fetching and not files.damaged:
        return []
    parts = [plural(files.count, "segment"), size_text(files.bytes)]
    if files.unwritten_bytes:
        parts.append(f"{size_text(files.unwritten_bytes)} being written")
    if files.fetching:
        parts.append(f"fetching {files.fetching:,} ({size_text(files.fetching_bytes)})")
    if files.damaged:
        parts.append(f"{files.damaged:,} DAMAGED")
    if files.lost:
        parts.append(f"{files.lost:,} intact on no node")
    if files.disk_is_low:
        parts.append("the disk is nearly full")
    if files.failure:
        parts.append(files.failure)
    return parts


def _disk(inspection: Inspection) -> list[str]:
    durability = f"durability {inspection.durability}"
    reply = inspection.node.reply
    if reply is None:
        return [durability, inspection.directory]
    last_ms = reply.last_sync_us / 1000
    max_ms = reply.max_sync_us / 1000
    return [
        durability,
        f"{reply.syncs:,} syncs: the last took {last_ms:.1f} ms, the longest {max_ms:.1f} ms",
        f"{size_text(reply.unsynced_bytes)} not synced" if reply.unsynced_bytes else "",
        inspection.directory,
    ]


def _fault(fault: FaultRule) -> str:
    parts = [f"{fault.kind} ({fault.direction}, {fault.peer or 'all peers'})"]
    if fault.delay_ms:
        parts.append(f"{fault.delay_ms:g} ms")
    if fault.loss:
        parts.append(f"{fault.loss:.0%} lost")
    if fault.duplicate:
        parts.append(f"{fault.duplicate:.0%} twice")
    if fault.seconds_left is not None:
        parts.append(f"{fault.seconds_left:.0f}s left")
    return " · ".join(parts)
