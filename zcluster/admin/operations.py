"""Operations on a whole running cluster: get its status, select nodes, wait for it, transfer the leadership.

Requests to the supervisor are in `Cluster`.
"""

import random
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec

from zcluster import config, events
from zcluster.admin import report
from zcluster.admin.access import Access, Replies, find_leader, installed_version, listening
from zcluster.admin.status import overview
from zcluster.admin.status.archive import ArchiveStatus
from zcluster.admin.status.judge import BUSY_ADVICE, judge_processes, may_have_quorum
from zcluster.admin.status.open_problems import explain_unrestored_copy
from zcluster.admin.status.records import DEGRADED, HEALTHY, NodeStatus, ProcessStatus, Status, Usage
from zcluster.admin.status.replies import ChildProcess, RouterReply, SupervisorReply
from zcluster.base import wire
from zcluster.base.problems import ChangeStep, Fix, text
from zcluster.base.text.formatting import duration_text
from zcluster.config import LEAVING, ClusterSpec, load_spec
from zcluster.errors import Degraded, Error, InvalidInput, NoQuorum, NotRunning, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.system import outsiders, receipt_ledger, run_files, selectors
from zcluster.system.ask import Connections, ask
from zcluster.system.deployments import JOBS
from zcluster.system.run_files import has_room
from zcluster.system.scenario_files import why_held

LOOK_HEALTHY_S: Final = 0.5
VERSION_S: Final = 5.0
VERSION_LOOK_S: Final = 0.005
WORKERS_POLL_S: Final = 0.05
ASK_LEADER_S: Final = 2.0
"""The time limit for one leader's reply. After it, the leader is looked up again."""
ASK_LEADER_S_MIN: Final = 0.5
"""A leader gets this long to reply, even if finding it has used up the caller's time."""
TRANSFER_ASK_S: Final = 1.0
TRANSFER_LOOK_S: Final = 0.02
LEDGER_ROWS_MAX: Final = 1_000
JOBS_PREFIX: Final = "zcluster/jobs/"
"""The same as `jobs.records.ROOT`, which a cluster without jobs should not have to import."""
SERVICES_PREFIX: Final = "zcluster/services/"
"""Likewise for the records of services."""
GROUPS_PREFIX: Final = "zcluster/streams/"
"""Likewise for the keys of consumer groups."""
STORE_S: Final = 2.0
GIVE_UP_DEATHS: Final = 6
"""A process that has died this often right after its start will not make the cluster ready: say so early."""

Progress = Callable[[str, dict[str, Any]], None]
"""Called with a step towards readiness, once each: "nodes", "leader", "workers", and the facts known by then."""


def read_status(access: Access, *, measured: bool, complete: bool = False) -> Status:
    """Return the cluster's status.

    This starts a new supervisor if the old one has died, and records an event if the replicas' states differ.

    Args:
        measured: include the age, processor time and memory of each process.
        complete: include the actors, the jobs, the services, the consumers' lag, the archive and outdated processes.
    """
    spec = load_spec(access.directory)
    installed = None
    if complete:
        installed = installed_version()
    try:
        supervisor = access.control.status()
    except NotRunning:
        archive = _describe_archive(spec, None, Replies({}))
        return report.describe(spec, None, Replies({}), installed_version=installed, archive=archive)
    able = [p.name for p in supervisor.processes if p.kind != "worker" and p.state == "up" and not p.paused]
    replies = access.ask_status(able)
    leader, _ = find_leader(spec, replies.nodes)
    stored = report.NOT_READ
    if complete and spec.shares_data:
        from zcluster.admin.shared_data import read_shared_data  # it imports the client

        stored = read_shared_data(spec, has_leader=leader is not None)
    elif complete and leader is not None:
        stored = _read_store(spec, leader, supervisor)
    archive = _describe_archive(spec, supervisor, replies) if complete else None
    status = report.describe(spec, supervisor, replies, stored, installed, archive)
    if measured:
        _measure(access, status)
    if complete and (spec.path / "run" / "actors").exists():  # a cluster without actors needs none of their imports
        status.actors = overview.actors(spec.path)
    if status.verified is not None and not status.verified.equal:
        report.record_difference(access.directory, status.verified.index, status.verified.odd)
    return status


def _describe_archive(spec: ClusterSpec, supervisor: SupervisorReply | None, replies: Replies) -> ArchiveStatus | None:
    if not spec.settings.archive:
        return None
    from zcluster.admin.archive_report import describe_archive  # other clusters need none of its imports

    return describe_archive(spec, supervisor, replies.nodes)


def _measure(access: Access, status: Status) -> None:
    """Set the usage of each live process. From another container, where pids mean other processes, only its age."""
    is_visible = not outsiders.is_unseen_by(access.directory, "supervisor")
    processes: list[NodeStatus | ProcessStatus] = [*status.nodes, *status.workers, *status.routers]
    for process in processes:
        if process.pid is None:
            continue
        if is_visible:
            process.usage = report.measure(process.pid)
            continue
        identity = access.identity(process.name)
        if identity is not None:
            process.usage = Usage(uptime_seconds=round(identity.age_seconds, 1))


@wire.polling()
def _read_store(spec: ClusterSpec, leader: str, supervisor: SupervisorReply) -> report.Stored:
    """Read the size of the receipts, the queues of jobs, the services, and the consumer groups with their streams.

    One request finds out whether there are any, so a cluster without them needs no client and none of their imports.
    """
    first_keys = [[wire.OP_LIST, prefix, None, 1] for prefix in (JOBS_PREFIX, SERVICES_PREFIX, GROUPS_PREFIX)]
    request = wire.encode(
        [wire.EVENTUAL, 0, [*first_keys, [wire.OP_LIST, receipt_ledger.PREFIX, None, LEDGER_ROWS_MAX]]]
    )
    kind, body = ask(spec, [leader], wire.READ, request, timeout_s=STORE_S).get(leader, (0, b""))
    if kind != wire.RESULT:
        return report.Stored(was_asked=True)
    match wire.decode(body):
        case [[list(job_keys), _], [list(service_keys), _], [list(group_keys), _], [list(ledger), _]]:
            receipts_bytes = receipt_ledger.bytes_by_token(ledger[1::2]).total()
            has_consumers = any(runner.consumers for runner in supervisor.job_runners)
        case _:
            return report.Stored(was_asked=True)
    if not (job_keys or service_keys or group_keys or has_consumers):
        return report.Stored([], [], [], receipts_bytes=receipts_bytes, groups=[], was_asked=True)
    from zcluster.api import Client

    stored = report.Stored(receipts_bytes=receipts_bytes, was_asked=True)
    with suppress(Error), Client(spec) as client:
        stored = stored._replace(job_queues=client.jobs.queues(timeout=STORE_S) if job_keys else [])
        stored = stored._replace(services=overview.services(client, STORE_S) if service_keys else [])
        stored = stored._replace(streams=overview.streams(client, STORE_S) if has_consumers else [])
        stored = stored._replace(groups=overview.groups(client, STORE_S) if group_keys else [])
    return stored


class Steps:
    """Reports each step towards readiness once, as it is reached."""

    def __init__(self, spec: ClusterSpec, progress: Progress | None, began: float | None = None) -> None:
        self._spec = spec
        self._progress = progress or (lambda event, facts: None)
        self._last = began or monotonic()
        self._todo = ["nodes", "leader", "workers"]

    def advance(self, connections: Connections) -> bool:
        """Report the steps that the announcements show.

        Returns:
            Whether all steps are reached.
        """
        spec = self._spec
        announced = connections.announced
        nodes = [node.name for node in spec.nodes]
        claims = [(leader, term) for leader, term in announced.values() if leader]
        leader, term = max(claims, key=lambda claim: claim[1], default=(0, 0))  # the newest term counts
        name = spec.node_name(leader)
        workers = {worker.name for worker in RouterReply.read(connections.router or {}).workers}
        wanted = _worker_names(spec, nodes)
        reached = {
            "nodes": len(announced) == len(nodes),
            "leader": name is not None and announced.get(name, (0, 0))[0] == leader,
            "workers": connections.router is not None and wanted <= workers,
        }
        while self._todo and reached[self._todo[0]]:
            self._report(name, term)
        return all(reached.values())

    def finish(self, status: Status) -> None:
        """Report the steps that were not announced before the cluster became ready."""
        while self._todo:
            self._report(status.leader, status.term)

    def _report(self, leader: str | None, term: int) -> None:
        now = monotonic()
        facts = {
            "nodes": [n.name for n in self._spec.nodes],
            "leader": leader,
            "term": term,
            "engine": self._spec.settings.engine,
            "workers": len(self._spec.nodes) * self._spec.settings.workers,
            "seconds": now - self._last,
        }
        self._progress(self._todo.pop(0), facts)
        self._last = now


def _worker_names(spec: ClusterSpec, nodes: list[str]) -> set[str]:
    names: set[str] = set()
    for node in nodes:
        names.update(spec.worker_names(node))
    return names


def check_hopeless(spec: ClusterSpec, status: Status, processes: list[ChildProcess]) -> None:
    """End a wait early if the cluster cannot become healthy by itself.

    Raises:
        Degraded: A replica refuses to start, or a process keeps crashing.
    """
    failed = [
        f"{n.name}: {n.failure}"
        for n in status.nodes
        if n.failure and n.phase != LEAVING and not (n.disk_full and has_room(spec.path))  # about to start
    ]
    if failed:
        command = config.command(spec.path)
        fixes = "; ".join(text(fix, command) for fix in status.fix_details)
        why = f"{'; '.join(failed)}. Fix: {fixes}. See: {command} logs"
        raise Degraded(why).because(status.summary)
    check_crashing(spec, processes)


def check_crashing(spec: ClusterSpec, processes: list[ChildProcess]) -> None:
    """Raise `Degraded`, with the end of its log, if one of the processes keeps crashing."""
    for process in processes:
        if process.quick_deaths >= GIVE_UP_DEATHS:
            log = spec.path / "logs" / f"{process.name}.log"
            last_words = run_files.log_tail(log, 5) or f"(empty; if the disk is full: {config.program()} doctor)"
            raise Degraded(f"{process.name} keeps crashing ({process.exit}); the end of {log}:\n{last_words}")


def wait_started(access: Access, timeout: float) -> None:
    """Wait until a new cluster is healthy. With a single node, its announcement and the router's are proof enough."""
    wait_healthy(access, timeout, None, measured=False, heard=len(access.spec.nodes) == 1)


def wait_healthy(
    access: Access,
    timeout: float,
    progress: Progress | None,
    *,
    measured: bool = True,
    heard: bool = False,
    check_data: bool = False,
    began: float | None = None,
    accepts_failed_nodes: bool = False,
) -> Status | None:
    """Wait until the cluster is healthy and return its status, for `Cluster.wait_healthy`.

    Args:
        measured: include the age, processor time and memory of each process in the status.
        heard: return None as soon as the processes have announced that they are ready, without asking for a status.
        check_data: also wait while data is lost or refused, although all processes run.
        began: the monotonic time from which `progress` counts its first step. The default is now.
        accepts_failed_nodes: also return once the cluster serves without the nodes that cannot start.
    """
    spec = access.spec
    give_up = monotonic() + timeout
    look_at = monotonic() + LOOK_HEALTHY_S
    steps = Steps(spec, progress, began)
    with listening(spec, [node.name for node in spec.nodes], router=True) as connections:
        while True:
            connections.pump(max(0.0, min(give_up, look_at) - monotonic()))
            now = monotonic()
            seems_ready = steps.advance(connections)
            if not seems_ready and now < min(look_at, give_up):
                continue
            if seems_ready and heard:
                return None
            status = read_status(access, measured=measured)
            only_data = status.state == DEGRADED and judge_processes(status) == HEALTHY
            if status.state == HEALTHY or (only_data and not check_data):
                _wait_version(access, min(give_up, now + VERSION_S))
                steps.finish(status)
                return status
            processes = access.control.status().processes
            failed = _dispensable_failures(status, processes, is_late=now >= give_up) if accepts_failed_nodes else []
            if failed and _serves_without(failed, spec, status):
                return status
            if failed and now < give_up:
                check_crashing(spec, [process for process in processes if process.name not in failed])
            else:
                check_hopeless(access.spec, status, processes)
            if now >= give_up:
                judged = status.summary
                why = text(judged, config.command(access.directory))
                for problem, fixes in explain_unrestored_copy(status):
                    why += f". Probable cause: {text(problem)}; {text(fixes[0], config.command(access.directory))}"
                raise Timeout(f"{spec.name!r} is not ready after {duration_text(timeout)}: {why}").because(judged)
            look_at = monotonic() + LOOK_HEALTHY_S
            if seems_ready:  # the announcements are outdated: wait for new ones
                connections.announced.clear()
                connections.router = None


def _dispensable_failures(status: Status, processes: list[ChildProcess], *, is_late: bool) -> list[str]:
    """Return the nodes that fail to start, if the others can elect a leader.

    Args:
        is_late: the time is up, so nodes that do not answer or are still being repaired count too.
    """
    crashing = {process.name for process in processes if process.quick_deaths >= GIVE_UP_DEATHS}
    late = {node.name for node in status.nodes if is_late and (node.repair or not node.responsive)}
    failed = [node for node in status.nodes if node.failure or node.name in crashing | late]
    left = status.quorums.voters - sum(node.voter for node in failed)
    return [node.name for node in failed] if left >= max(status.quorums.leader, status.quorums.write) else []


def _serves_without(failed: list[str], spec: ClusterSpec, status: Status) -> bool:
    """Return whether there is a leader and a router, and all other nodes and their workers are ready."""
    others = [node for node in status.nodes if node.name not in failed]
    ready = {worker.name for worker in status.workers if worker.registered}
    has_workers = status.router is not None and _worker_names(spec, [node.name for node in others]) <= ready
    return status.leader is not None and status.quorum and has_workers and all(node.responsive for node in others)


def wait_workers(access: Access, give_up: float, on_steps: Callable[[tuple[ChangeStep, ...]], None] | None) -> None:
    """Wait until the router knows all workers, except those that are down or paused on purpose.

    Raises:
        Timeout: Raised at the monotonic time `give_up`.
        Degraded: If a worker keeps crashing.
    """
    while True:
        processes = access.control.status().processes
        spec = access.spec
        running = [p.name for p in processes if p.kind == "replica" and not (p.down_reason or p.paused)]
        wanted = _worker_names(spec, running)
        router = None
        if wanted:
            router = access.ask_status(["router"]).router
        registered = set()
        if router is not None:
            registered = {worker.pid for worker in router.workers}
        missing = [p for p in processes if p.name in wanted and p.pid not in registered and not p.paused]
        if not missing:
            return
        check_crashing(spec, missing)
        if router:
            step = ChangeStep("silent", tuple(process.name for process in missing))
        else:
            step = ChangeStep("silent", ("router",))
        if monotonic() >= give_up:
            see = f"See: {config.command(spec.path)} status"
            raise Timeout(f"the workers are not ready yet ({text(step)}); the change continues. {see}")
        if on_steps is not None:
            on_steps((step,))
        time.sleep(WORKERS_POLL_S)


def _wait_version(access: Access, give_up: float) -> None:
    """Wait until the newest cluster version that all nodes support is in force, or until `give_up`.

    The leader raises the version just after it has heard from all nodes. If one does not answer, this does not wait.

    A value that is written earlier would not keep the revision that its `put` returned.
    """
    nodes = [node.name for node in access.spec.nodes if node.phase != LEAVING]
    while monotonic() < give_up:
        replies = access.ask_status(nodes).nodes.values()
        known = min((reply.cluster_version_known for reply in replies), default=1)
        if len(replies) < len(nodes) or any(reply.cluster_version >= known for reply in replies):
            return
        time.sleep(VERSION_LOOK_S)


def resolve(
    access: Access, selector: str, *, chooser: random.Random | None = None, to_start: bool = False
) -> list[str]:
    """Return the names that a selector matches; see `Cluster.resolve`.

    Args:
        to_start: "jobs" also matches the deployed job runners that have no process. They come last.
    """

    def job_runners() -> list[str]:
        names = [name for name, process in access.control.processes().items() if process.kind == JOBS]
        if not to_start:
            return names
        idle = [one.name for one in access.control.status().job_runners if one.deployed and one.state != "running"]
        return [name for name in names if name not in idle] + idle

    def leading() -> str:
        leader = access.leader_name()
        if leader is None:
            raise _leaderless(access)
        return leader

    return selectors.resolve(
        selector,
        access.spec,
        leader=leading,
        answering=access.answering,
        runs=lambda name: access.identity(name) is not None,
        job_runners=job_runners,
        choose=(chooser or random.SystemRandom()).choice,
    )


def ask_leader(access: Access, kind: int, body: bytes, give_up: float, *, consequence: str) -> Any:
    """Send an idempotent request that only a leader with a majority answers, and return the decoded RESULT.

    Args:
        give_up: the deadline, in `time.monotonic`.
        consequence: completes the error message "no leader has a quorum, so ...".

    Raises:
        NoQuorum: the nodes' own answers, or their processes, show that there is no quorum.
        Timeout: no leader has answered by `give_up`, although enough nodes are running.
    """
    while True:
        try:
            leader = access.wait_leader_name(max(0.0, give_up - monotonic()))
        except Timeout:
            break
        wait_s = min(ASK_LEADER_S, max(ASK_LEADER_S_MIN, give_up - monotonic()))
        found, answer = ask(access.spec, [leader], kind, body, timeout_s=wait_s).get(leader, (0, b""))
        if found == wire.RESULT:
            return wire.decode(answer)
        if monotonic() >= give_up:
            break
    status = read_status(access, measured=False)
    role = access.spec.leader_word
    if may_have_quorum(status):
        advice = why_held(access.spec) or BUSY_ADVICE
        raise Timeout(f"no {role} answered in time, although enough nodes are running. {advice}")
    details = text(status.summary, config.command(access.directory))
    lost = f"If nodes are permanently lost: {config.program()} recover --help"
    raise NoQuorum(f"no {role} has a quorum, so {consequence}: {details}. {lost}").because(status.summary)


def _leaderless(access: Access) -> NoQuorum | Timeout:
    """Build the error for a missing leader. The fix depends on whether nodes are down, paused or cut off."""
    found = read_status(access, measured=False)
    status = found.summary
    role = access.spec.leader_word
    if not found.quorum and may_have_quorum(found):
        return Timeout(f"the nodes are running, but too few answered in time to name the {role}. {BUSY_ADVICE}")
    if not status.fixes:  # the missing leader is the only problem
        status = msgspec.structs.replace(status, problems=(), fixes=(Fix("wait", ("--for", role)),))
    details = text(status, config.command(access.directory)).removeprefix(". ")
    return NoQuorum(f"no {role} right now. {details}").because(status)


def transfer(access: Access, selector: str, timeout: float) -> str:
    """Make the first node that the selector matches the leader, and return its name, for `Cluster.transfer`."""
    give_up = monotonic() + timeout
    try:
        target = resolve(access, selector)[0]
    except NoQuorum:
        if read_status(access, measured=False).summary.fixes:
            raise
        access.wait_leader_name(timeout)  # all nodes are well, so an election is under way
        target = resolve(access, selector)[0]
    access.require_answering(target, "lead")
    try:
        _until_it_leads(access, target, give_up)
        return target
    except Error as error:
        events.record(access.directory, "transfer_failed", target, error=type(error).__name__, reason=str(error))
        raise


def _until_it_leads(access: Access, target: str, give_up: float) -> None:
    """Ask the current leader to hand over, again and again, until `target` leads."""
    ask_at = 0.0
    while True:
        leader = access.wait_leader_name(max(0.1, give_up - monotonic()))
        now = monotonic()
        if leader == target:
            return
        if now >= give_up:
            raise Timeout(
                f"{leader} is still the {access.spec.leader_word}: {target} is too far behind, or does not "
                f"answer; see: {config.command(access.directory)} status"
            )
        if now >= ask_at:
            if not ask_at:
                events.record(access.directory, "transfer", target, previous=leader)
            settings = access.spec.settings
            has_begun = _request_transfer(access, leader, target)  # an attempt lasts for an election timeout
            ask_at = now + (settings.election_timeout_ms if has_begun else settings.heartbeat_ms) / 1000
        time.sleep(TRANSFER_LOOK_S)


def _request_transfer(access: Access, leader: str, target: str) -> bool:
    """Ask the leader to hand over. Return False if it does not lead any more, or does not hear the target.

    A leader notices a cut only after an election timeout, and would hold its writes in vain until then.
    """
    if not {(leader, target), (target, leader)}.isdisjoint(read_status(access, measured=False).network.cuts):
        return False
    body = wire.encode([access.spec.replica_id(target)])
    kind, answer = ask(access.spec, [leader], wire.TRANSFER, body, timeout_s=TRANSFER_ASK_S).get(leader, (0, b""))
    if kind == wire.FAILED:
        raise InvalidInput(str(wire.decode(answer)[1]))
    return kind == wire.RESULT
