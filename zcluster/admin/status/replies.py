"""The status that a supervisor, a replica or the router sends, as the tools read it.

A field is declared if a tool reads it, or if the manual takes its description from here (see `records`). See `Reply`
for the others, and for the replies of other releases. The senders are `supervisor.handlers.RequestHandlers.status`,
`node.observe.describe_node` and `tasks.router.queries`.
"""

from collections.abc import Mapping
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from zcluster.admin.status.plain import Reply
from zcluster.system.deployments import ConsumerReport
from zcluster.system.request_counts import RequestCount
from zcluster.tasks.failures import FailureGroup


class Durations(Struct):
    """A `base.histogram.Histogram`. `counts` has one more item than `bounds_ms`, for the durations beyond them."""

    bounds_ms: list[float]
    counts: list[int]
    sum_ns: int


# -- the supervisor ---------------------------------------------------------------------------------------------------
class ChildProcess(Struct, kw_only=True):
    """A replica, a worker, the router or the archiver.

    Attributes:
        state: "up", "restarting", "down" (on request) or "failed" (it refuses to start).
        version: that of the supervisor that started it; empty or None if that was an early release.
        exit, exit_ms: how and when its previous process ended.
        down_reason, down_since_ms: how and when its node was taken down on request.
        disk_full: it starts by itself once the disk has room.
    """

    name: str
    kind: str
    state: str
    node: str | None = None
    pid: int | None = None
    version: str | None = None
    paused: bool = False
    restarts: int = 0
    quick_deaths: int = 0
    exit: str | None = None
    exit_ms: int | None = None
    failure: str | None = None
    disk_full: bool = False
    down_reason: str | None = None
    down_since_ms: int | None = None


class JobRunner(Reply, kw_only=True):
    """The process of a deployed module.

    Attributes:
        state, error: `starting`, `running`, `failed` (with `error`) or `retiring` (finishing its jobs).
        python: the executable of its process; without a process, that of its next start.
        python_gone: it runs, but could not start again, because the executable has been removed.
        restart_pending: why its next start will use another Python, or None.
        version: that of the supervisor that started it.
        consumers: each a **deployed consumer**.
    """

    name: str
    state: str
    deployed: bool
    module: str | None = None
    directory: str | None = None
    python: str | None = None
    python_gone: bool = False
    restart_pending: str | None = None
    env_file: str | None = None
    workers: dict[str, int] | None = None
    max_jobs: int | None = None
    grace_s: float | None = None
    deployed_ms: int | None = None
    pid: int | None = None
    version: str | None = None
    paused: bool = False
    restarts: int = 0
    quick_deaths: int = 0
    exit: str | None = None
    error: str | None = None
    services: list[str] = []
    consumers: list[ConsumerReport] = []


class Change(Reply, kw_only=True):
    """A change of the membership in progress. `nodes`: the desired count. `text`: the steps that it waits for."""

    nodes: int
    text: str


class GatewayProcess(Struct, kw_only=True):
    """The HTTP gateway.

    Attributes:
        state, error: `starting`, `running`, or `failed` (with `error`).
        requests: those since its start, as in the [metrics](metrics.md).
    """

    name: str
    url: str
    state: str
    error: str | None = None
    pid: int | None = None
    version: str | None = None
    paused: bool = False
    restarts: int = 0
    requests: list[RequestCount] = []


class SupervisorReply(Reply, kw_only=True):
    pid: int
    version: str
    processes: list[ChildProcess]
    job_runners: list[JobRunner] = []
    gateway: GatewayProcess | None = None
    archiver: ChildProcess | None = None  # None: the supervisor is of a release without archives
    deployments_ignored: str | None = None
    change: Change | None = None

    @classmethod
    def _read_parts(cls, sent: Mapping[str, Any]) -> Mapping[str, object]:
        return {
            "job_runners": [JobRunner.read(runner) for runner in sent.get("job_runners", ())],
            "change": Change.read(sent["change"]) if sent.get("change") else None,
        }


# -- a replica --------------------------------------------------------------------------------------------------------
class FaultRule(Struct, kw_only=True):
    """An injected fault.

    Attributes:
        kind, direction, peer: `cut`, `drop`, `hold`, `slow`, `flaky`; `in`, `out`; None means all peers.
        seconds_left: None if it has no time limit.
        persistent: whether it holds through restarts.
        message, from_index: the only kind of message, or the first entry, that is lost; empty and 0 mean everything.
    """

    kind: str
    direction: str
    peer: str | None
    delay_ms: float
    loss: float
    duplicate: float
    seconds_left: float | None
    persistent: bool = False
    message: str = ""
    from_index: int = 0


class SegmentFiles(Struct, kw_only=True):
    """A node's stream segments.

    Attributes:
        damaged, lost: those that are damaged on this node; those of which no node has an intact copy.
        failure: that of the last write.
    """

    count: int = 0
    bytes: int = 0
    unwritten_bytes: int = 0
    fetching: int = 0
    fetching_bytes: int = 0
    damaged: int = 0
    lost: int = 0
    failure: str | None = None
    disk_is_low: bool = False


class LogTail(Struct, kw_only=True):
    """The end of a log. `runs`: (first index, last index, term) of each run of entries with the same term."""

    first: int
    last: int
    durable: int
    runs: list[tuple[int, int, int]]


class StuckFollower(Struct, kw_only=True):
    """A follower that answers its leader, but has stored none of the entries that it lacks for `seconds`."""

    replica_id: int
    seconds: int
    failed_transfers: int


class IgnoredPeer(Struct, kw_only=True):
    """A process whose history differs from this node's at `index`."""

    replica_id: int
    incarnation: int
    index: int


class NodeMetrics(Struct, kw_only=True):
    leader_changes: int
    unserved_ns: int
    syncs: Durations
    keys: int
    sessions: int
    operations: dict[str, int]
    requests: dict[str, Durations]
    refused: dict[str, int]
    events: dict[str, int]


class NodeReply(Reply, kw_only=True):
    """A replica's status.

    Attributes:
        term, leader, leader_name: as this node sees them; `leader` is a replica id.
        first_index, last_index, checkpoint_index: the range of the node's log; the last entry that the newest
            checkpoint covers.
        voters, learners, accept_quorum: from the current configuration; members are given as replica ids.
        configuration_index, change_committed: the entry that holds that configuration; whether it is committed.
        match_index: on a leader: replica id → the last entry on that replica's disk.
        incarnation: how often this replica has been started.
        repair, damage: whether its log is being repaired from its peers, during which it does not vote; the damage
            found at its start.
        older_copy, rolled_back: its process started from [an older copy](../operations.md#older-copies); it went on
            from there without a repair.
        stuck_followers: on a leader: those that cannot catch up.
        received_bytes, loading_checkpoint: how much of an incoming checkpoint has arrived; whether it is loading that
            one.
        checkpoint_lost, receive_failure: its newest checkpoint is damaged and not yet replaced; why it could not store
            the last one that it was sent.
        unpacked_over: its process found a copy that was put over newer files, which are still in force.
        ignored_peers: the processes whose [history differs](../operations.md#histories-that-differ).
        diverged_at: the entry at which its own differed when it stopped, until it has rejoined.
        suspect: true after a power failure with weak durability, or a rollback: the node may lack acknowledged writes.
        engine, durability: [settings](settings.md#settings).
        cluster_version, cluster_version_known: the current version, and the newest that the node's code knows; see
            [Upgrading](../upgrading.md).
        loss_window_ms: the writes that a power failure may lose: 0 means none, None means unbounded.
        disk_wait_ms: how long its log has waited for a write or a sync that is due.
        unsynced_bytes, unsynced_ms: the part of the log that is not yet synced, and the age of its oldest write.
        bytes_written, syncs: for the log, since the node started.
        last_sync_us, max_sync_us: the duration of the latest and of the longest sync.
        frames_applied: client requests applied since the node started.
        store_bytes, quota_bytes, ttl_keys: the store's size as the [quota](../store.md#the-quota) counts it; the
            current quota (0 means none); keys with their own ttl.
        leases, watches: leases and keys with a ttl; watches waiting at this node, if it leads.
        limits, sessions, lease_keys, stream_readers: setting → the limit in force; client sessions; keys of the largest
            lease; readers that wait for a record.
        streams, streams_bytes, streams_bytes_max: the number of [streams](../streams.md), their size, and its limit.
        files: its [stream segments](../operations.md#a-damaged-stream-segment), if it has any.
        checkpointing: whether a checkpoint is being written.
        digests, digesting: index → digest of the state at that index; the index whose digest is being computed.
        counters: messages that could not be sent or were dropped, by reason.
        metrics, log: sent only on request.
    """

    role: str
    term: int
    leader: int | None
    commit_index: int
    last_applied: int
    leader_name: str | None = None
    first_index: int = 0
    last_index: int = 0
    checkpoint_index: int | None = None
    voters: list[int] = []
    learners: list[int] = []
    accept_quorum: int | None = None
    configuration_index: int = 0
    change_committed: bool = True
    match_index: dict[str, int] = {}
    incarnation: int | None = None
    repair: bool = False
    suspect: bool = False
    damage: str | None = None
    older_copy: bool = False
    rolled_back: bool = False
    unpacked_over: bool = False
    ignored_peers: list[IgnoredPeer] = []
    diverged_at: int | None = None
    checkpoint_lost: bool = False
    receive_failure: str | None = None
    received_bytes: int = 0
    loading_checkpoint: bool = False
    checkpointing: bool = False
    stuck_followers: list[StuckFollower] = []
    uptime_ms: int = 0
    engine: str | None = None
    durability: str | None = None
    loss_window_ms: int | None = None
    cluster_version: int = 1
    cluster_version_known: int = 1
    syncs: int = 0
    last_sync_us: int = 0
    max_sync_us: int = 0
    unsynced_bytes: int = 0
    unsynced_ms: int | None = None
    disk_wait_ms: int | None = None
    bytes_written: int = 0
    frames_applied: int = 0
    leases: int = 0
    ttl_keys: int = 0
    lease_keys: int = 0
    sessions: int = 0
    watches: int = 0
    stream_readers: int = 0
    limits: dict[str, int] = {}  # empty if the node runs an older release
    store_bytes: int | None = None
    quota_bytes: int | None = None
    streams: int = 0
    streams_bytes: int | None = None
    streams_bytes_max: int | None = None
    files: SegmentFiles | None = None
    digests: dict[str, str] = {}
    digesting: int | None = None
    counters: dict[str, int] = {}
    faults: list[FaultRule] = []
    metrics: NodeMetrics | None = None
    log: LogTail | None = None


class FileCheck(Reply, kw_only=True):
    """The progress of a node that reads all its stream segments; see `node.files.checks.Check`."""

    files: int
    size_bytes: int
    checked: int
    checked_bytes: int
    damaged: int
    unrepaired: int
    lost: int
    names: list[str]


# -- the router -------------------------------------------------------------------------------------------------------
class RegisteredWorker(Struct, kw_only=True):
    """A worker that the router knows, with its numbers of tasks."""

    name: str
    pid: int
    running: int = 0
    queued: int = 0
    done: int = 0


class Task(Struct, kw_only=True):
    """A queued task. `client_pid` is None if its program has ended. Early routers did not number their tasks."""

    id: int | UnsetType = UNSET
    function: str | None
    client_pid: int | None
    attempt: int


class RunningTask(Task, kw_only=True):
    seconds: float


class ProgramTasks(Struct, kw_only=True):
    """The unfinished tasks of a program. `pid` is None for the programs that have ended."""

    pid: int | None
    waiting: int
    running: int


class FunctionAccount(Struct, kw_only=True):
    """The run time of a function: `seconds` in its finished `runs`, and `running_seconds` in the others so far."""

    function: str | None
    runs: int
    seconds: float
    running_seconds: float = 0.0


class TaskMetrics(Struct, kw_only=True):
    returned: int
    failed: int
    runs: Durations


class BalancingPolicy(Struct, kw_only=True):
    """A user's policy. It is not `active` once the router has stopped asking it."""

    active: bool
    failures: int
    error: str | None


class Timeline(Struct, kw_only=True):
    """The recent task runs; see `tasks.queries.GetTimeline`."""

    now: int
    since: int
    next: int
    bars: list[list[Any]]
    causes: list[tuple[int, str] | None] = []
    failures: list[FailureGroup] = []
    ended: dict[str, tuple[int, int, int]]
    unfinished: dict[str, int]
    chunked: list[str] = []  # a router of 0.12.0 does not tell
    loaned: dict[str, tuple[str, int, int]]


class RouterReply(Reply, kw_only=True):
    """The router's status. The fields from `tasks` on are the answers to the queries of `tasks.queries`."""

    workers: list[RegisteredWorker] = []
    queued: int = 0
    running: int = 0
    done_total: int = 0
    failed_total: int = 0
    clients: int = 0
    tasks_per_s: float = 0.0
    policy: BalancingPolicy | None = None
    tasks: dict[str, RunningTask] = {}
    queue: list[Task] = []
    programs: list[ProgramTasks] = []
    queue_order: str = "arrival"  # earlier routers know no other
    cancelled: Task | None = None
    functions: list[FunctionAccount] = []
    metrics: TaskMetrics | None = None
    timeline: Timeline | None = None

    def worker_shares(self) -> dict[str, float]:
        """Return each worker's part of the tasks that the present workers have finished."""
        total = sum(worker.done for worker in self.workers)
        return {worker.name: round(worker.done / total, 4) for worker in self.workers if total}
