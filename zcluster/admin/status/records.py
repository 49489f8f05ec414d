"""`Status` and its parts. As JSON, a `Status` is what `status --json` prints and `Cluster.status` returns.

`bin/docs tables` copies the fields of `Status` and its parts, with their `Attributes`, into docs/reference/json.md. So
links there are relative to that page, and a **bold** word names an object that has its own table on it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct, field

from zcluster.admin.status.archive import ArchiveStatus
from zcluster.admin.status.digests import Comparison
from zcluster.admin.status.network import Network
from zcluster.admin.status.plain import Record
from zcluster.admin.status.replies import Change, Durations, GatewayProcess, JobRunner, NodeReply, RouterReply
from zcluster.admin.status.shared_data import SharedData
from zcluster.base.problems import ClusterStatus, Fix, Problem
from zcluster.system.deployments import Deployment

if TYPE_CHECKING:
    from zcluster.jobs.model.info import QueueInfo
    from zcluster.machines.streams.records import StreamInfo
    from zcluster.services.records import LastError
    from zcluster.streams.groups.info import GroupInfo

FORMAT: Final = 1
HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
NO_QUORUM: Final = "no_quorum"
STOPPED: Final = "stopped"


class Usage(Struct):
    """The resources of a live process; 0 where they were not measured.

    Attributes:
        cpu_seconds, cpu_percent, rss_bytes: CPU time; mean CPU use since the start; resident memory.
    """

    uptime_seconds: float = 0.0
    cpu_seconds: float = 0.0
    cpu_percent: float = 0.0
    rss_bytes: int = 0


class Down(Struct, rename=lambda name: f"down_{name}"):
    """How and when a node went down.

    Attributes:
        reason, seconds, text: for a node that is down: the reason, such as `SIGKILL`; for how long; both as text.
        code: `killed`, `stopped`, `failed` or `down`; absent while the node runs.
    """

    reason: str | None = None
    code: str = "down"
    seconds: float | None = None
    text: str | None = None


class NodeStatus(Record, kw_only=True):
    """One node. It has `usage` while its replica's process lives, and `down` otherwise.

    `reply` is None if the replica did not answer.

    Attributes:
        name, replica_id: the id changes when a node is wiped.
        role: `leader`, `follower`, `pre_candidate`, `candidate`, `learner`, `leaving`, `draining`, `paused`, `silent`,
            `down`, `failed`; with Paxos `proposer`, `acceptor`, `trial`.
        state: `up`, `down`.
        responsive, stale: whether the node answers; whether its term and indexes are those that an earlier status saw.
        phase: `fresh`, `joining`, `member`, `leaving`.
        lag: the number of entries by which the node's applied index trails the leader's commit index.
        failure: why the node cannot run, as text.
        failure_code: `DiskFull`, `OutOfMemory`, `DataLost`, `StorageError`, `FormatTooNew`, `QuorumChanged`,
            `WrongCluster`, `Diverged`, `Corrupt` or `Refused`; empty if unknown; None without a failure.
    """

    INLINED = ("reply", "usage", "down")

    reply: NodeReply | None = None
    name: str
    replica_id: int
    repair: bool = False
    role: str
    pid: int | None = None
    state: str
    paused: bool = False
    responsive: bool
    stale: bool = False
    term: int | None = None
    commit_index: int | None = None
    last_applied: int | None = None
    checkpoint_index: int | None = None
    disk_bytes: int = 0
    restarts: int = 0
    failure: str | None = None
    failure_code: str | None = None
    disk_full: bool = False
    usage: Usage | None = None
    down: Down | None = None
    voter: bool
    phase: str
    lag: int | None = None


class ProcessStatus(Record, kw_only=True):
    """A live router or worker."""

    INLINED = ("usage",)

    name: str
    pid: int | None
    state: str = "up"
    paused: bool = False
    restarts: int = 0
    usage: Usage = field(default_factory=Usage)


class WorkerStatus(ProcessStatus, kw_only=True):
    """A running worker.

    Attributes:
        node, registered, draining: for a worker: its node; whether the router knows it; whether `scale` is removing it.
    """

    node: str
    registered: bool = True
    draining: bool = False


class DeadWorker(Struct):
    """A worker that is restarting, and how its previous process ended."""

    name: str
    exit: str | None


class SupervisorStatus(Struct):
    pid: int
    version: str


class Quorums(Struct, kw_only=True):
    """The sizes of a cluster's quorums.

    Attributes:
        voters: the number of voters.
        write, write_may_be_down: the voters that a write needs; how many may be down while writes continue.
        leader, leader_may_be_down: the same for electing a leader.
    """

    voters: int
    write: int
    write_may_be_down: int
    leader: int
    leader_may_be_down: int


class ActorStatus(Struct, kw_only=True):
    """An actor.

    Attributes:
        name: None for an actor that ends with its creator.
        state: `starting`, `running`, `restarting`, `ending`; with `--ended` also `dead`.
        node, worker, pid, rss_bytes: where its process runs, and its memory; None while it has none.
        creator_pid, age_seconds: the process that created it; the time since then.
        restarts, restarts_max: the restarts that it has used; its option `restarts`.
        cause: why it was ended, or why its last process died; otherwise None.
        service: the service whose replica it is; otherwise None.
    """

    id: str
    name: str | None
    class_name: str = field(name="class")
    state: str
    node: str | None
    worker: str | None
    pid: int | None
    creator_pid: int
    restarts: int
    restarts_max: int
    age_seconds: float
    rss_bytes: int | None
    cause: str | None
    service: str | None = None


class JobFunction(Struct, kw_only=True):
    """The jobs of one function over all queues. `counts`: by state."""

    function: str
    counts: dict[str, int]
    mean_run_seconds: float | None
    mean_wait_seconds: float | None
    oldest_due_at: float | None


class StreamStatus(Record, kw_only=True):
    INLINED = ("info",)

    info: StreamInfo
    records: int
    groups: list[GroupInfo]


class RecentCalls(Struct, kw_only=True):
    """A method's calls in the minute up to its latest. A time is None if no call has had one."""

    calls: int
    errors: int
    wait_mean_seconds: float | None
    run_mean_seconds: float | None
    latency_p50_seconds: float | None
    latency_p99_seconds: float | None


class MethodStatus(Struct, kw_only=True):
    """A method of a service. The counts and histograms are those of `services.records.CallCounts`.

    Attributes:
        latency, wait, run: histograms.
        last_error: None if no call has failed.
        recent: the calls in the minute up to the method's last one.
    """

    name: str
    calls: int
    errors: int
    unserved: int
    last_call_ms: int
    last_error: LastError | None
    recent: RecentCalls
    latency: Durations
    wait: Durations
    run: Durations


class ServiceStatus(Struct, kw_only=True):
    """A service. Its figures count from the start of its job runner, and are None while it is down or unknown.

    Attributes:
        state, problem: `running`; `idle` (it has no replica, and needs none); `starting`; `failing` or `down`, for the
            reason `problem`; or `unknown` (the store does not answer, or its job runner is paused).
        replicas, load: the replicas that serve; the unanswered calls.
        latency: a histogram of the calls' time from the submit.
        latency_p50_seconds, latency_p99_seconds: upper bounds of buckets, for the [recent
            calls](../actors-and-services.md#times-and-errors).
        methods: those that have been called, each a **method status**.
    """

    name: str
    module: str
    state: str
    problem: str | None = None
    replicas: int | None = None
    replicas_starting: int | None = None
    replicas_min: int | None = None
    replicas_max: int | None = None
    pids: list[int] = []
    load: int | None = None
    calls: int | None = None
    errors: int | None = None
    restarts: int | None = None
    latency_p50_seconds: float | None = None
    latency_p99_seconds: float | None = None
    latency: Durations | None = None
    methods: list[MethodStatus] = []


class ConsumerStatus(Struct, kw_only=True):
    """A deployed consumer. Its figures count from the start of its job runner.

    Attributes:
        name: `STREAM/GROUP`.
        state, problem: `running` or `starting`; `failing`, `blocked` or `down`, for the reason `problem`; or `unknown`
            (its job runner is paused).
        lag: the records that its group has not committed; None if the store does not answer or lacks the group.
        errors: the batches that were not committed.
        dead_letters, dead_letter_count: the name of that stream, or None; the records that it holds now.
        warnings: texts about [its commits](../streams.md#what-a-deployed-consumer-commits) since the deploy.
    """

    name: str
    stream: str
    group: str
    function: str
    module: str
    state: str
    problem: str | None = None
    members: int
    members_expected: int
    lag: int | None
    errors: int
    restarts: int
    dead_letters: str | None = None
    dead_letter_count: int | None = None
    warnings: list[str] = []


class GroupStatus(Struct, kw_only=True):
    """A consumer group, deployed or not.

    Attributes:
        behind_seconds: its oldest uncommitted record is at least this old; 0 up to a minute.
        blocked: the first record that has used up its attempts, and its error; or None.
        compacted: retention has removed records that it has not read.
        dead_letters: stream → its records, for the streams of its dead letters that have records but no group.
    """

    stream: str
    group: str
    members: int
    lag: int
    behind_seconds: float = 0.0
    blocked: str | None = None
    compacted: bool = False
    dead_letters: dict[str, int] = {}


class Capacity(Struct, frozen=True):
    """Something that a setting limits, and how much of it is used. A `limit` of 0 means that there is none."""

    name: str
    setting: str
    used: int
    limit: int

    @property
    def percent(self) -> int:
        """The share that is used, rounded down; 0 without a limit."""
        if not self.limit:
            return 0
        return 100 * self.used // self.limit


class DueSetting(Struct, frozen=True):
    """A process that gets this value of a setting only when it restarts."""

    process: str
    setting: str
    value: int | str


class Status(Struct, kw_only=True):
    """A cluster at one moment. `judge.judge` sets `state`, `quorum`, `electable`, and the problems and fixes.

    Every view of a status shows the `open_` problems and fixes. `job_queues` and `groups` are also None if they were
    not asked for.

    Attributes:
        ephemeral: true for a private cluster, which ends with its Python program.
        state: `healthy`, `degraded` (serving, but something is wrong), `no_quorum` (not serving), `stopped`.
        open_problems, open_problem_details: all that is wrong: as text, and as [codes](status.md).
        open_fix, open_fix_details: commands that fix the problems: as text, and as codes.
        problems, problem_details, fix, fix_details: the same without the [further
            problems](status.md#further-problems), such as failed jobs.
        unchecked: the parts that could not be read: `jobs`, `services`, `consumer groups`.
        engine, accept_quorum, durability, transport, balance: [settings](settings.md#settings).
        leader: the leader's name, or None if there is none.
        quorum, electable: whether the cluster serves, or will once it has a leader; whether enough voters answer to
            elect another leader.
        voters, draining: names; draining nodes have left the configuration and are finishing their tasks.
        change: the [membership change](status.md#changesteps) in progress, or None.
        nodes: each a **node**.
        workers, routers: each a **process**.
        workers_down: workers that are being restarted; `exit` is how their previous process ended.
        queued, tasks_per_s: queued tasks; tasks finished in the last second.
        router: the router's own report, or None: the fields of `tasks`, without `queue`, `programs` and
            `queue_order`.
        actors: each an **actor**.
        job_queues: each a `zcluster.jobs.info.QueueInfo`; None if the store does not answer. Its `awaited_modules` are
            the deployed modules for whose start jobs wait, each with `module`, `state` (`starting` or `failed`),
            `functions` and `waiting`.
        job_runners: each a **job runner**.
        deployments_ignored: the reason for the problem `job_deployments_ignored`, or None.
        deployments_inactive: those of the problem `job_deployment_inactive`; an empty `python` is the cluster's.
        services: each a **service status**.
        consumers: each a **consumer status**.
        groups: all consumer groups; None if they cannot be read.
        gateway: None without a gateway.
        archive: None without an archive.
        supervisor: None if it does not run.
        shared_data: None unless the cluster runs on [shared data](../several-hosts.md#moving-to-postgresql). Each of
            its fields is None if absent or unknown.
        capacities: a `limit` of 0 means none.
        receipt_seconds: the retention of the gateway's receipts. Their size is the capacity `receipts_bytes`.
        due_restarts: the processes that need a restart to get the value of a setting.
        installed_version, outdated: this zcluster's version; process → version, for those that an older one started.
        verified: the last comparison of the nodes' states.
    """

    format: int = FORMAT
    cluster: str
    cluster_id: str
    state: str = STOPPED
    engine: str
    accept_quorum: int
    quorums: Quorums
    durability: str
    transport: str
    balance: str
    leader: str | None
    term: int
    quorum: bool = False
    voters: list[str]
    draining: list[str] = []
    change: Change | None = None
    nodes: list[NodeStatus]
    network: Network = field(default_factory=Network)
    routers: list[ProcessStatus]
    workers: list[WorkerStatus]
    workers_down: list[DeadWorker] = []
    workers_expected: int
    queued: int
    tasks_per_s: float
    router: RouterReply | None = None
    actors: list[ActorStatus] = []
    job_queues: list[QueueInfo] | None = None
    job_runners: list[JobRunner] = []
    gateway: GatewayProcess | None = None
    archive: ArchiveStatus | None = None
    deployments_ignored: str | None = None
    deployments_inactive: list[Deployment] = []
    services: list[ServiceStatus] = []
    consumers: list[ConsumerStatus] = []
    groups: list[GroupStatus] | None = None
    unchecked: list[str] = []
    supervisor: SupervisorStatus | None = None
    installed_version: str | None = None
    outdated: dict[str, str] = {}
    capacities: list[Capacity] = []
    shared_data: SharedData | None = None
    receipt_seconds: int = 0
    due_restarts: list[DueSetting] = []
    directory: str
    ephemeral: bool = False
    electable: bool = False
    verified: Comparison | None = None
    problems: list[str] = []
    problem_details: list[Problem] = []
    fix: list[str] = []
    fix_details: list[Fix] = []
    open_problems: list[str] = []
    open_problem_details: list[Problem] = []
    open_fix: list[str] = []
    open_fix_details: list[Fix] = []

    @property
    def summary(self) -> ClusterStatus:
        """The state, problems and fixes alone, as an error carries them."""
        return ClusterStatus(self.cluster, self.state, tuple(self.problem_details), tuple(self.fix_details))

    @property
    def shown_problems(self) -> list[Problem]:
        """The open problems that a view lists below its headline, which already says if the cluster is stopped."""
        return [problem for problem in self.open_problem_details if problem.code != "stopped"]

    @property
    def replies(self) -> dict[str, NodeReply]:
        """The replies of the nodes that answered, by name."""
        return {node.name: node.reply for node in self.nodes if node.reply is not None}

    @property
    def stream_count(self) -> int:
        """The number of streams, or 0 if the system that holds them did not answer."""
        if self.shared_data is not None:
            return self.shared_data.stream_count or 0
        return max((reply.streams for reply in self.replies.values()), default=0)

    @property
    def registered_workers(self) -> int:
        """The number of workers that the router knows, without the draining ones."""
        return sum(worker.registered and not worker.draining for worker in self.workers)
