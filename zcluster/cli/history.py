"""The `events` and `logs` commands.

    2026-11-24 16:47:44.356     +0.004  n2        leads term 2 after n1; at most 31.1 ms without service

An unknown or malformed event is printed with its raw fields.

Many logs are shown as one. Lines that start with a time (`2026-01-31T12:00:00.123`) are ordered by it; a line without
one belongs to the one above it, as in a traceback; in a log without any it belongs to the file's last change. Files are
read from their ends, so that a log of any size costs what is shown. Following notices that a file was emptied (logs are
rotated by copying and emptying), replaced, or recreated.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from zcluster.cli.app import INTERRUPTED, App, pass_app, pause, styled
from zcluster.cli.arguments import complete_selector
from zcluster.cli.main import verb
from zcluster.text import engine_words as words
from zcluster.text.escaping import escape

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.events import Event


@verb("events")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    "count",
    type=click.IntRange(0),
    default=50,
    metavar="N",
    help="Number of recent events to show (default 50).",
)
@pass_app
def events(app: App, follow: bool, count: int) -> None:
    """Show the cluster's events: starts and exits, elections, leaders, faults, membership changes, checkpoints.

    The line for a new leader includes the time without service, as that leader measured it. With -f and --json, each
    event is printed as one JSON object per line, with `time_ms`, `event` and the event's own fields.
    """
    from zcluster.events import FILE, parse, read

    cluster = app.cluster_with_files("read its logs")
    if app.json and not follow:
        app.emit({"cluster": cluster.name, "events": read(cluster.directory, count)})
        return
    follower = Follower({"": cluster.directory / FILE}) if follow else None  # first: nothing is lost in between
    teller = Teller(cluster.spec.settings.engine)
    found = read(cluster.directory, count)
    _show_event(app, found, teller)
    if not found and count and not follow:
        app.say("no events yet")
    if follower is not None:
        try:
            for batch in follower.lines():
                parsed = [parse(line.text) for line in batch]
                _show_event(app, [event for event in parsed if event is not None], teller)
        except KeyboardInterrupt:  # the normal way to stop: a JSON reader must not get an error among the events
            sys.exit(INTERRUPTED)


def _show_event(app: App, found: list[Event], teller: Teller) -> None:
    from zcluster.events import encode

    for event in found:
        click.echo(encode(event).decode().rstrip("\n") if app.json else teller.line(event))
    sys.stdout.flush()


# -- events as people read them ---------------------------------------------------------------------------------------
def who(event: Event) -> str:
    """The process or node that an event is about."""
    return escape(str(event.get("process") or event.get("node") or ""))


def sentence(event: Event, engine: str = words.RAFT) -> str:
    """Describe an event, without its time and subject: `leads term 5 after n1; at most 12.9 ms without service`.

    With Paxos: `proposes under ballot 7.2 after n1`.
    """
    known = _SENTENCES.get(event["event"])
    if known is not None:
        with suppress(KeyError, TypeError, ValueError, AttributeError):  # a newer or a foreign line: show what there is
            return escape(known({**event, _ENGINE: engine}))
    shown = [f"{k} {_value(v)}" for k, v in event.items() if k not in _FRAME]
    return escape(", ".join([event["event"].replace("_", " "), *shown]))


_ENGINE: Final = "engine"
_FRAME: Final = frozenset({"time_ms", "monotonic_ns", "event", "node", "process", "pid"})


def _value(value: Any) -> str:
    if isinstance(value, list):
        return " ".join(str(each) for each in value) or "none"
    return str(value)


# -- processes and leaders --------------------------------------------------------------------------------------------
def _term(event: Event) -> str:
    """`term 5`, or `ballot 7.2`."""
    engine = event[_ENGINE]
    return words.term_phrase(engine, event["term"])


def _started(event: Event) -> str:
    if event.get("pid"):
        return f"started, pid {event['pid']}"
    return "started"


def _replica_started(event: Event) -> str:
    text = f"replica ready, incarnation {event['incarnation']}, log up to {event['last_index']}"
    if event.get("damage"):
        text += f"; damaged: {event['damage']}"
    return text


def _resumed(event: Event) -> str:
    paused_ms = event.get("paused_ms")
    if paused_ms is None:
        return "resumed"
    return f"resumed, after {paused_ms / 1000:.3f} s"


def _leads(event: Event) -> str:
    """Return `leads term 5`, or `proposes under ballot 7.2`."""
    if event[_ENGINE] == words.PAXOS:
        return f"proposes under {_term(event)}"
    return f"leads {_term(event)}"


def _leader(event: Event) -> str:
    text = _leads(event)
    if event.get("resumed"):
        text = f"serves again in {_term(event)}"
    previous = event.get("previous")
    if previous is not None:
        if previous == event.get("node"):
            previous = "itself"
        text += f" after {previous}"
        if event.get("since_exit_ms") is not None:
            text += f", which exited {event['since_exit_ms']:.1f} ms earlier"
    outage_ms = event.get("without_service_ms")
    if outage_ms is not None:
        text += f"; at most {outage_ms:.1f} ms without service"
    return text


def _stepped_down(event: Event) -> str:
    text = f"no longer {_leads(event)}"
    unserved_ms = event.get("unserved_ms")
    if unserved_ms is not None:
        text += f"; it had not served for {unserved_ms:.1f} ms"
    return text


def _membership(event: Event) -> str:
    text = f"members: {_value(sorted(event['voters']))}"  # by name, not by replica id
    if event.get("learners"):
        text += f"; learners: {_value(sorted(event['learners']))}"
    return text


# -- faults of the network --------------------------------------------------------------------------------------------
def _until(event: Event) -> str:
    seconds = event.get("seconds")
    if seconds is None:
        return ""
    return f", for {seconds:g} s"


def _whom(event: Event) -> str:
    """Name the nodes that a fault affects, unless the event's line already begins with its one node."""
    if event.get("node"):
        return ""
    return f"{_value(event['nodes'])} "


def _partition(event: Event) -> str:
    return f"fault: {'; '.join(event['text'])}{_until(event)}"


def _slow(event: Event) -> str:
    delay_ms = event["delay_ms"]
    whom = _whom(event)
    if not delay_ms:
        return f"{whom}no longer slow"
    return f"fault: {whom}slow, {delay_ms:g} ms each way{_until(event)}"


def _flaky(event: Event) -> str:
    shares = [(event["loss"], "lost"), (event["duplicate"], "twice")]
    parts = [f"{100 * share:g}% {what}" for share, what in shares if share]
    whom = _whom(event)
    if not parts:
        return f"{whom}no longer flaky"
    return f"fault: {whom}flaky, {', '.join(parts)}{_until(event)}"


def _heal(event: Event) -> str:
    untold = event.get("untold")
    if untold:
        return f"the network is healed, but {_value(untold)} could not be reached"
    return "the network is healed"


def _network_over(event: Event) -> str:
    left = event["left"]
    if not left:
        now = "no network faults remain"
    elif left == 1:
        now = f"{left} more remains"
    else:
        now = f"{left} more remain"
    return f"a network fault ended because {event['why']}; {now}"


# -- chaos ------------------------------------------------------------------------------------------------------------
def _chaos(event: Event) -> str:
    return f"chaos started: {event['faults']} faults in {event['seconds']:g} s, seed {event['seed']}"


def _chaos_fault(event: Event) -> str:
    return f"chaos {event['number']}: {event['text']} for {event['lasts_s']:.1f} s"


def _chaos_measured(event: Event) -> str:
    text = f"chaos {event['number']}: {event['without_write_ms']:,.0f} ms without an acknowledged write"
    if event.get("problem"):
        text += f"; {event['problem']}"
    return text


def _chaos_ended(event: Event) -> str:
    text = f"chaos ended: {event['faults']} faults in {event['seconds']:.1f} s"
    if event.get("stopped"):
        text += f", {event['stopped']}"
    text += f"; the client history is {event['verdict'].replace('_', ' ')}, {event['operations']:,} operations"
    problems = event.get("problems") or []
    return "; ".join([text, *problems])


# -- changes, copies --------------------------------------------------------------------------------------------------
def _node_phase(event: Event) -> str:
    phases = {"joining": "responds and will join", "member": "became a voter", "leaving": "will leave"}
    return phases.get(event["phase"], str(event["phase"]))


def _backup(event: Event) -> str:
    held = f"{event['keys']:,} keys, up to entry {event['index']:,}"
    return f"backed up to {event['file']}: {held}, in {event['seconds']:.2f} s"


def _recovered(event: Event) -> str:
    return (
        f"a new cluster was created from the data of {event['node']}, up to entry {event['index']:,}; the old one is "
        f"kept as {event['kept']}"
    )


_REPLACED: Final = {"sockets_removed": "its sockets were removed", "python_gone": "its Python executable was removed"}
_SENTENCES: Final[dict[str, Callable[[Event], str]]] = {
    "started": _started,
    "died": lambda e: f"process ended: {e['reason']}",
    "killed": lambda e: f"fault: {e['signal']} sent",
    "signalled": lambda e: f"fault: {e['signal']} sent",
    "paused": lambda e: "fault: paused",
    "resumed": _resumed,
    "stop_asked": lambda e: "stop requested",
    "stop_overdue": lambda e: "did not stop in time: SIGKILL sent",
    "replaced": lambda e: f"restarted: {_REPLACED[e['code']]}",
    "start_failed": lambda e: f"cannot start processes: {e['reason']}",
    "write_failed": lambda e: f"cannot write cluster.json: {e['reason']}",
    "owner_gone": lambda e: "the program that owns the cluster has exited",
    "log_trimmed": lambda e: f"{e['file']} was full: its older half was dropped",
    "restart_asked": lambda e: "restart requested",
    "adopted": lambda e: f"adopted by a new supervisor, pid {e['pid']}",
    "deployed": lambda e: f"deployed {e['module']}",
    "deploy_failed": lambda e: f"{e['module']} was not deployed: {e['reason']}",
    "undeployed": lambda e: f"undeployed {e['module']}",
    "balance_failed": lambda e: f"{e['policy']} {'failed' if e['active'] else 'is out of service'}: {e['reason']}",
    "replica_started": _replica_started,
    "election": lambda e: f"{'prepares' if e[_ENGINE] == words.PAXOS else 'stands for election in'} {_term(e)}",
    "leader": _leader,
    "stepped_down": _stepped_down,
    "hands_over": lambda e: f"hands over leadership: {e['why']}",
    "transfer": lambda e: f"was asked to take over from {e['previous']}",
    "transfer_failed": lambda e: f"did not take over: {e['reason']}",
    "peer_exited": lambda e: f"noticed that {e['peer']} exited",
    "membership": _membership,
    "setting_changed": lambda e: f"{e['setting']} changed from {e['previous']!r} to {e['value']!r}",
    "change_asked": lambda e: f"requested: {e['what']}",
    "change_done": lambda e: f"done: {e['what']}, in {e['seconds']:.1f} s",
    "change_not_done": lambda e: str(e["reason"]),
    "node_created": lambda e: f"created as replica {e['replica_id']}",
    "node_phase": _node_phase,
    "node_removed": lambda e: "removed with its data",
    "partition": _partition,
    "slow": _slow,
    "flaky": _flaky,
    "heal": _heal,
    "network_over": _network_over,
    "chaos": _chaos,
    "chaos_fault": _chaos_fault,
    "chaos_measured": _chaos_measured,
    "chaos_ended": _chaos_ended,
    "chaos_failed": lambda e: "; ".join([f"chaos was aborted: {e['reason']}", *(e.get("problems") or [])]),
    "backup": _backup,
    "restored": lambda e: (
        f"restored from the backup {e['file']} of {e['of']}: {e['keys']:,} keys, up to entry {e['index']:,}"
    ),
    "recovered": _recovered,
    "set_aside": lambda e: f"a new cluster was created from the data of {e['node']}; this one is kept as {e['kept']}",
    "diverged": lambda e: f"STATES DIFFER at entry {e['index']:,}: mismatch on {_value(e['odd'])}",
    "checkpoint": lambda e: f"wrote a checkpoint at {e['index']:,}, {e['bytes']:,} bytes",
    "checkpoint_failed": lambda e: f"checkpoint at {e['index']:,} failed: {e['reason']}",
    "checkpoint_sent": lambda e: f"checkpoint to {e['to']}: {'delivered' if e['delivered'] else 'not delivered'}",
    "checkpoint_received": lambda e: f"received the checkpoint at {e['index']:,} from {e['from']}",
    "file_damaged": lambda e: f"a stream segment is DAMAGED, and will be fetched from another node: {e['reason']}",
    "file_repaired": lambda e: f"repaired the stream segment {e['file']}",
    "file_lost": lambda e: f"NO NODE has an intact copy of the stream segment {e['file']}",
    "file_failed": lambda e: f"cannot write a stream segment, and will try again: {e['reason']}",
    "disk_low": lambda e: f"the disk is nearly full, with {e['free_bytes']:,} bytes free: appends are refused",
    "slow_sync": lambda e: f"the disk took {e['ms']:.0f} ms to sync",
    "repaired": lambda e: "repaired: its log is complete again",
    "draining": lambda e: "stopping: handing over leadership and writing a checkpoint",
    "stopped": lambda e: "stopped cleanly",
    "down": lambda e: "the cluster is shutting down",
}


class Teller:
    """Formats consecutive events as lines: the time, the seconds since the previous event, the process, a sentence.

    Args:
        engine: chooses between the vocabularies of Raft and Paxos.
    """

    def __init__(self, engine: str = words.RAFT) -> None:
        self._engine = engine
        self._before: int | None = None

    def line(self, event: Event) -> str:
        ms = event["time_ms"]
        clock = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(ms / 1000)) + f".{ms % 1000:03d}"
        now = event.get("monotonic_ns")
        gap = ""
        if type(now) is not int:
            now = None
        elif self._before is not None and now >= self._before:
            gap = f"+{(now - self._before) / 1e9:.3f}"
        self._before = now
        return f"{clock}  {gap:>9}  {who(event):<9} {sentence(event, self._engine)}".rstrip()


# -- logs -------------------------------------------------------------------------------------------------------------
_PALETTE: Final = ("cyan", "magenta", "blue", "green", "yellow", "bright_cyan", "bright_magenta", "bright_blue")


@verb("logs")
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=complete_selector)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    "count",
    type=click.IntRange(0),
    default=50,
    metavar="N",
    help="Number of recent lines to show (default 50).",
)
@pass_app
def logs(app: App, nodes: tuple[str, ...], follow: bool, count: int) -> None:
    """Show the logs of nodes with their workers, or of single processes (n1.w1, router, supervisor, jobs)."""
    if follow and app.json:
        raise click.UsageError("--json prints one object, so it cannot be used with --follow")
    cluster = app.cluster_with_files("read its logs")
    files = log_files(cluster, nodes)
    follower = Follower(files) if follow else None  # first: what is added while the rest is read is not lost
    lines = recent(files, count)
    app.emit({"cluster": cluster.name, "lines": [line._asdict() for line in lines]})
    if not app.json:
        print_lines(app, lines)
    if not lines and not follow:
        app.say("nothing has been logged yet")
    if follower is not None:
        for batch in follower.lines():
            print_lines(app, batch)


def log_files(cluster: Cluster, names: Iterable[str]) -> dict[str, Path]:
    """Return the log file of each named process, or of all. A node stands for its replica and its workers.

    Raises:
        InvalidInput: A name is neither a process nor a selector.
    """
    directory = cluster.directory / "logs"
    spec = cluster.spec
    of_node = {node.name: [node.name, *spec.worker_names(node.name)] for node in spec.nodes}
    everything = [*(p for group in of_node.values() for p in group), "router", "jobs", "gateway", "supervisor"]
    chosen: dict[str, None] = {}
    for name in names:
        if name == "supervisor" or name.partition(".")[0] == "jobs":  # all job runners share one log
            chosen[name.partition(".")[0]] = None
            continue
        for found in [name] if name in everything else cluster.resolve(name):
            chosen |= dict.fromkeys(of_node.get(found, [found]))
    return {process: directory / f"{process}.log" for process in chosen or everything}


def print_lines(app: App, lines: Iterable[Line]) -> None:
    """Print lines as `n1.w1 | text`, with a fixed colour for each process."""
    for line in lines:
        color = _PALETTE[sum(line.process.encode()) % len(_PALETTE)]
        app.show(styled(f"{line.process:<10}", color) + "| " + line.text)
    sys.stdout.flush()


# -- the ends of many files as one ------------------------------------------------------------------------------------
POLL_S: Final = 0.2
CHUNK_BYTES: Final = 64 << 10
LINE_BYTES_MAX: Final = 1 << 20
_TIME = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?")


class Line(NamedTuple):
    process: str
    text: str


def tail(path: Path, count: int) -> list[bytes]:
    """Return the last `count` lines of a file, without line endings. An unreadable file has none."""
    if count <= 0:
        return []
    try:
        with open(path, "rb") as file:
            position = file.seek(0, os.SEEK_END)
            data = b""
            while position > 0 and data.count(b"\n") <= count and len(data) < count * LINE_BYTES_MAX:
                step = min(CHUNK_BYTES, position)
                position -= step
                file.seek(position)
                data = file.read(step) + data
    except OSError:
        return []
    return data.splitlines()[-count:]


def recent(files: Mapping[str, Path], count: int) -> list[Line]:
    """Return the last `count` lines of all files, merged by time. A short file is filled up from its `.1` file."""
    stamped: list[tuple[bytes, int, Line]] = []
    for process, path in files.items():
        lines = tail(path, count)
        if len(lines) < count:
            lines = tail(path.with_name(path.name + ".1"), count - len(lines)) + lines
        times = [_TIME.match(line) for line in lines]
        # Lines before the first time belong to a line that was cut off above, so they are older than all that follow.
        stamp = b"" if any(times) else _last_written(path)
        for line, found_time in zip(lines, times, strict=True):
            if found_time:
                stamp = found_time[0]
            stamped.append((stamp, len(stamped), Line(process, line.decode(errors="replace"))))
    stamped.sort(key=lambda entry: entry[:2])
    return [line for _, _, line in stamped][-count:] if count > 0 else []


def _last_written(path: Path) -> bytes:
    try:
        return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(path.stat().st_mtime)).encode()
    except OSError:
        return b""


class Follower:
    """Follows the lines that are appended to files.

    Args:
        files: process -> path; the files need not exist yet.
    """

    def __init__(self, files: Mapping[str, Path]) -> None:
        self._files = dict(files)
        self._positions: dict[str, tuple[int, int]] = {}  # process -> (inode, offset of the first byte not yet shown)
        for process, path in self._files.items():
            try:
                found = path.stat()
                self._positions[process] = (found.st_ino, found.st_size)
            except OSError:
                self._positions[process] = (0, 0)

    def poll(self) -> list[Line]:
        """Return the complete lines that were added since the last call."""
        added: list[Line] = []
        for process, path in self._files.items():
            try:
                with open(path, "rb") as file:
                    found = os.fstat(file.fileno())
                    inode, offset = self._positions[process]
                    if found.st_ino != inode or found.st_size < offset:
                        offset = 0
                    file.seek(offset)
                    data = file.read(LINE_BYTES_MAX)
                    complete = data.rfind(b"\n") + 1
                    if not complete and len(data) == LINE_BYTES_MAX:  # an overlong line is shown in pieces
                        complete = len(data)
                    self._positions[process] = (found.st_ino, offset + complete)
                    added += [Line(process, t.decode(errors="replace")) for t in data[:complete].splitlines()]
            except OSError:
                continue
        return added

    def lines(self, wait: Callable[[float], None] = pause) -> Iterator[list[Line]]:
        """Yield batches of new lines forever, an empty one if there are none, so that the caller can stop.

        Args:
            wait: sleeps for a number of seconds; the default raises BrokenPipeError when standard output has no reader.
        """
        while True:
            added = self.poll()
            yield added
            if not added:
                wait(POLL_S)
