"""The `status` command, which shows the current state of a cluster.

default   DEGRADED 2/3 up · quorum ok · leader n3 · term 2
1 open problem:
Node: n2 is down: SIGKILL 12s ago
NODE  ROLE      PID    TERM  COMMIT  APPLIED  LAG  CKPT    DISK  CPU  RSS  UP
n1    follower  41207  2     18,204  18,204   0    18,000  4.1M  3%   42M  2m
n2    ✗ killed  -      1     17,911  -        293  17,000  4.0M  -    -    SIGKILL 12s ago
Router: 2 workers · 3 queued · 812 tasks/s
Fix: zcluster start n2
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.admin.status.plain import plain
from zcluster.base.problems import NAMED_WORKERS_MAX, PROBLEMS, Problem, text
from zcluster.base.text import engine_words as words
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import (
    age_text,
    count_text,
    nanoseconds_text,
    natural_key,
    plain_table,
    plural,
    shorten,
    size_text,
    width,
)
from zcluster.base.text.wrapping import wrap
from zcluster.cli.main import VERBS, verb
from zcluster.cli.shared.app import App, pass_app, pause, styled
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.environments import warn_of_deleted_environment, warn_of_temporary_environment
from zcluster.host.platform.clock import monotonic

if TYPE_CHECKING:
    from rich.console import Console, Group
    from rich.text import Text

    from zcluster.admin.cluster import Cluster
    from zcluster.admin.status.records import ConsumerStatus, NodeStatus, ServiceStatus, Status
    from zcluster.admin.status.replies import GatewayProcess


WATCH_S: Final = 0.5
PIPE_COLUMNS: Final = 1000
NAME_CHARACTERS_MAX: Final = 50


@verb("status")
@click.option("--watch", is_flag=True, help="Refresh until q or Ctrl-C; `top` shows more.")
@click.option("--strict", is_flag=True, help="Exit 8 if a healthy cluster has an open problem. Ends --watch at one.")
@click.option("--ignore", multiple=True, metavar="CODE", help="With --strict, tolerate this problem. Repeatable.")
@click.option("--wait", type=DURATION, metavar="TIME", help="First wait up to this long for the exit code to be 0.")
@pass_app
@click.pass_context
def status(
    ctx: click.Context, app: App, watch: bool, strict: bool, ignore: tuple[str, ...], wait: float | None
) -> None:
    """Show the state of a cluster, its open problems, its nodes, and the deployed services and consumers.

    Exits 0 when healthy, 3 when stopped, 4 when degraded (also when data is lost, refused or no longer archived),
    5 without a quorum.
    """
    if watch and app.json and not strict:
        raise click.UsageError("--json prints one object, so it can be used with --watch only if --strict ends that")
    if watch and wait is not None:
        raise click.UsageError("--wait cannot be used with --watch")
    _check_ignored(ignore, strict)
    code_of = partial(exit_code, strict=strict, ignored=ignore)
    cluster = app.cluster()
    warn_of_deleted_environment(app, cluster.directory)
    if watch:
        current = _watch(app, cluster, lambda seen: strict and code_of(seen) != 0)
        if current is None:
            return
    else:
        app.notice("   waiting for the nodes to answer …" if wait is None else "   waiting for the problems to end …")
        current = _wait(cluster, lambda seen: code_of(seen) == 0, wait or 0.0)
        app.clear_transient()
        warn_of_temporary_environment(app, cluster.directory)
    app.outcome = code_of(current)
    app.emit(plain(current))
    if not app.json:
        if sys.stdout.isatty() or app.color:
            console = make_console(app)
            console.print(colored(current, console.width, app.command), soft_wrap=True)
        else:
            app.show(status_text(current, app.command))
    ctx.exit(app.outcome)


def _check_ignored(codes: Sequence[str], strict: bool) -> None:
    if codes and not strict:
        raise click.UsageError("--ignore requires --strict")
    for code in codes:
        if code not in PROBLEMS:
            raise click.UsageError(f"no problem has the code {code!r}; see open_problem_details in `status --json`")


def exit_code(status: Status, *, strict: bool, ignored: Collection[str]) -> int:
    """Return the code of the cluster's state. With `strict`, a healthy cluster must also have no open problem."""
    code = EXIT_CODES[status.state]
    if not code and strict and any(problem.code not in ignored for problem in status.open_problem_details):
        return EXIT_OPEN_PROBLEMS
    return code


def _wait(cluster: Cluster, is_reached: Callable[[Status], bool], seconds: float) -> Status:
    """Return the first status that `is_reached` accepts, or the latest one after `seconds`."""
    give_up = monotonic() + seconds
    while True:
        current = cluster.describe()
        left_s = give_up - monotonic()
        if is_reached(current) or left_s <= 0:
            return current
        pause(min(WATCH_S, left_s))


def make_console(app: App) -> Console:
    """Return a console for a terminal, or for a pipe with FORCE_COLOR, where lines are not wrapped."""
    from rich.console import Console

    if app.color and not sys.stdout.isatty():
        return Console(color_system="standard", force_terminal=True, width=PIPE_COLUMNS, highlight=False)
    return Console(color_system=None if app.plain else "auto", highlight=False)


def draw_live(console: Console, frame: Callable[[], Any], pause_s: float) -> None:
    """Draw on the whole terminal again and again, until `q` is pressed or a frame is None; then restore the screen."""
    from rich.live import Live

    with _keys() as pressed, Live(console=console, screen=True, auto_refresh=False) as live:
        while (drawn := frame()) is not None:
            live.update(drawn, refresh=True)
            if pressed(pause_s) in ("q", "Q"):
                return


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Provide a function that waits a number of seconds for a key, and returns "" if none came. Ctrl-C still works."""
    if not sys.stdin.isatty():

        def no_key(seconds: float) -> str:
            pause(seconds)
            return ""

        yield no_key
        return
    import select
    import termios
    import tty

    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)

    def pressed(seconds: float) -> str:
        ready = select.select([terminal], [], [], seconds)[0]
        return os.read(terminal, 1).decode(errors="replace") if ready else ""

    tty.setcbreak(terminal)
    try:
        yield pressed
    finally:
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)


def _watch(app: App, cluster: Cluster, is_final: Callable[[Status], bool]) -> Status | None:
    """Draw the status again and again on a terminal; elsewhere print it whenever its first line or its problems change.

    Returns:
        The first status that `is_final` accepts, which the caller prints; or None after `q`.
    """
    if sys.stdout.isatty() and not app.json:
        return _watch_on_terminal(app, cluster, is_final)
    last = None
    while not is_final(current := cluster.describe()):
        outline = (headline(current), [_subject(problem) for problem in current.open_problem_details])
        if outline != last and not app.json:
            last = outline
            app.show(status_text(current, app.command))
            sys.stdout.flush()
        pause(WATCH_S)
    return current


def _watch_on_terminal(app: App, cluster: Cluster, is_final: Callable[[Status], bool]) -> Status | None:
    console = make_console(app)
    final = None

    def frame() -> Group | None:
        nonlocal final
        current = cluster.describe()
        if is_final(current):
            final = current
            return None
        return colored(current, console.width, app.command)

    draw_live(console, frame, WATCH_S)
    return final


def _subject(problem: Problem) -> tuple[object, ...]:
    """Identify a problem, without the counts and ages that change while it is open."""
    return (problem.code, problem.nodes, *map(problem.facts.get, _SUBJECT_FACTS))


# -- a status as people read it ---------------------------------------------------------------------------------------
HEADER: Final = ("NODE", "ROLE", "PID", "TERM", "COMMIT", "APPLIED", "LAG", "CKPT", "DISK", "CPU", "RSS", "UP")
EXIT_CODES: Final = {"healthy": 0, "stopped": 3, "degraded": 4, "no_quorum": 5}
EXIT_OPEN_PROBLEMS: Final = 8
_SUBJECT_FACTS: Final = ("queue", "job", "function", "schedule", "module", "service", "consumer", "stream", "server")
_LABELS: Final = {
    "changing": "Nodes",
    "no_leader": "Election",
    "node_repairing": "Repair",
    "majority_repairing": "Repair",
    "no_election": "Election",
    "no_successor": "Proposer",
    "no_proposer": "Proposer",
    "workers_missing": "Workers",
    "balance_failing": "Balance",
    "balance_replaced": "Balance",
    "states_differ": "DIVERGED",
    "histories_differ": "DIVERGED",
    "history_unconfirmed": "DIVERGED",
    "no_common_history": "Election",
    "quota_near": "Quota",
    "quota_reached": "Quota",
    "streams_near_full": "Streams",
    "streams_full": "Streams",
    "capacity_near": "Limit",
    "capacity_reached": "Limit",
    "postgresql_unusable": "Data",
    "postgresql_not_durable": "Data",
    "etcd_unusable": "Data",
    "nats_unusable": "Data",
    "etcd_size_unknown": "Data",
    "etcd_keeps_history": "Data",
    "etcd_near_full": "Data",
    "etcd_full": "Data",
    "archive_behind": "Behind",
    "archiver_failed": "Failed",
    "setting_pending": "Setting",
    "segments_lost": "LOST",
    "segments_damaged": "Repair",
    "segments_unwritten": "Disk",
    "disk_low": "Disk",
    "code_outdated": "Outdated",
    "etcd_server_down": "Data",
    "nats_server_down": "Data",
    "tasks_without_workers": "Workers",
    "group_blocked": "Consumer",
    "dead_letters": "Consumer",
}
"""The labels of problems. The default is the first word of the code."""
_EXPENDABLE: Final = ("CKPT", "RSS", "CPU", "DISK", "APPLIED", "TERM", "LAG", "PID")
_COLORS: Final = {"healthy": "green", "stopped": "yellow", "degraded": "yellow", "no_quorum": "red"}
_ROLE_COLORS: Final = {
    "leader": "green",
    "paused": "yellow",
    "silent": "yellow",
    "learner": "yellow",
    "leaving": "yellow",
    "draining": "yellow",
}


def headline(status: Status) -> tuple[str, str, str]:
    """Return (cluster, state, the rest of the first line)."""
    nodes = [node for node in status.nodes if node.role != "draining"]
    up = sum(node.state == "up" for node in nodes)
    state = status.state
    if state == "stopped":
        return (
            status.cluster,
            "STOPPED",
            f"{plural(len(nodes), 'node')} · {status.engine} · durability {status.durability}",
        )
    engine = status.engine
    term = max([status.term, *(node.term or 0 for node in nodes)])
    parts = [
        f"{up}/{len(nodes)} up",
        "quorum ok" if status.quorum else "no quorum",
        f"{words.leader_word(engine)} {status.leader}" if status.leader else f"no {words.leader_word(engine)}",
        words.term_phrase(engine, term),
    ]
    return status.cluster, state.replace("_", " ").upper(), " · ".join(parts)


def titles(engine: str) -> list[str]:
    """Return the column titles, with the engine's word for a term."""
    return [words.term_word(engine).upper() if title == "TERM" else title for title in HEADER]


def row(node: NodeStatus, engine: str = words.RAFT) -> list[str]:
    """Return the cells of one node, in the order of HEADER."""
    if node.down:
        role = f"✗ {node.down.code}"
    elif node.repair:
        role = "repairing"
    else:
        role = words.role_word(engine, node.role)
    return [
        node.name,
        role,
        str(node.pid or "-"),
        words.term_text(engine, node.term),
        count_text(node.commit_index),
        "-" if node.stale else count_text(node.last_applied),
        "-" if node.role == "leader" else count_text(node.lag),
        count_text(node.checkpoint_index),
        size_text(node.disk_bytes),
        *_usage_cells(node),
    ]


def _usage_cells(node: NodeStatus) -> list[str]:
    """Return the cells CPU, RSS and UP. For a node that is down, UP says why."""
    usage = node.usage
    if usage:
        return [f"{usage.cpu_percent:.0f}%", size_text(usage.rss_bytes), age_text(usage.uptime_seconds)]
    if node.down and node.down.text:
        return ["-", "-", escape(node.down.text)]
    return ["-", "-", "-"]


def footer(status: Status, command: str) -> list[str]:
    """Return the lines below the table: router, jobs, durability and fixes. `command`: see `problems.text`."""
    if status.state == "stopped":
        return _advice(status, command)
    lines = []
    draining = [worker.name for worker in status.workers if worker.draining]
    if status.routers:
        workers = plural(status.registered_workers, "worker")
        if len(draining) > NAMED_WORKERS_MAX:
            workers += f" ({len(draining)} draining)"
        elif draining:
            workers += f" ({' '.join(sorted(draining, key=natural_key))} draining)"
        figures = [workers, f"{status.queued:,} queued", f"{status.tasks_per_s:,.0f} tasks/s"]
        if ":" in status.balance:  # a user's own policy
            figures.append(f"balance {status.balance}")
        lines.append("Router: " + " · ".join(figures))
    else:
        lines.append("Router: ✗ restarting")
    if status.gateway is not None:
        lines.append(_gateway_line(status.gateway))
    if status.archive is not None:
        gaps = f" · {plural(status.archive.gaps, 'gap')}" if status.archive.gaps else ""
        lines.append(escape(f"Archive: {status.archive.target} · {status.archive.lag_text}{gaps}"))
    lines += _shared_data_summary(status)
    lines += _receipt_summary(status)
    lines += _actor_summary(status)
    lines += _job_summary(status)
    lines += _service_table(status.services) + _consumer_table(status.consumers)
    lines += quorum_lines(status)
    lines += _durability_lines(status)
    change = status.change
    if change:
        lines.append(f"Change: to {plural(change.nodes, 'node')} · {change.text}")
    failures = [f"{node.name} {node.failure}" for node in status.nodes if node.failure]
    lines += [f"Failed: {failure}" for failure in failures]
    verified = status.verified
    if verified is not None and verified.equal:
        lines.append(f"Verified: equal states of {' '.join(verified.nodes)} at entry {verified.index:,}")
    return lines + _advice(status, command)


def _durability_lines(status: Status) -> list[str]:
    """Say what a power failure may lose, and how much each node has not yet synced."""
    durability = status.durability
    if durability == "fsync":
        return []
    window = f"the last {durability.partition(':')[2]} of" if durability.startswith("interval") else "recent"
    lines = [f"Durability: {durability}: a power failure may lose {window} writes; a process crash loses none"]
    amounts = []
    for name, reply in status.replies.items():
        if reply.unsynced_bytes:
            age = "" if reply.unsynced_ms is None else f" for {reply.unsynced_ms:,} ms"
            amounts.append(f"{name} {size_text(reply.unsynced_bytes)}{age}")
    if status.replies:
        lines.append(f"Unsynced: {' · '.join(amounts) or 'nothing'}")
    return lines


def problem_lines(status: Status) -> list[str]:
    """Return the lines between the first line and the table: the number of open problems, and each of them."""
    problems = status.shown_problems
    if not problems:
        return []
    lines = [f"{plural(len(problems), 'open problem')}:"]
    left = status.network.seconds_left
    heals = "" if left is None else f" ({left:.0f}s left)"
    for problem in problems:
        line = f"{_label(problem.code)}: {text(problem)}"
        lines.append(line + (heals if problem.code.startswith("network_") else ""))
    return lines


def _label(code: str) -> str:
    if code.startswith("job"):
        return "Jobs"
    return _LABELS.get(code) or code.partition("_")[0].capitalize()


def _shared_data_summary(status: Status) -> list[str]:
    shared = status.shared_data
    if shared is None or shared.kv is None:
        return []
    if shared.is_postgres:
        return [escape(f"Data: {shared.kv}" + (f" ({size_text(shared.size_bytes)})" if shared.size_bytes else ""))]
    size = f" ({size_text(shared.size_bytes)} of {size_text(shared.quota_bytes)})" if shared.quota_bytes else ""
    return [escape(f"Data: {shared.kv}{size} · {shared.streams or 'no streams'}")]


def _gateway_line(gateway: GatewayProcess) -> str:
    figures = [gateway.url, gateway.error or gateway.state]
    if gateway.requests:
        total = sum(group.count for group in gateway.requests)
        figures.append(plural(total, "request"))
        for hundreds in (4, 5):
            count = sum(group.count for group in gateway.requests if group.status // 100 == hundreds)
            figures.append(f"{count:,} with {hundreds}xx")
        mean_ns = sum(group.sum_ns for group in gateway.requests) // total
        figures.append(f"mean {nanoseconds_text(mean_ns)}")
    return escape("Gateway: " + " · ".join(figures))


def _receipt_summary(status: Status) -> list[str]:
    for capacity in status.capacities:
        if capacity.name == "receipts_bytes":
            usage = f"{size_text(capacity.used)} of {size_text(capacity.limit)}"
            return [f"Receipts: {usage} · kept for {status.receipt_seconds:,} s"]
    return []


def _actor_summary(status: Status) -> list[str]:
    states = Counter(actor.state for actor in status.actors)
    if not states:
        return []
    return ["Actors: " + " · ".join(f"{count:,} {state}" for state, count in sorted(states.items()))]


def _job_summary(status: Status) -> list[str]:
    queues = status.job_queues
    if not queues:
        return []
    counts = [f"{sum(queue.counts[state] for queue in queues):,} {state}" for state in ("waiting", "running", "failed")]
    runners = {runner.id for queue in queues for runner in queue.runners}
    return ["Jobs: " + " · ".join([*counts, plural(len(runners), "job runner")])]


def _service_table(services: Sequence[ServiceStatus]) -> list[str]:
    rows = [
        [
            shorten(service.name, NAME_CHARACTERS_MAX),
            service.state,
            _replicas_text(service),
            count_text(service.calls),
            *map(_latency_text, (service.latency_p50_seconds, service.latency_p99_seconds)),
            count_text(service.errors),
            count_text(service.restarts),
        ]
        for service in services
    ]
    header = ("SERVICE", "STATE", "REPLICAS", "CALLS", "P50", "P99", "ERRORS", "RESTARTS")
    return plain_table(header, rows) if rows else []


def _replicas_text(service: ServiceStatus) -> str:
    """Return the replicas that serve and the declared number or range, as in "1/2" or "1/0-4"."""
    if service.replicas is None:
        return "-"
    if service.replicas_min == service.replicas_max:
        return f"{service.replicas}/{service.replicas_max}"
    return f"{service.replicas}/{service.replicas_min}-{service.replicas_max}"


def _latency_text(seconds: float | None) -> str:
    from zcluster.services.overview import percentile_text

    return "-" if seconds is None else percentile_text(seconds)


def _consumer_table(consumers: Sequence[ConsumerStatus]) -> list[str]:
    rows = [
        [
            shorten(consumer.name, NAME_CHARACTERS_MAX),
            consumer.state,
            f"{consumer.members}/{consumer.members_expected}",
            *map(count_text, (consumer.lag, consumer.errors, consumer.restarts, consumer.dead_letter_count)),
        ]
        for consumer in consumers
    ]
    header = ("CONSUMER", "STATE", "MEMBERS", "LAG", "ERRORS", "RESTARTS", "DEAD-LETTERS")
    return plain_table(header, rows) if rows else []


def job_lines(status: Status) -> list[str]:
    """Describe the problems that keep jobs from running."""
    return [f"Jobs: {text(p)}" for p in status.problem_details if p.code.startswith("job")]


def quorum_lines(status: Status) -> list[str]:
    """Describe how many failures the quorums tolerate, unless they are majorities."""
    if not status.accept_quorum:
        return []
    quorums = status.quorums
    write = f"a write needs {quorums.write} of {quorums.voters} nodes ({quorums.write_may_be_down} may be down)"
    return [f"Quorums: {write}, a new proposer {quorums.leader} ({quorums.leader_may_be_down} may be down)"]


def _advice(status: Status, command: str) -> list[str]:
    return [f"Fix: {text(fix, command)}" for fix in status.open_fix_details]


def table_rows(status: Status) -> list[list[str]]:
    if status.state == "stopped":
        return []
    return [row(node, status.engine) for node in status.nodes]


def status_text(status: Status, command: str = "zcluster") -> str:
    """Return the status without colour, for pipes and files."""
    cluster, state, rest = headline(status)
    lines = [f"{cluster}   {state} {rest}", *problem_lines(status)]
    rows = table_rows(status)
    if rows:
        lines += plain_table(titles(status.engine), rows)
    return "\n".join(map(escape, lines + footer(status, command)))


def fitting(rows: list[list[str]], columns: int, engine: str = words.RAFT) -> list[int]:
    """Choose the columns of HEADER that fit in `columns` characters. The least useful ones are dropped first."""
    chosen = list(range(len(HEADER)))
    widths = [max(width(row[i]) for row in (titles(engine), *rows)) for i in chosen]
    for title in _EXPENDABLE:
        if sum(widths[i] + 2 for i in chosen) - 2 <= columns:
            break
        chosen.remove(HEADER.index(title))
    return chosen


def colored(status: Status, columns: int, command: str = "zcluster") -> Group:
    """Like `status_text`, in colour and fitted to the terminal's width."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    cluster, state, rest = headline(status)
    color = _COLORS[status.state]
    title = styled(cluster, bold=True) + "   " + styled(state, color, bold=True) + f" {rest}"
    parts: list[Any] = [Text.from_ansi(wrap(title, columns, VERBS))]
    if problems := problem_lines(status):
        parts += [Text(wrap(problems[0], columns, VERBS), style="bold red")]
        parts += [labelled(line, columns) for line in problems[1:]]
    rows = table_rows(status)
    if rows:
        table = Table(box=None, show_edge=False, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
        chosen = fitting(rows, columns, status.engine)
        for i in chosen:
            table.add_column(titles(status.engine)[i], no_wrap=True)
        for node, cells in zip(status.nodes, rows, strict=True):
            style = _ROLE_COLORS.get(node.role, "") if node.state == "up" else "red"
            table.add_row(*[Text(cells[i], style=style if HEADER[i] == "ROLE" else "") for i in chosen])
        parts.append(table)
    return Group(*parts, *(labelled(line, columns) for line in footer(status, command)))


def labelled(line: str, columns: int) -> Text:
    """Wrap a line, and show the label of one such as `Label: text` in bold. A line without a label stays plain."""
    from rich.text import Text

    text = Text(wrap(escape(line), columns, VERBS))
    text.highlight_regex(r"^[^\W\d_]+:\s", "bold")
    return text
