"""Checks the clients' answers against the store's guarantees.

Every operation becomes a record of the history (the form that `zcluster check` reads). Each answer is
compared with the log at once: the log's order is the witness of linearizability, so an operation that returned must
have taken effect at an index after everything that had returned before it was called.

    acknowledged write     is in the log, once, with the very result it was answered
    refused write          ("certainly not applied") is nowhere in the log
    pipeline               is one frame of the log: its operations in order, nothing between them, each with its own
                           result or error; but not atomic: an error in it keeps none of the others from being applied
    linearizable, lease    the value stood at an index >= all that had returned before the call; a cached read counts
                           as a linearizable one
    bounded(ms)            ... all that had returned `ms` before the call
    eventual               the value stood at some time; a node that has just joined may know of nothing yet
    several reads at once  (a pipeline that only reads, a page of a listing) all stood at one such index
    listing, count         the first page names a revision that keeps the promise; every page holds exactly the keys of
                           its range at that revision

A cluster that is restored begins another *life*, with the log up to some index of an earlier one (see `restores`). An
operation is judged by the log of the life in which it was answered: that of its call, or, if it was under way when
another began, a later one. What is true across lives is judged by `lineage`: a history without all that was undone.
"""

from bisect import bisect_right
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import MS, Index, Nanoseconds
from zcluster.client.requests import ScanLost
from zcluster.errors import Busy, NoQuorum, NotSupported, Timeout, Unknown
from zcluster.sim.checkers.applied import READS, REFUSALS, SINCE, AppliedLog, KeyValueModel, is_told_as, written
from zcluster.sim.checkers.positions import IssuedPositions
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import Violation, World

NAMES: Final = {
    wire.OP_PUT: "put",
    wire.OP_GET: "get",
    wire.OP_DELETE: "delete",
    wire.OP_CAS: "cas",
    wire.OP_APPEND: "append",
}
COUNTER: Final = "n"
"""The prefix of keys that are only used as counters."""
PASSING: Final = "t"
"""The prefix of keys that may expire, and that transactions join."""
RECIPES: Final = "zcluster/"
"""The prefix of the keys of `coordination`."""
UNRECORDED: Final = (COUNTER, PASSING, RECIPES)
"""Prefixes that are left out of the history, which cannot express expiry. The log still checks these keys."""
LEVELS: Final = ("linearizable", "lease", "bounded", "eventual")
Op = tuple[Any, ...]
Record = dict[str, Any]


class Call:
    """A caller's call in flight: one operation, or several that are sent together.

    Attributes:
        program: Whether the call is a pipeline, whose result is a list.
        floor: The highest log index of the operations that had returned when the call began.
        era: The value of `Floors.era` when the call began.
        life: The number of the cluster life in which the call began.
        status: "ok", "fail" (it certainly had no effect), or "unknown" (so far, or for ever).
        records: The call's records in the history.
    """

    __slots__ = (
        "bound_ms",
        "caller",
        "consistency",
        "era",
        "floor",
        "life",
        "ops",
        "program",
        "records",
        "settled",
        "started",
        "status",
    )

    def __init__(
        self,
        caller: int,
        ops: tuple[Op, ...],
        program: bool,
        consistency: int,
        bound_ms: int,
        started: Nanoseconds,
        floor: Index,
        era: int,
        life: int = 0,
    ) -> None:
        self.caller = caller
        self.ops = ops
        self.program = program
        self.consistency = consistency
        self.bound_ms = bound_ms
        self.started = started
        self.floor = floor
        self.era = era
        self.life = life
        self.settled: tuple[int, Index] | None = None  # the life that it was judged by, and where it stands in its log
        self.status = "unknown"
        self.records: list[Record] = []

    @property
    def level(self) -> str:
        """The name of the consistency level, for messages."""
        name = LEVELS[self.consistency]
        if self.consistency == wire.BOUNDED:
            return f"{name}({self.bound_ms} ms)"
        return name

    @property
    def strict(self) -> bool:
        """Whether the call must see everything that returned before it began."""
        return self.consistency in (wire.LINEARIZABLE, wire.LEASE)


class Floors:
    """The highest index of the operations that have returned, now and at any earlier time.

    Attributes:
        era: grows with each power cut that may have lost acknowledged writes.
        first: the index at which the log begins.
    """

    def __init__(self, world: World, first: Index = 0) -> None:
        self.era = 0
        self.first = first
        self._world = world
        self._since: list[tuple[Nanoseconds, Index]] = [(0, first)]

    @property
    def now(self) -> Index:
        return self._since[-1][1]

    def rise(self, index: Index) -> None:
        """Note that an operation that took effect at `index` has returned now."""
        if index > self.now:
            self._since.append((self._world.now, index))

    def at(self, time: Nanoseconds) -> Index:
        """Return the floor as it was at `time`."""
        position = bisect_right(self._since, time, key=lambda entry: entry[0]) - 1
        _, index = self._since[max(position, 0)]
        return index

    def power_cut(self, stable: Index) -> None:
        """Forget the floors above `stable`, the last index that certainly survives the power cut."""
        self.era += 1
        self._since = [(at, index) for at, index in self._since if index <= stable]

    def lowest(self, call: Call) -> Index:
        """Return the index of the oldest state that an answer to this read may show."""
        if call.consistency == wire.EVENTUAL:
            return 0
        if call.consistency == wire.BOUNDED:
            return self.at(call.started - call.bound_ms * MS)
        return call.floor


class ClusterLife(NamedTuple):
    """One cluster, from its creation to its end. `lineage`: how much of each earlier life's log it has, by number."""

    applied: AppliedLog
    floors: Floors
    lineage: dict[int, Index]

    @property
    def model(self) -> KeyValueModel:
        model = self.applied.model
        assert isinstance(model, KeyValueModel)
        return model


class Promises:
    """Records and checks the history of the key-value store."""

    def __init__(self, world: World, checkers: Checkers) -> None:
        self.history: list[Record] = []
        self.completed = 0
        self.life = ClusterLife(checkers.applied_log, Floors(world), {})  # the present one
        self.lives = [self.life]
        self._world = world
        self._calls: list[Call] = []  # the call of each record in `history`
        self._refused: list[tuple[bytes, Call]] = []
        IssuedPositions(world, checkers.applied_log)

    @property
    def model(self) -> KeyValueModel:
        return self.life.model

    @property
    def floors(self) -> Floors:
        return self.life.floors

    def value(self, key: str) -> bytes | None:
        """Return the value of `key` after the newest entry that any replica has applied."""
        return self.model.values.get(key)

    def revision(self, key: str) -> int:
        """Return the revision of that value; 0 if there is none."""
        return int(self.model.read_meta(key)[0])

    def leases(self) -> list[int]:
        """Return the leases that exist after that entry."""
        return [lease for lease in self.model.ttls if isinstance(lease, int)]

    def power_cut(self, stable: Index) -> None:
        self.floors.power_cut(stable)

    def begin_life(self, checkers: Checkers, lineage: dict[int, Index]) -> None:
        """Start the life of a cluster that replaces the current one."""
        log = checkers.applied_log
        self.life = ClusterLife(log, Floors(self._world, log.begin), lineage)
        self.lives.append(self.life)
        IssuedPositions(self._world, log)

    def lineage_at(self, index: Index) -> dict[int, Index]:
        """Return the lineage of a life that begins with the current log up to `index`."""
        return {**self.life.lineage, len(self.lives) - 1: index}

    def lineage(self) -> list[Record] | None:
        """Return the history without the operations that a restore has undone.

        That is the current life and, of each life that it descends from, everything up to the index where the next
        begins.

        Returns:
            The records, or None if a power cut may have lost acknowledged writes of these lives.
        """
        kept = self.lineage_at(self.life.applied.highest)
        if any(self.lives[life].floors.era for life in kept):
            return None
        history: list[Record] = []
        for record, call in zip(self.history, self._calls, strict=True):
            if call.settled is None or call.settled[1] <= kept.get(call.settled[0], -1):
                history.append(record)
            elif record["op"] != "get" and self._may_be_there(call):
                history.append({**record, "status": "unknown", "return": None, "output": None})
        return history

    def _may_be_there(self, call: Call) -> bool:
        """Return whether the current life may have executed a call whose answer came from an undone part of a log.

        A recovered log can hold the call at another index than the one where it was chosen.
        """
        token = _first_written_value(call)
        return token is None or token in self.model.executed

    # -- operations ---------------------------------------------------------------------------------------------------

    def called(self, caller: int, op: Op, consistency: int = wire.LINEARIZABLE, bound_ms: int = 0) -> Call:
        """Record the start of one operation."""
        return self._begin(caller, (op,), False, consistency, bound_ms)

    def called_all(self, caller: int, ops: tuple[Op, ...], consistency: int = wire.LINEARIZABLE) -> Call:
        """Record the start of a pipeline, whose result is a list of results."""
        return self._begin(caller, ops, True, consistency, 0)

    def _begin(self, caller: int, ops: tuple[Op, ...], program: bool, consistency: int, bound_ms: int) -> Call:
        floors = self.floors
        life = len(self.lives) - 1
        call = Call(caller, ops, program, consistency, bound_ms, self._world.now, floors.now, floors.era, life)
        if call.strict:
            call.records = [self._record(call, op) for op in ops if _is_recorded(op)]
            self.history += call.records
            self._calls += [call] * len(call.records)
        return call

    def _record(self, call: Call, op: Op) -> Record:
        """Return a new record of the history for one operation of a call, without an outcome."""
        code = op[0]
        record: Record = {"client": call.caller, "op": NAMES[code], "key": op[1], "call": call.started, "return": None}
        if code == wire.OP_CAS:
            record["expect"] = _text(op[2])
            record["value"] = _text(op[3])
        elif code in (wire.OP_PUT, wire.OP_APPEND):
            record["value"] = _text(op[2])
        record["status"] = "unknown"
        return record

    def returned(self, call: Call, value: Any) -> None:
        """Record the end of a call, and check its answer.

        Args:
            call: The call, as `called` or `called_all` returned it.
            value: The result or an exception. A pipeline's result is a list, with errors in place of failed results.

        Raises:
            Violation: The answer breaks a guarantee.
        """
        self.completed += 1
        if isinstance(value, Exception) and (call.program or type(value) not in REFUSALS.values()):
            self._failed(call, value)
            return
        call.status = "ok"
        values = value if call.program else [value]
        if call.ops[0][0] == wire.OP_LIST:
            self._record_page(call, value)
        elif call.records:
            recorded = [pair for pair in zip(call.ops, values, strict=True) if _is_recorded(pair[0])]
            for record, (op, result) in zip(call.records, recorded, strict=True):
                self._fill(record, op, result)
        self._judge(call, values)

    def _fill(self, record: Record, op: Op, result: Any) -> None:
        """Write an operation's outcome into its record."""
        if isinstance(result, Exception):  # the operation was refused, so it had no effect
            self._end_record(record, "fail")
            return
        self._end_record(record, "ok")
        if op[0] == wire.OP_PUT:
            record["output"] = None
        elif isinstance(result, bytes):
            record["output"] = _text(result)
        else:
            record["output"] = result

    def _end_record(self, record: Record, status: str) -> None:
        record["return"] = self._world.now
        record["status"] = status

    def _record_page(self, call: Call, page: Any) -> None:
        """Record each pair of a linearizable listing as a get."""
        if not call.strict:
            return
        for key, value in zip(page[0][::2], page[0][1::2], strict=True):
            if key.startswith(UNRECORDED):
                continue
            record = self._record(call, (wire.OP_GET, key))
            self._end_record(record, "ok")
            record["output"] = _text(value)
            self.history.append(record)
            self._calls.append(call)

    def _failed(self, call: Call, error: Exception) -> None:
        """Record that a call as a whole has failed.

        Raises:
            Violation: Such a call must never end with this error.
        """
        if all(op[0] in READS for op in call.ops):
            is_later_page = call.ops[0][0] == wire.OP_SCAN and call.consistency == wire.EVENTUAL
            if not isinstance(error, Timeout | Busy) and not (is_later_page and isinstance(error, ScanLost)):
                raise Violation("client", f"a read ended with {error!r}")
            call.status = "fail"
        elif isinstance(error, NoQuorum | Busy):
            call.status = "fail"
            self._refused += [(token, call) for token in _written_values(call)]
        elif not isinstance(error, Unknown):
            raise Violation("client", f"{call.ops} ended with {error!r}")
        for record in call.records:
            if call.status == "fail" or record["op"] == "get":  # a get has no effect, whatever became of its frame
                self._end_record(record, "fail")

    # -- judgement ----------------------------------------------------------------------------------------------------

    def _judge(self, call: Call, values: list[Any]) -> None:
        """Check a call against the life in which it began, or a later one that began meanwhile.

        Raises:
            Violation: The log of none of these lives explains the answer.
        """
        place = self._place_reads if all(op[0] in READS for op in call.ops) else self._place_writes
        wrong: Violation | None = None
        for number in range(call.life, len(self.lives)):
            life = self.lives[number]
            expected_era = call.era if number == call.life else 0
            if life.floors.era != expected_era:
                return  # power cuts have taken what it could be compared with
            try:
                index = place(life, number, call, values)
            except Violation as violation:
                wrong = violation
            else:
                call.settled = (number, index)
                return
        assert wrong is not None
        raise wrong

    def _place_writes(self, life: ClusterLife, number: int, call: Call, values: list[Any]) -> Index:
        """Return the index at which a call's writes took effect in `life`, whose number is `number`.

        Raises:
            Violation: The writes are not in the log after the call's floor, or had other results there.
        """
        model = life.model
        floor = call.floor if number == call.life else life.floors.first
        token = _first_written_value(call)
        if token is None:
            # An operation without a unique value, such as a delete, is found by its result.
            (op,) = call.ops
            (value,) = values
            found = model.answered_between(op, value, floor, life.applied.highest)
            if found is None:
                raise Violation("lost write", f"{op}, answered {value!r}, is not in the log after {floor}")
            life.floors.rise(found)
            return found
        execution = model.executed.get(token)
        if execution is None:
            raise Violation("lost write", f"{call.ops} was acknowledged, but is not in the log")
        ops = execution.ops
        results = execution.results
        if not call.program:  # the frame may also hold the operations of other calls
            own_part = slice(execution.place, execution.place + 1)
            ops = ops[own_part]
            results = results[own_part]
        if len(ops) != len(call.ops) or any(list(a) != list(b) for a, b in zip(ops, call.ops, strict=True)):
            raise Violation("pipeline", f"{call.ops} is in the log as {ops}, at {execution.at}")
        if not all(map(is_told_as, results, values)):
            raise Violation("results", f"{call.ops} was answered {values!r}, in the log it gave {results!r}")
        if execution.at <= floor:
            raise Violation("linearizable", f"{call.ops} took effect at {execution.at}, called at {floor}")
        life.floors.rise(execution.at)
        return execution.at

    def _place_reads(self, life: ClusterLife, number: int, call: Call, values: list[Any]) -> Index:
        """Return the first index of `life` at which all of a call's reads could give these values.

        Raises:
            Violation: The consistency level permits no such index.
        """
        model = life.model
        high = life.applied.highest
        if number > call.life and call.consistency != wire.EVENTUAL:
            low = life.floors.first
        else:
            low = life.floors.lowest(call)
        if isinstance(values[0], NotSupported):
            return self._place_not_supported(life, call, low)
        if call.ops[0][0] == wire.OP_LIST:
            index = model.page_since(call.ops[0], values[0], low, high)
        elif call.ops[0][0] == wire.OP_SCAN:
            index = model.scan_since(call.ops[0], values[0], low, high)
        elif call.ops[0][0] == wire.OP_INDEX:
            _, revision = values[0]
            index = model.revision_since(revision, low, high)
        elif call.ops[0][0] == wire.OP_TTL:
            index = model.ttl_since(call.ops[0][1], values[0], low, high)
        else:
            index = model.together_since([(op[1], v) for op, v in zip(call.ops, values, strict=True)], low, high)
        if index is None:
            seen = ", ".join(f"{_subject(op)} = {value!r}" for op, value in zip(call.ops, values, strict=True))
            raise Violation("stale read", f"{call.level}: {seen}, which never was from {low} on (log up to {high})")
        if call.strict:
            life.floors.rise(index)
        return index

    def _place_not_supported(self, life: ClusterLife, call: Call, low: Index) -> Index:
        """Check an answer that the operation is not known yet, as from a node that has just joined.

        Raises:
            Violation: If the node had to know it.
        """
        begun = life.model.since.get(SINCE.get(call.ops[0][0], 1))
        if call.consistency != wire.EVENTUAL and begun is not None and begun <= low:
            raise Violation("cluster version", f"{call.ops} is not known, which it was from {begun} on")
        return low

    # -- at the end ---------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Run the checks that need all calls to have ended."""
        for token, call in self._refused:
            for life in self.lives:
                execution = life.model.executed.get(token)
                if execution is not None:
                    raise Violation(
                        "refused write", f"{call.ops} was said not to be applied, but was, at {execution.at}"
                    )


def _written_values(call: Call) -> list[bytes]:
    """Return the unique values that a call writes. They identify it in the log."""
    return [value for value in map(written, call.ops) if value is not None]


def _first_written_value(call: Call) -> bytes | None:
    return next(iter(_written_values(call)), None)


def _subject(op: Op) -> str:
    """Return the key or prefix that a read asks for, for messages."""
    if op[0] == wire.OP_INDEX:
        return "[index, revision]"
    return str(op[1])


def _is_recorded(op: Op) -> bool:
    return op[0] in NAMES and not op[1].startswith(UNRECORDED)


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()
