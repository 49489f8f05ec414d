"""The results of `inspect` and `verify`, which `admin.inspect` gathers."""

from msgspec import UNSET, Struct, UnsetType, field

from zcluster.admin.status.plain import Record
from zcluster.admin.status.records import NodeStatus, WorkerStatus
from zcluster.admin.status.replies import FileCheck, SegmentFiles


class LogFiles(Struct):
    """A node's log. The indexes and `clean_stop` are set only if the log was read; a replica reports its indexes."""

    segments: int = 0
    bytes: int = 0
    first_index: int | UnsetType = UNSET
    last_index: int | UnsetType = UNSET
    clean_stop: bool | UnsetType | None = UNSET


class CheckpointFile(Struct):
    """One checkpoint on a node's disk. `sound`: whether its checksums hold, or None if it was not read."""

    index: int
    term: int
    bytes: int
    age_seconds: float
    sound: bool | None


class StoredSegments(Struct):
    """The stream segments on a node's disk. `damaged` is set only if they were read."""

    count: int = 0
    bytes: int = 0
    damaged: int | UnsetType = UNSET


class DataFiles(Struct, kw_only=True):
    """The contents of a node's data directory.

    Attributes:
        checkpoints: newest first.
        files: the stream segments, as the replica reports them or else as they were found on disk.
        set_aside: the names of the damaged files that the node has kept.
        unreadable: a sentence for each part that could not be read.
    """

    log: LogFiles
    checkpoints: list[CheckpointFile] = []
    files: StoredSegments | SegmentFiles = field(default_factory=StoredSegments)
    set_aside: list[str] = []
    unreadable: list[str] = []


class Members(Struct):
    voters: list[str]
    learners: list[str]


class Vote(Struct):
    term: int
    candidate: str | None = field(name="for")


class Follower(Struct):
    name: str
    match_index: int
    voter: bool


class Inspection(Record, kw_only=True):
    """One node in detail. Only a leader has `followers`. `vote` is None if the log cannot be read."""

    INLINED = ("node", "data")

    node: NodeStatus
    incarnation: int | UnsetType = UNSET
    members: Members
    vote: Vote | None
    followers: list[Follower]
    data: DataFiles
    workers: list[WorkerStatus]
    leader_name: str | None
    engine: str
    durability: str
    directory: str


class Verification(Struct, kw_only=True):
    """The result of `Cluster.verify`, which describes the fields."""

    index: int
    equal: bool | None
    digests: dict[str, str]
    odd: list[str]
    missing: list[str]
    files: dict[str, FileCheck]
    intact: bool
