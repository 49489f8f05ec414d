"""`Status` and its parts. As JSON, a `Status` is what `status --json` prints and `Cluster.status` returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import Struct, field

from zcluster.base.problems import ClusterStatus, Fix, Problem
from zcluster.status.archive import ArchiveStatus
from zcluster.status.digests import Comparison
from zcluster.status.network import Network
from zcluster.status.plain import Record
from zcluster.status.replies import Change, Durations, GatewayProcess, JobRunner, NodeReply, RouterReply
from zcluster.status.shared_data import SharedData
from zcluster.system.deployments import Deployment

if TYPE_CHECKING:
    from zcluster.jobs.model.info import QueueInfo
    from zcluster.services.records import LastError
    from zcluster.streams.groups.info import GroupInfo
    from zcluster.streams.records import StreamInfo

FORMAT: Final = 1
HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
NO_QUORUM: Final = "no_quorum"
STOPPED: Final = "stopped"


class Usage(Struct):
    """The resources of a live process; 0 where they were not measured. `cpu_percent` is the mean since its start."""

    uptime_seconds: float = 0.0
    cpu_seconds: float = 0.0
    cpu_percent: float = 0.0
    rss_bytes: int = 0


class Down(Struct, rename=lambda name: f"down_{name}"):
    """How and when a node went down. `code`: "failed", "killed", "stopped" or "down"."""

    reason: str | None = None
    code: str = "down"
    seconds: float | None = None
    text: str | None = None


class NodeStatus(Record, kw_only=True):
    """One node. It has `usage` while its replica's process lives, and `down` otherwise.

    Attributes:
        reply: None if the replica did not answer.
        role: the replica's own role, or "learner", "leaving", "draining", "paused", "silent", "failed" or "down".
        stale: the replica did not answer, so `term` and the indexes are those that an earlier status saw.
        lag: the number of committed entries that it has not applied.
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
    """A running worker. `registered`: the router knows it. `draining`: it is being removed, and finishes its task."""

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
    """The number of voters that a write needs and that the election of a leader needs, and how many may be down."""

    voters: int
    write: int
    write_may_be_down: int
    leader: int
    leader_may_be_down: int


class ActorStatus(Struct, kw_only=True):
    """An actor. `cause` says why it ended or last lost its process. Only a service's replica has a `service`."""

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
    """A method of a service. The counts and histograms are those of `services.records.CallCounts`."""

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
        state: "running"; "idle" (it has no replica, and needs none); "starting"; "failing" or "down", for the reason
            `problem`; or "unknown" (the store does not answer, or its job runner is paused).
        replicas: those that serve.
        load: the unanswered calls.
        latency: the calls' time from the submit. Each percentile is of the recent calls, and is a bucket's upper bound.
        methods: those that have been called, by name.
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
        name: "STREAM/GROUP".
        state: "running" or "starting"; "failing", "blocked" or "down", for the reason `problem`; or "unknown" (its job
            runner is paused).
        lag: the records that its group has not committed; None if the store does not answer or lacks the group.
        errors: the batches that were not committed.
        dead_letter_count: the records that the stream `dead_letters` holds now; None if the consumer has no such
            stream, or the store does not answer.
        warnings: why it gets single records, and the offsets that it has committed before a failure, since its deploy.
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
        behind_seconds: its oldest uncommitted record is at least this old; 0 up to `open_problems.BEHIND_S`.
        blocked: the first record that has used up its attempts, and its error.
        compacted: retention has removed records that it has not read.
        dead_letters: stream -> its records, for the streams of its dead letters that have records but no group.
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

    Attributes:
        quorum: the cluster serves, or will once it has a leader.
        electable: enough voters answer to elect another leader.
        draining: the nodes that are no longer members, and only finish their tasks.
        router: None if the router did not answer.
        job_queues: None if the store did not answer or was not asked.
        shared_data: None unless the cluster runs, and keeps its data on servers.
        outdated: process -> version, for those that a release before `installed_version` started.
        verified: the latest comparison of the replicas' states.
        groups: None if they could not be read, or were not asked for.
        unchecked: the parts that were asked for, and could not be read.
        problems, fix: `problem_details` and `fix_details` as sentences.
        open_problem_details, open_fix_details: all that is wrong, and the fixes. Every view of a status shows these.
            `problem_details` lacks the kinds of `status.open_problems`.
        open_problems, open_fix: the same as sentences.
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
