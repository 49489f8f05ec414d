"""Verbs that look closely at replicas: inspect, verify.

n1        leader · up 3m
Process   pid 41207 · replica 1 · incarnation 4 · since 2026-01-31 12:00:03 · CPU 3% · RSS 42M · 0 restarts
Consensus term 2 · leader n1 · voted for n1 in term 2 · commit 18,204 · applied 18,204
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.cli.app import CHECK_FAILED, DEGRADED, App, pass_app
from zcluster.cli.arguments import DURATION, complete_selector
from zcluster.cli.main import verb
from zcluster.status.problems import age_text
from zcluster.text import engine_words as words
from zcluster.text.escaping import escape
from zcluster.text.formatting import count_text, plain_table, plural, size_text

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.events import Event

Map = Mapping[str, Any]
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
    from zcluster.cli.history import log_files, recent

    cluster = app.cluster_with_files("read its data files")
    app.notice("   waiting for the nodes to answer …")
    name = _one_node(cluster, node)
    found = replicas.inspect(cluster, name, partial(_show_reading, app))
    app.clear_transient()
    events = _events_of(cluster, name, count)
    lines = recent(log_files(cluster, [name]), count)
    app.emit({"cluster": cluster.name, **found, "events": events, "lines": [line._asdict() for line in lines]})
    if not app.json:
        shown = [*describe(found), *_last(found["engine"], events)]
        shown += [
            f"{'Logs' if not i else '':<{_LABEL_WIDTH}}{line.process} | {line.text}" for i, line in enumerate(lines)
        ]
        app.show("\n".join(escape(line, keep="\t") for line in shown))


def _show_reading(app: App, done: int, size: int) -> None:
    app.transient(f"   reading stream segments: {size_text(done)} of {size_text(size)} …")


def _one_node(cluster: Cluster, selector: str) -> str:
    """Raises: InvalidInput (no node, or several)."""
    from zcluster.errors import InvalidInput

    names = cluster.resolve(selector)
    known = [node.name for node in cluster.spec.nodes]
    if len(names) != 1 or names[0] not in known:
        raise InvalidInput(f"{selector}: inspect one node at a time: {', '.join(known)}")
    return names[0]


def _events_of(cluster: Cluster, name: str, count: int) -> list[Event]:
    """The last ones about the node or one of its processes."""
    from zcluster.events import read

    mine = [event for event in read(cluster.directory) if _about(event).partition(".")[0] == name]
    return mine[max(0, len(mine) - count) :]


def _about(event: Event) -> str:
    return str(event.get("node") or event.get("process") or "")


def _last(engine: str, events: list[Event]) -> list[str]:
    from zcluster.cli.history import Teller

    teller = Teller(engine)
    return [f"{'Events' if not i else '':<{_LABEL_WIDTH}}{teller.line(event)}" for i, event in enumerate(events)]


def describe(found: Map) -> list[str]:
    """Format the result of `admin.inspect.inspect`, one line per topic."""
    engine = found["engine"]
    state = words.role_word(engine, found["role"])
    since = f"up {age_text(found.get('uptime_seconds'))}" if found["state"] == "up" else found.get("down_text")
    subjects: dict[str, list[list[Any]]] = {
        found["name"]: [[state, since]],
        "Process": [_process(found)],
        "Workers": [[f"{w['name']} pid {w['pid']}" for w in found["workers"]]],
        "Consensus": [_consensus(found)],
        "Members": [_members(found)],
        "Followers": [[_follower(found, other)] for other in found["followers"]],
        "Log": [_log(found)],
        "Checkpoints": [[_checkpoint(engine, each)] for each in found["checkpoints"]] or [["none"]],
        "Streams": [_files(found["files"])],
        "Disk": [_disk(found)],
        "Network": [[_fault(fault)] for fault in found.get("faults", ())],
        "Damage": [[text] for text in (found.get("failure"), found.get("damage"), *found["unreadable"]) if text],
        "Set aside": [[name] for name in found["set_aside"]],
    }
    lines = []
    for subject, rows in subjects.items():
        label = subject
        for row in rows:
            if text := " · ".join(part for part in row if part):
                lines.append(f"{label:<{_LABEL_WIDTH}}{text}")
                label = ""
    return lines


def _process(found: Map) -> list[str]:
    incarnation = found.get("incarnation")
    parts = [f"replica {found['replica_id']}", f"incarnation {incarnation}" if incarnation else ""]
    if found["state"] != "up":
        return parts
    began = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time.time() - found["uptime_seconds"]))
    cpu = f"CPU {found['cpu_percent']:.0f}% ({found['cpu_seconds']:.1f} s)"
    restarts = found["restarts"]
    return [
        f"pid {found['pid']}",
        *parts,
        f"since {began}",
        cpu,
        f"RSS {size_text(found['rss_bytes'])}",
        plural(restarts, "restart"),
    ]


def _consensus(found: Map) -> list[str]:
    engine, vote = found["engine"], found["vote"]
    voted = ""
    if vote is not None and engine == words.PAXOS:
        voted = f"promised {words.term_text(engine, vote['term'])}"
    elif vote is not None:
        voted = f"voted for {vote['for'] or 'no candidate'} in {words.term_phrase(engine, vote['term'])}"
    seen = " (last seen)" if found["stale"] else ""
    return [
        words.term_phrase(engine, found["term"]),
        f"{words.leader_word(engine)} {found['leader_name'] or 'unknown'}",
        voted,
        f"commit {count_text(found['commit_index'])}{seen}",
        f"applied {count_text(found['last_applied'])}{seen}",
        "is being repaired from its peers" if found["repair"] else "",
    ]


def _members(found: Map) -> list[str]:
    if "configuration_index" not in found:
        return []
    voters, learners = (" ".join(found["members"][part]) for part in ("voters", "learners"))
    settled = "" if found["change_committed"] else ", not committed yet"
    return [
        f"voters {voters}",
        f"learners {learners}" if learners else "",
        f"since entry {found['configuration_index']:,}{settled}",
    ]


def _follower(found: Map, other: Map) -> str:
    behind = max(0, found["last_index"] - other["match_index"])
    learner = "" if other["voter"] else ", a learner"
    return f"{other['name']}: has up to {other['match_index']:,}, {behind:,} behind{learner}"


def _log(found: Map) -> list[str]:
    log = found["log"]
    entries = ""
    if "last_index" in log:
        empty = log["last_index"] < log["first_index"]
        entries = "no entries" if empty else f"entries {log['first_index']:,} to {log['last_index']:,}"
    ended = {True: "stopped cleanly", False: "not stopped cleanly"}.get(log.get("clean_stop"), "")
    segments = log["segments"]
    return [entries, plural(segments, "segment"), size_text(log["bytes"]), ended]


def _checkpoint(engine: str, one: Map) -> str:
    judged = {True: ", intact", False: ", DAMAGED"}.get(one["sound"], "")
    term = words.term_phrase(engine, one["term"])
    return f"{one['index']:,} ({term}), {size_text(one['bytes'])}, {age_text(one['age_seconds'])} old{judged}"


def _files(files: Map) -> list[str]:
    if not files["count"] and not files.get("fetching") and not files.get("damaged"):
        return []
    fetching = files.get("fetching")
    return [
        plural(files["count"], "segment"),
        size_text(files["bytes"]),
        f"{size_text(files['unwritten_bytes'])} being written" if files.get("unwritten_bytes") else "",
        f"fetching {fetching:,} ({size_text(files['fetching_bytes'])})" if fetching else "",
        f"{files['damaged']:,} DAMAGED" if files.get("damaged") else "",
        f"{files['lost']:,} intact on no node" if files.get("lost") else "",
        "the disk is nearly full" if files.get("disk_is_low") else "",
        files.get("failure") or "",
    ]


def _disk(found: Map) -> list[str]:
    parts = [f"durability {found['durability']}", found["directory"]]
    if "syncs" not in found:
        return parts
    last_ms, max_ms = found["last_sync_us"] / 1000, found["max_sync_us"] / 1000
    return [
        parts[0],
        f"{found['syncs']:,} syncs: the last took {last_ms:.1f} ms, the longest {max_ms:.1f} ms",
        f"{size_text(found['unsynced_bytes'])} not synced" if found["unsynced_bytes"] else "",
        parts[1],
    ]


def _fault(fault: Map) -> str:
    """One rule of `node.status.describe_faults`."""
    details = [
        f"{fault['delay_ms']:g} ms" if fault["delay_ms"] else "",
        f"{fault['loss']:.0%} lost" if fault["loss"] else "",
        f"{fault['duplicate']:.0%} twice" if fault["duplicate"] else "",
        f"{fault['seconds_left']:.0f}s left" if fault["seconds_left"] is not None else "",
    ]
    whom = f"{fault['direction']}, {fault['peer'] or 'all peers'}"
    return " · ".join([f"{fault['kind']} ({whom})", *(text for text in details if text)])


# -- verify -----------------------------------------------------------------------------------------------------------


@verb("verify")
@click.option("-t", "--timeout", type=DURATION, default=30.0, metavar="TIME", help="Time limit (default 30s).")
@pass_app
@click.pass_context
def verify(ctx: click.Context, app: App, timeout: float) -> None:
    """Compare the states of all replicas at the same log entry, without downtime.

    Exits 8 if a state differs, and 4 if none differs but some replicas could not be compared. The cluster also runs
    this check every verify_seconds (600) if there were writes, and `status` shows the result. A difference means a bug
    in zcluster, or faulty memory or disk: keep a copy of the differing node's data, and replace the node.

    Each node also reads all its stream segments, and fetches those that are damaged or missing from another node. This
    goes on for as long as it makes progress. Exits 8 if a segment could not be repaired.
    """
    from zcluster.admin.inspect import verify as verify_cluster

    cluster = app.running_cluster()
    began = time.monotonic()
    app.transient("   comparing …")
    found = verify_cluster(cluster, timeout, partial(_show_reading, app))
    seconds = time.monotonic() - began
    app.clear_transient()
    missing = found["missing"]
    app.outcome = CHECK_FAILED if not (found["equal"] and found["intact"]) else DEGRADED if missing else 0
    app.emit({"cluster": cluster.name, **found, "seconds": round(seconds, 3)})
    rows = [[name, digest, "DIFFERS" if name in found["odd"] else ""] for name, digest in found["digests"].items()]
    rows += [[name, "-", "not compared"] for name in missing if name not in found["digests"]]
    app.show("\n".join(plain_table(("NODE", f"STATE AT ENTRY {found['index']:,}", ""), rows)))
    for name, check in found["files"].items():
        app.show(f"{name}: {_check_text(check)}")
    if not found["equal"]:
        app.error(f"the states differ: {' '.join(found['odd'])}; see: {app.command} verify --help")
        ctx.exit(app.outcome)
    if not found["intact"]:
        app.error(
            "some stream segments could not be repaired; start the nodes that are down, put the files back from a "
            "copy, restore a backup, or trim the streams past them"
        )
        ctx.exit(app.outcome)
    if missing:
        app.say(f"equal, but {' '.join(missing)} could not be compared; see: {app.command} status")
        ctx.exit(app.outcome)
    app.step(plural(len(rows), "equal state"), "", seconds)


def _check_text(check: Map) -> str:
    """Describe a `node.files.checks.Check`."""
    text = (
        f"read {check['checked']:,} of {plural(check['files'], 'stream segment')}, {size_text(check['checked_bytes'])}"
    )
    if bad := check["unrepaired"] + check["lost"]:
        return f"{text}; {bad:,} DAMAGED: {' '.join(check['names'])}{' …' if bad > len(check['names']) else ''}"
    return f"{text}; {check['damaged']:,} damaged and repaired" if check["damaged"] else f"{text}; intact"
