"""Checks of the applied log: state-machine safety, whichever consensus engine is below it.

The first replica that applies an entry reports its content and its answers. Every other replica must report the same,
in the same order, and have the same state at the same index (`AppliedLog`, `WatchedMachine`). Terms, ballots, votes and
disks are checked in `checkers.replicas`.

A model executes the committed log a second time (`FrameModel`, `KeyValueModel`). It shares no code with `machines`: it
executes every frame once, in log order, and compares each answer. It takes only one fact from the replicas: whether a
frame was *refused* (an unknown session, a full window), because they decide when to evict sessions. A refused frame
must have no effect anywhere. The model keeps every version of every key with its index, so that reads can be checked
later.
"""

import copy
import re
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol, cast

from zcluster.base import wire
from zcluster.base.types import Index, ReplicaId
from zcluster.config import Settings
from zcluster.errors import Conflict, InvalidInput, LeaseExpired, LimitReached, NotSupported, TooLarge
from zcluster.machines.api import Machine
from zcluster.machines.service import Service
from zcluster.sim.checkers import stream_model
from zcluster.sim.checkers.stream_model import Refused, StreamsModel
from zcluster.sim.world import Violation

HASH_EVERY: Final = 16
PUT_OFF_EVERY: Final = 8
SETBACKS_SINCE: Final = 8
HELD_MS_MAX: Final = 1_000
"""From this cluster version on, log time follows a clock that is behind it by more than this."""

SINCE: Final = {
    wire.OP_INCREMENT: 2,
    wire.OP_GET_META: 3,
    wire.OP_TRANSACT: 3,
    wire.OP_GRANT: 3,
    wire.OP_REVOKE: 3,
    wire.OP_PUT_LEASE: 3,
    wire.OP_PUT_TTL: 3,
    wire.OP_SCAN: 4,
    wire.OP_COUNT: 4,
    wire.OP_DELETE_PREFIX: 4,
    wire.OP_TTL: 4,
    wire.OP_RENEW: 4,
    wire.OP_INCREMENT_TTL: 4,
    wire.OP_LIMITS: 6,
    wire.OP_JUMP: 9,
    **dict.fromkeys(stream_model.OPS, stream_model.VERSION),
}
"""The cluster version that introduces each later operation. Written out here, so that the model checks the table."""
LEADER_OPS: Final = (
    wire.OP_EXPIRE,
    wire.OP_TICK,
    wire.OP_IDLE,
    wire.OP_RESUME,
    wire.OP_QUOTA,
    wire.OP_LIMITS,
    wire.OP_JUMP,
    stream_model.EXPIRE,
    stream_model.LIMITS,
)

Seen = bytes | list[Any] | None
"""The result of a read: a value, or [revision, value] for wire.OP_GET_META."""


class Applied(NamedTuple):
    """An entry as its first replica applied it.

    Attributes:
        previous: the index of the previous entry with frames.
        version: the cluster version in force.
    """

    previous: Index
    log_time_ms: int
    frames: list[bytes]
    results: list[bytes]
    version: int

    def execute(self, model: FrameModel, index: Index) -> None:
        """Apply this entry to the model at `index`.

        Raises:
            Violation: The model's results differ from the replica's.
        """
        model.understand(self.version, index)
        model.set_time(self.log_time_ms)
        model.apply(index, self.frames, self.results)


class Hashed(Protocol):
    def state_hash(self) -> str: ...


class AppliedLog:
    """The entries that any replica has applied.

    Args:
        new_model: creates the model that executes the log, in the log's initial state.

    Attributes:
        begin: the index after which the log begins.
        entries: the applied entries, by index.
        highest: the index of the last one.
        model: the model after executing all of them.
        on_first: functions that are called when an entry is applied for the first time on any replica.
    """

    def __init__(self, new_model: Callable[[], FrameModel]) -> None:
        self.on_first: list[Callable[[Index], None]] = []
        self.begin: Index = 0
        self.highest: Index = 0
        self.entries: dict[Index, Applied] = {}
        self.model = new_model()
        self._new_model = new_model
        self._hashes: dict[Index, str] = {}
        self._log_time_ms: dict[ReplicaId, int] = {}
        self._former: dict[Index, Applied] = {}  # applied before a power cut that may have lost them

    def begin_at(self, index: Index) -> None:
        self.begin = self.highest = index

    def restarted(self, replica: ReplicaId, log_time_ms: int) -> None:
        """Note that a replica applies the log again, from a checkpoint with this log time."""
        self._log_time_ms[replica] = log_time_ms

    def applied(
        self,
        replica: ReplicaId,
        index: Index,
        time_ms: int,
        frames: list[bytes],
        results: list[bytes],
        state: Hashed,
        previous: Index | None,
        version: int = wire.VERSION,
    ) -> None:
        """Check an entry that one replica has applied. `WatchedMachine` calls this for each entry.

        Args:
            state: The replica's state after the entry.
            previous: The index of the entry that it applied before, or None if it has just loaded a checkpoint.
            version: The cluster version.

        Raises:
            Violation: The entry is out of order, differs from another replica's, or sets the log's time back.
        """
        fall_ms = self._log_time_ms.get(replica, 0) - time_ms
        if fall_ms > 0 and (version < SETBACKS_SINCE or fall_ms <= HELD_MS_MAX):
            raise Violation("log time", f"{replica} at {index}: {time_ms} after {self._log_time_ms[replica]}")
        self._log_time_ms[replica] = time_ms
        known = self.entries.get(index)
        if known is None:
            if index <= self.highest:
                raise Violation("state-machine safety", f"{replica} applies {index}, which held no frames elsewhere")
            known = Applied(self.highest, time_ms, frames, results, version)
            self._replay(index, known)
            for notify in self.on_first:
                notify(index)
        elif known.results != results or known.frames != frames or known.log_time_ms != time_ms:
            what = "answers" if known.frames == frames else "frames"
            raise Violation("state-machine safety", f"{replica} has other {what} at {index} than those before it")
        elif known.version != version:
            raise Violation("cluster version", f"{replica} applies {index} by {version}, others by {known.version}")
        if previous is not None and previous != known.previous:
            raise Violation("state-machine safety", f"{replica} applies {index} right after {previous}")
        if index % HASH_EVERY == 0:
            self.same_state(replica, index, state)

    def upgraded(self, version: int) -> None:
        """Note that a replica has reached the start of a cluster version.

        The first replica to do so has applied every earlier entry, and no replica has applied a later one.
        """
        self.model.understand(version, self.highest + 1)

    def same_state(self, replica: ReplicaId, index: Index, state: Hashed) -> None:
        """Check that all replicas have the same state at this index."""
        mine = state.state_hash()
        if self._hashes.setdefault(index, mine) != mine:
            raise Violation("state-machine safety", f"{replica} is in another state at {index}")

    def model_at(self, index: Index) -> FrameModel:
        """Return a separate model that has executed the log up to `index`."""
        model = self._new_model()
        for at in sorted(self.entries):
            if at <= index:
                self.entries[at].execute(model, at)
        return model

    # -- weak durability ----------------------------------------------------------------------------------------------

    def power_cut(self, stable: Index, gone: Iterable[Index]) -> None:
        """Note that the entries after `stable` may be lost. `gone`: those that were committed until now."""
        for index in gone:
            self._former.pop(index, None)  # belongs to an earlier era, unless it is reinstated below
        former, self.entries = self.entries, {}
        self._hashes = {index: known for index, known in self._hashes.items() if index <= stable}
        self.model = self._new_model()
        self.highest = self.begin
        for index in sorted(former):
            if index <= stable:
                self._replay(index, former[index])
        self._former.update(former)

    def reinstate(self, index: Index) -> None:
        """Note that this entry has survived a power cut."""
        applied = self._former.get(index)
        if applied is not None and index > self.highest:
            self._replay(index, applied)

    def _replay(self, index: Index, applied: Applied) -> None:
        """Record an entry as the newest applied one, and execute it on the model, which checks its answers."""
        self.entries[index] = applied
        self.highest = index
        applied.execute(self.model, index)


class WatchedMachine:
    """A `machines.api.Machine` that reports each of its steps."""

    def __init__(self, inner: Machine, replica: ReplicaId, log: AppliedLog, last: Index | None) -> None:
        """`last`: 0 for a machine that starts from nothing, None for one that is restored."""
        self.inner = inner
        self.last = last
        self._replica = replica
        self._log = log
        self._queries = 0
        self.capture = inner.capture
        self.maintain = inner.maintain
        self.take_mark = inner.take_mark
        self.state_hash = inner.state_hash
        self.figures = inner.figures
        self._version = inner.version  # as the log says, or the checkpoint

    @property
    def version(self) -> int:
        return self.inner.version

    @property
    def is_merging(self) -> bool:
        return self.inner.is_merging

    @property
    def services(self) -> Mapping[str, Service]:
        return self.inner.services

    def upgrade(self, version: int) -> None:
        self.inner.upgrade(version)
        self._know(max(self._version, version))

    def restore(self, chunks: Iterator[bytes]) -> None:
        self.inner.restore(chunks)
        self._know(self.inner.version)

    def _know(self, version: int) -> None:
        """Adopt a cluster version, and report it to the log."""
        self._version = version
        self._log.upgraded(version)

    def query(self, ops: list[Any]) -> bytes | None:
        """Defer a read now and then, as a large state defers long listings."""
        self._queries += 1
        return self.inner.query(ops) if self._queries % PUT_OFF_EVERY else None

    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        results = self.inner.apply(index, log_time_ms, frames)
        self._log.applied(self._replica, index, log_time_ms, frames, results, self.inner, self.last, self._version)
        self.last = index
        return results


# -- the models -------------------------------------------------------------------------------------------------------


_MAP: Final = range(0x80, 0x90)  # first byte of a small MessagePack map: a refusal


class FrameModel(ABC):
    """The model of exactly-once writes: each frame takes effect whole, at its first place in the log, with one answer.

    Subclasses define the operations in `run`.
    """

    def __init__(self) -> None:
        self.version = 1
        self.log_time_ms = 0
        self._answered: dict[tuple[int, int], bytes] = {}
        self._sessions: dict[int, int] = {}  # id -> nonce it was given to
        self._ended: set[int] = set()  # sessions of other clusters

    @property
    def sessions(self) -> set[int]:
        """Return the sessions that this log has registered, and those that it must refuse."""
        return self._ended | self._sessions.keys()

    def begin_anew(self, sessions: set[int]) -> None:
        """Start another cluster from this state. It must refuse all of `sessions`."""
        self._ended = set(sessions)
        self._sessions = {}

    def set_time(self, log_time_ms: int) -> None:
        """Take the log time of the next entry."""
        self.log_time_ms = log_time_ms

    def understand(self, version: int, index: Index) -> None:
        """Set the cluster version that is in force from the entry `index` on."""
        self.version = max(self.version, version)

    def apply(self, index: Index, frames: list[bytes], results: list[bytes]) -> None:
        """Execute a committed entry, and compare the answers of its first replica.

        Raises:
            Violation: An answer differs from the model's, or a frame ran twice or belongs to another cluster.
        """
        for data, result in zip(frames, results, strict=True):
            frame = wire.decode_frame(data)
            if result[0] in _MAP:
                continue
            if frame.id == 0 and frame.ops[0][0] in LEADER_OPS:  # needs no session, and may be repeated
                self.run(index, frame.ops, wire.decode(result))
                continue
            if frame.id == 0:
                self._register(frame.session, wire.decode(result)[0])
                continue
            key = (frame.session, frame.id)
            if frame.session in self._ended:
                raise Violation("another life", f"frame {key}, of another cluster, is served at {index}")
            before = self._answered.get(key)
            if before is not None:
                if before != result:
                    raise Violation("exactly-once", f"frame {key} was executed again at {index}")
                continue
            self._answered[key] = result
            self.run(index, frame.ops, wire.decode(result))

    def _register(self, nonce: int, session: int) -> None:
        if session in self._ended:
            raise Violation("another life", f"session {session} of another cluster is given again")
        if self._sessions.setdefault(session, nonce) != nonce:
            raise Violation("exactly-once", f"session {session} was given to two clients")

    @abstractmethod
    def run(self, index: Index, ops: list[Any], answers: list[Any]) -> None:
        """Execute a frame.

        Raises:
            Violation: Raised where an answer is wrong.
        """


class Execution(NamedTuple):
    """An operation's place in the log: the index, its position in its frame, the frame and the frame's answers."""

    at: Index
    place: int
    ops: list[Any]
    results: list[Any]


READS: Final = (wire.OP_GET, wire.OP_GET_META, wire.OP_LIST, wire.OP_SCAN, wire.OP_COUNT, wire.OP_TTL, wire.OP_INDEX)
DEFAULTS: Final = Settings()
KEY_OVERHEAD_BYTES: Final = 160
"""Each key counts this much toward the quota, besides its characters and its value."""


def written(op: Sequence[Any]) -> bytes | None:
    """Return the operation's identity in a run: the value that it writes, a whole transaction, or None."""
    code = op[0]
    if code in (
        wire.OP_PUT,
        wire.OP_APPEND,
        wire.OP_PUT_LEASE,
        wire.OP_PUT_TTL,
        stream_model.APPEND,
        stream_model.APPEND_ALL,
    ):
        return cast(bytes, op[2])
    if code == wire.OP_TRANSACT:
        return cast(bytes, op[1])
    return cast("bytes | None", op[3]) if code == wire.OP_CAS else None


class Ttl(NamedTuple):
    """The ttl of a lease or a key.

    Attributes:
        serial: distinguishes one start of a key's ttl from the next.
        begun: the index of the entry that started it.
    """

    ms: int
    serial: int
    begun: Index


class Moment(NamedTuple):
    """The store from the entry `since` on: its revision, and the ttl in ms of each key that expires."""

    since: Index
    revision: int
    ttls_ms: dict[str, int]


class KeyValueModel(FrameModel):
    """The model of the key-value store.

    Args:
        value_bytes_max: larger values are refused.
        settings: has the other limits.

    Attributes:
        executed: an operation's identity (see `written`) -> where it was executed.
        unnamed: (index, result) of each write without an identity.
        elsewhere: the operations that were executed only in other lives of the cluster.
        ttls: the ttls of leases, by number, and of keys.
        tied: key -> its lease, or OWN.
        expired: index -> the leases and keys that expired there.
        changes: (key, new value) of each change after `first_revision`.
        revisions: the revision of each of them.
        gaps: the revisions that jumps have passed over.
        since: cluster version -> the index where it began.
        oldest: the lowest revision that is reported; values from before version 3 have none of their own.
    """

    OWN: Final = 0

    def __init__(self, value_bytes_max: int = 1 << 20, settings: Settings = DEFAULTS) -> None:
        super().__init__()
        self.values: dict[str, bytes] = {}
        self.made: dict[str, int] = {}  # key -> the revision of its value
        self.executed: dict[bytes, Execution] = {}
        self.unnamed: dict[tuple[Any, ...], list[tuple[Index, Any]]] = {}
        self.elsewhere: set[bytes] = set()
        self.ttls: dict[int | str, Ttl] = {}
        self.tied: dict[str, int] = {}
        self.expired: dict[Index, list[tuple[int | str, Ttl]]] = {}
        self.first_revision = self.revision = 0
        self.changes: list[tuple[str, bytes | None]] = []
        self.revisions: list[int] = []
        self.gaps: list[range] = []
        self.since: dict[int, Index] = {}
        self.oldest = 0
        self.replaced: dict[int, bytes | None] = {}  # revision -> the value before that change
        self.previous_after = 0  # the revision after which watches can have previous values
        self.quota_bytes = 0
        self.streams = StreamsModel()
        self._ttl_starts = 0  # the last serial given
        self._in_transaction = False
        self._moments = [Moment(0, 0, {})]
        self._value_bytes_max = value_bytes_max
        self._settings = settings
        self._ttl_keys_max = 0
        self._versions = 0  # so many of `changes` are in these
        self._version_index: dict[str, list[Index]] = {}
        self._version_value: dict[str, list[bytes | None]] = {}
        self._version_made: dict[str, list[int]] = {}

    @property
    def size_bytes(self) -> int:
        return sum(len(key) + len(value) + KEY_OVERHEAD_BYTES for key, value in self.values.items())

    @property
    def _can_renew(self) -> bool:
        return self.version >= SINCE[wire.OP_RENEW]

    def copy(self) -> KeyValueModel:
        """Return an independent copy."""
        twin = copy.copy(self)
        containers = (dict, set, list)
        twin.__dict__ |= {name: v.copy() for name, v in self.__dict__.items() if isinstance(v, containers)}
        for name in ("unnamed", "_version_index", "_version_value", "_version_made"):
            twin.__dict__[name] = {key: found.copy() for key, found in self.__dict__[name].items()}
        twin.streams = self.streams.copy()
        return twin

    def begin_anew(self, sessions: set[int]) -> None:
        super().begin_anew(sessions)
        self.first_revision, self._versions = self.revision, 0
        self.changes, self.revisions, self.gaps = [], [], []
        self.since = dict.fromkeys(self.since, 0)

    def begin_at(self, revision: int) -> None:
        """Set the first revision of the new cluster, after `begin_anew`."""
        self.first_revision = self.revision = revision
        if self.version >= SINCE[wire.OP_JUMP]:
            self.streams.jump(revision)
        self._moments[-1] = self._moments[-1]._replace(revision=revision)

    def understand(self, version: int, index: Index) -> None:
        for begun in range(self.version + 1, version + 1):
            self.since[begun] = index
            if begun == SINCE[wire.OP_GET_META]:
                self.oldest = self.revision
            if begun == SINCE[wire.OP_RENEW]:
                self._ttl_starts = self.previous_after = self.revision
            if begun == SINCE[wire.OP_JUMP]:
                self.streams.jump(0)
        super().understand(version, index)

    # -- operations ---------------------------------------------------------------------------------------------------

    def set_time(self, log_time_ms: int) -> None:
        super().set_time(log_time_ms)
        self.streams.set_time(log_time_ms)

    def run(self, index: Index, ops: list[Any], answers: list[Any]) -> None:
        expected: list[Any] = []
        for place, (op, answer) in enumerate(zip(ops, answers, strict=True)):
            expected.append(self._run(index, op, answer))
            token = written(op)
            if token is not None:
                known = self.executed.setdefault(token, Execution(index, place, ops, answers))
                if (known.at, known.place) != (index, place):
                    raise Violation("exactly-once", f"{token!r} was written at {known.at} and at {index}")
                if token in self.elsewhere:
                    raise Violation("another life", f"{token!r}, executed in another life, is executed at {index}")
            elif op[0] not in READS:
                self.unnamed.setdefault(tuple(op), []).append((index, answer))
        if answers != expected:
            raise Violation("results", f"index {index}, {ops}: answered {answers}, right is {expected}")
        self._note_versions(index)
        self._note_moment(index)

    def _run(self, index: Index, op: list[Any], answer: Any) -> Any:
        """Return the operation's result. The text of an error is not modelled."""
        if op[0] not in _EXECUTE and op[0] not in stream_model.OPS:
            return answer  # others are not modelled
        before = self.streams.state
        try:
            return self._execute(index, op, answer)
        except Refused as refused:
            return [refused.code, answer[1] if type(answer) is list and len(answer) == 2 else "..."]
        finally:
            if self.streams.state is not before or op[0] == stream_model.EXPIRE:
                self.streams.settle(index)

    def _execute(self, index: Index, op: list[Any], answer: Any = None) -> Any:
        if SINCE.get(op[0], 1) > self.version:
            raise Refused(wire.E_BAD_REQUEST)
        if op[0] in stream_model.OPS:
            return self.streams.execute(op, answer)
        return _EXECUTE[op[0]](self, index, op)

    def _put(self, index: Index, op: list[Any]) -> int:
        self._check_size(op[2])
        return self._change(op[1], op[2])

    def _get(self, index: Index, op: list[Any]) -> bytes | None:
        return self.values.get(op[1])

    def _get_meta(self, index: Index, op: list[Any]) -> list[Any]:
        return self.read_meta(op[1])

    def read_meta(self, key: str) -> list[Any]:
        """Return a key's [revision, value], or [0, None] if the key does not exist."""
        return [max(self.made[key], self.oldest), self.values[key]] if key in self.values else [0, None]

    def _append(self, index: Index, op: list[Any]) -> bytes:
        new: bytes = self.values.get(op[1], b"") + op[2]
        self._check_size(new)
        self._change(op[1], new, stays_tied=True)
        return new

    def _delete(self, index: Index, op: list[Any]) -> bool:
        existed = op[1] in self.values
        if existed:
            self._change(op[1], None)
        return existed

    def _swap(self, index: Index, op: list[Any]) -> bool:
        _, key, expected, new = op
        self._check_size(new or b"")
        swapped: bool = self.values.get(key) == expected
        if swapped and not (expected is None and new is None):
            self._change(key, new)
        return swapped

    def _count(self, index: Index, op: list[Any]) -> int:
        """Execute an increment, and return the new number."""
        old = self.values.get(op[1], b"0")
        if re.fullmatch(rb"-?[0-9]{1,19}", old) is None:
            raise Refused(wire.E_NOT_A_NUMBER)
        new = int(old) + int(op[2])
        self._check_size(b"%d" % new)
        self._change(op[1], b"%d" % new, stays_tied=True)
        return new

    def _count_keys(self, index: Index, op: list[Any]) -> int:
        return sum(key.startswith(op[1]) for key in self.values)

    def _delete_prefix(self, index: Index, op: list[Any]) -> int:
        keys = sorted(key for key in self.values if key.startswith(op[1]))
        for key in keys:
            self._change(key, None)
        return len(keys)

    def _set_quota(self, index: Index, op: list[Any]) -> None:
        self.quota_bytes = op[1]

    def _set_limits(self, index: Index, op: list[Any]) -> None:
        self._value_bytes_max = op[2]
        self._settings = Settings(transaction_ops_max=op[4], leases_max=op[5], lease_keys_max=op[6])
        self._ttl_keys_max = op[7]

    def _jump(self, index: Index, op: list[Any]) -> Index:
        revision = max(op[2], self.revision + 1)
        self.gaps.append(range(self.revision + 1, revision))
        self.revision = revision
        self.streams.jump(revision)
        return index

    def is_lost(self, revision: int) -> bool:
        return any(revision in gap for gap in self.gaps)

    def _check_quota(self, before_bytes: int, after_bytes: int) -> None:
        if self.quota_bytes and after_bytes > max(before_bytes, self.quota_bytes):
            raise Refused(wire.E_LIMIT)

    def _check_size(self, value: bytes) -> None:
        if len(value) > self._value_bytes_max:
            raise Refused(wire.E_TOO_LARGE)

    def _change(self, key: str, value: bytes | None, *, stays_tied: bool = False) -> int:
        """Set a key, or delete it if `value` is None, and return the new revision. Growth beyond the quota is refused.

        The key loses its lease or ttl, unless `stays_tied`.
        """
        if self.quota_bytes and value is not None and not self._in_transaction:
            replaced_bytes = len(self.values[key]) if key in self.values else -len(key) - KEY_OVERHEAD_BYTES
            self._check_quota(self.size_bytes, self.size_bytes + len(value) - replaced_bytes)
        self.revision += 1
        self.changes.append((key, value))
        self.revisions.append(self.revision)
        self.replaced[self.revision] = self.values.get(key)
        if value is None:
            del self.values[key], self.made[key]
        else:
            self.values[key], self.made[key] = value, self.revision
        if not stays_tied and self.tied.pop(key, None) == self.OWN:
            del self.ttls[key]
        return self.revision

    # -- what ends by itself ------------------------------------------------------------------------------------------

    def _grant(self, index: Index, op: list[Any]) -> int:
        _, lease, ttl_ms = op
        if lease not in self.ttls:
            self._check_room(int)
            self.ttls[lease] = Ttl(ttl_ms, 0, index)
        return self.ttls[lease].ms

    def _check_room(self, kind: type) -> None:
        """Refuse a new lease (`kind` is int) or key with a ttl (`kind` is str) if the limit is reached.

        The two kinds share the limit until cluster version 4, and its setting until version 6.
        """
        most = self._settings.leases_max
        if kind is str and self.version >= SINCE[wire.OP_LIMITS]:
            most = self._ttl_keys_max
        if most and sum(type(lease) is kind or not self._can_renew for lease in self.ttls) >= most:
            raise Refused(wire.E_LIMIT)

    def _put_ttl(self, index: Index, op: list[Any]) -> int:
        _, key, value, ttl_ms = op
        self._check_size(value)
        if key not in self.ttls:
            self._check_room(str)
        revision = self._change(key, value)
        self._start_ttl(index, key, ttl_ms)
        return revision

    def _start_ttl(self, index: Index, key: str, ttl_ms: int) -> None:
        self._ttl_starts = self._ttl_starts + 1 if self._can_renew else self.revision
        self.tied[key], self.ttls[key] = self.OWN, Ttl(ttl_ms, self._ttl_starts, index)

    def _count_with_ttl(self, index: Index, op: list[Any]) -> int:
        """Execute an increment that also starts a ttl, unless the key has a ttl or a lease already."""
        _, key, _, ttl_ms = op
        if key in self.tied:
            return self._count(index, op)
        self._check_room(str)
        number = self._count(index, op)
        self._start_ttl(index, key, ttl_ms)
        return number

    def _renew(self, index: Index, op: list[Any]) -> bool:
        _, key, ttl_ms = op
        if key not in self.values:
            return False
        if key not in self.ttls:
            if key in self.tied or ttl_ms is None:
                raise Refused(wire.E_BAD_ARGUMENTS)
            self._check_room(str)
        self._start_ttl(index, key, ttl_ms or self.ttls[key].ms)
        return True

    def _put_lease(self, index: Index, op: list[Any]) -> int:
        _, key, value, lease = op
        self._check_size(value)
        if lease not in self.ttls:
            raise Refused(wire.E_NO_LEASE)
        keys = [tied for tied, owner in self.tied.items() if owner == lease]
        if key not in keys and len(keys) >= self._settings.lease_keys_max:
            raise Refused(wire.E_LIMIT)
        revision = self._change(key, value)
        self.tied[key] = lease
        return revision

    def _revoke(self, index: Index, op: list[Any]) -> bool:
        return self._end(op[1], 0)

    def _expire(self, index: Index, op: list[Any]) -> bool:
        ttl = self.ttls.get(op[1])
        if not self._end(op[1], op[2]):
            return False
        assert ttl is not None
        self.expired.setdefault(index, []).append((op[1], ttl))
        return True

    def _end(self, lease: int | str, serial: int) -> bool:
        """End a lease or an expiring key, unless it is gone or was put again, which gives it another `serial`."""
        if lease not in self.ttls or self.ttls[lease].serial != serial:
            return False
        if isinstance(lease, str):
            self._change(lease, None)
            return True
        del self.ttls[lease]
        for key in [key for key, owner in self.tied.items() if owner == lease]:
            self._change(key, None)
        return True

    def _transact(self, index: Index, op: list[Any]) -> list[Any]:
        """Execute a transaction atomically."""
        comparisons, *branches = wire.decode(op[1])
        ttl_starts, size_bytes, streams = self._ttl_starts, self.size_bytes, self.streams.state
        if len(comparisons) + sum(map(len, branches)) > self._settings.transaction_ops_max:
            raise Refused(wire.E_LIMIT)
        holds = all(
            (self.read_meta(key)[0] if type(wanted) is int else self.values.get(key)) == wanted
            for key, wanted in comparisons
        )
        state = ("values", "made", "tied", "ttls")
        before, length = [self.__dict__[name].copy() for name in state], len(self.changes)
        self._in_transaction = True
        try:
            results = [self._execute(index, step) for step in branches[0 if holds else 1]]
            self._check_quota(size_bytes, self.size_bytes)
            return [holds, results]
        except Refused:
            self._ttl_starts, self.streams.state = ttl_starts, streams
            self.__dict__.update(zip(state, before, strict=True))
            for key, _ in reversed(self.changes[length:]):  # tied anew: the keys of a lease end in this order
                if key in self.tied:
                    self.tied[key] = self.tied.pop(key)
            self.revision -= len(self.changes) - length
            del self.changes[length:], self.revisions[length:]
            raise
        finally:
            self._in_transaction = False

    # -- versions -----------------------------------------------------------------------------------------------------

    def _note_versions(self, index: Index) -> None:
        """Remember what was changed since the last call, each key with its last value."""
        for revision, (key, value) in zip(
            self.revisions[self._versions :], self.changes[self._versions :], strict=True
        ):
            indices = self._version_index.setdefault(key, [0])
            values = self._version_value.setdefault(key, [None])
            made = self._version_made.setdefault(key, [0])
            if indices[-1] == index:
                values[-1], made[-1] = value, revision
            else:
                indices.append(index)
                values.append(value)
                made.append(revision)
        self._versions = len(self.changes)

    def _note_moment(self, index: Index) -> None:
        """Remember the revision and the ttls after the entry at `index`, for checking reads later."""
        ttls_ms = {key: self.ttls[lease or key].ms for key, lease in self.tied.items()}
        if self._moments[-1].since == index:
            self._moments.pop()  # reads see whole entries only
        self._moments.append(Moment(index, self.revision, ttls_ms))

    def _moments_between(self, low: Index, high: Index) -> list[Moment]:
        """Return the moments that were in force at any index from `low` to `high`."""
        first, end = (bisect_right(self._moments, index, key=attrgetter("since")) for index in (low, high))
        return self._moments[first - 1 : end]

    def changed_between(self, prefix: str, after: int, up_to: int) -> list[tuple[str, bytes | None, int]]:
        """Return (key, new value, revision) for each change under `prefix` with a revision in (after, up_to]."""
        part = slice(bisect_right(self.revisions, after), bisect_right(self.revisions, up_to))
        found = zip(self.revisions[part], self.changes[part], strict=True)
        return [(key, value, revision) for revision, (key, value) in found if key.startswith(prefix)]

    # -- what may have been seen --------------------------------------------------------------------------------------

    def seen_since(self, key: str, seen: Seen, low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] after which a read of `key` gives `seen`, or None."""
        indices = self._version_index.get(key)
        if indices is None:
            return low if seen in (None, [0, None]) else None
        for position in range(bisect_right(indices, low) - 1, len(indices)):
            if indices[position] > high:
                break
            if (
                self._shows(key, position) == seen
                if isinstance(seen, list)
                else self._version_value[key][position] == seen
            ):
                return max(indices[position], low)
        return None

    def _shows(self, key: str, position: int) -> list[Any]:
        """Return the result of OP_GET_META."""
        value = self._version_value[key][position]
        return [0 if value is None else max(self._version_made[key][position], self.oldest), value]

    def together_since(self, pairs: Sequence[tuple[str, Seen]], low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] after which all these keys have these values, or None."""
        at, agreed, position = low, 0, 0
        while agreed < len(pairs):
            found = self.seen_since(*pairs[position], at, high)
            if found is None:
                return None
            agreed = agreed + 1 if found == at else 1
            at, position = found, (position + 1) % len(pairs)
        return at

    def page_since(self, op: Any, page: list[Any], low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] after which the wire.OP_LIST `op` gives `page`, or None."""
        _, prefix, after, count = op
        keys, values, more = page[0][::2], page[0][1::2], page[1]
        inside = [key for key in self._version_index if key.startswith(prefix) and (after is None or key > after)]
        if sorted(set(keys)) != keys or not set(keys) <= set(inside):
            return None
        if len(keys) > count or (more and len(keys) < count):
            return None
        beyond = [key for key in inside if more and key > keys[-1]]
        absent = [key for key in inside if key not in keys and key not in beyond]
        wanted = [*zip(keys, values, strict=True), *((key, None) for key in absent)]
        at = self.together_since(wanted, low, high)
        while at is not None and more:
            exists = [there for key in beyond if (there := self._exists_since(key, at, high)) is not None]
            if not exists or min(exists) == at:
                return at if exists else None
            at = self.together_since(wanted, min(exists), high)
        return at

    def revision_since(self, revision: int, low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] after which the store has this revision, or None."""
        moments = self._moments_between(low, high)
        place = bisect_left(moments, revision, key=attrgetter("revision"))
        if place == len(moments) or moments[place].revision != revision:
            return None
        return max(moments[place].since, low)

    def scan_since(self, op: Any, page: list[Any], low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] that has the revision of a page of wire.OP_SCAN.

        Return None if there is none, or if the page does not hold exactly the keys of its range at that revision.
        """
        _, prefix, after, _, _, asked_revision, with_values = op
        content, cursor, revision = page[:3]
        index = self.revision_since(revision, low, high)
        if index is None or asked_revision not in (None, revision):
            return None
        pairs: list[str | bytes] = []
        for key in sorted(self._version_index):
            value = self._version_value[key][bisect_right(self._version_index[key], index) - 1]
            if value is not None and key.startswith(prefix) and (after or "") < key <= (cursor or key):
                pairs += key, value
        return index if content == (pairs if with_values else len(pairs) // 2) else None

    def ttl_since(self, key: str, left_ms: int | None, low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] at which the key can have had `left_ms` to live, or None."""
        for moment in self._moments_between(low, high):
            ttl_ms = moment.ttls_ms.get(key)
            if ttl_ms == left_ms or (ttl_ms is not None and left_ms is not None and 0 <= left_ms <= ttl_ms):
                return max(moment.since, low)
        return None

    def _exists_since(self, key: str, low: Index, high: Index) -> Index | None:
        """Return the first index in [low, high] after which the key exists, or None."""
        indices, values = self._version_index[key], self._version_value[key]
        for position in range(bisect_right(indices, low) - 1, len(indices)):
            if indices[position] > high:
                break
            if values[position] is not None:
                return max(indices[position], low)
        return None

    def answered_between(self, op: Sequence[Any], result: Any, low: Index, high: Index) -> Index | None:
        """Return the first index in (low, high] at which this operation, which has no identity, had the client's
        result.
        """
        for index, found in self.unnamed.get(tuple(op), ()):
            if low < index <= high and is_told_as(found, result):
                return index
        return None


_EXECUTE: Final[dict[int, Callable[[KeyValueModel, Index, list[Any]], Any]]] = {
    wire.OP_PUT: KeyValueModel._put,
    wire.OP_GET: KeyValueModel._get,
    wire.OP_DELETE: KeyValueModel._delete,
    wire.OP_CAS: KeyValueModel._swap,
    wire.OP_APPEND: KeyValueModel._append,
    wire.OP_INCREMENT: KeyValueModel._count,
    wire.OP_GET_META: KeyValueModel._get_meta,
    wire.OP_TRANSACT: KeyValueModel._transact,
    wire.OP_GRANT: KeyValueModel._grant,
    wire.OP_REVOKE: KeyValueModel._revoke,
    wire.OP_PUT_LEASE: KeyValueModel._put_lease,
    wire.OP_PUT_TTL: KeyValueModel._put_ttl,
    wire.OP_EXPIRE: KeyValueModel._expire,
    wire.OP_COUNT: KeyValueModel._count_keys,
    wire.OP_DELETE_PREFIX: KeyValueModel._delete_prefix,
    wire.OP_RENEW: KeyValueModel._renew,
    wire.OP_INCREMENT_TTL: KeyValueModel._count_with_ttl,
    wire.OP_QUOTA: KeyValueModel._set_quota,
    wire.OP_LIMITS: KeyValueModel._set_limits,
    wire.OP_JUMP: KeyValueModel._jump,
}
REFUSALS: Final[dict[int, type[Exception]]] = {
    wire.E_TOO_LARGE: TooLarge,
    wire.E_BAD_REQUEST: NotSupported,
    wire.E_NOT_A_NUMBER: InvalidInput,
    wire.E_BAD_ARGUMENTS: InvalidInput,
    wire.E_NO_LEASE: LeaseExpired,
    wire.E_LIMIT: LimitReached,
    wire.E_CONFLICT: Conflict,
}
"""The exceptions that clients raise for errors of single operations, which the log holds like other results."""


def is_told_as(result: Any, value: Any) -> bool:
    """Return whether the client's `value` matches the log's `result`, in which an error is [code, text]."""
    if isinstance(value, Exception):
        return type(result) is list and REFUSALS.get(result[0]) is type(value)
    return bool(result == value)
