"""The keys of services in the store. All are temporary: bound to their keeper's lease, or to a short ttl.

    zcluster/services/replicas/KEEPER   ServiceRecord; changes only when callers must know
                      figures/KEEPER    ServiceFigures
                      waiting/NAME/ID   the number of calls that wait in one process, as decimal text. For calls within
                                        a retired release, ID begins with its program and a slash. For calls that a
                                        replica has left unread, it begins with that replica's address and a slash
                      waiting/NAME/ID   or MethodCounts by name, of calls that ended in their caller; a new ID each time

During a deploy a service has several keepers, and that of a killed program lingers until its lease ends. `current`
chooses among them. Values are JSON objects, so that a release can add fields.
"""

import operator
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final, Literal
from urllib.parse import quote

import msgspec

ROOT: Final = "zcluster/services/"
REPLICAS: Final = f"{ROOT}replicas/"
FIGURES: Final = f"{ROOT}figures/"
LATENCY_MS: Final = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 60_000)
_NO_CALLS: Final = (0,) * (len(LATENCY_MS) + 1)


def waiting_prefix(name: str) -> str:
    return f"{ROOT}waiting/{quote(name, safe='')}/"


class Interface(msgspec.Struct, frozen=True):
    """The facts about a service that its callers need. The options are those of `service`.

    Attributes:
        windows: for each method, the most unanswered calls that one process sends to one replica; 0 means any number.
        takes_shell_arguments, takes_context: always true; a caller of 0.12.0 needs them.
    """

    windows: dict[str, int]
    retries: int
    balance: str
    max_calls: int
    takes_shell_arguments: bool = False
    takes_context: bool = False


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One keeper's replicas.

    Attributes:
        program: the same for all keepers of one run of the module, its *release*.
        state: "trial" until the deploy is committed, and "draining" once the replicas take no new calls.
        serves_own: although it is draining, the replicas still take the calls of their own release.
        rank: higher than that of every record which existed when the keeper took over.
        replicas: the addresses of those that take calls.
        problem: why the latest replica could not start, until one has.
        reads_charsets: always true; a gateway of 0.12.0 needs it.
    """

    name: str
    module: str
    program: str
    keeper: str
    state: Literal["trial", "serving", "draining"]
    rank: int
    interface: Interface
    replicas: tuple[str, ...] = ()
    problem: str = ""
    serves_own: bool = False
    reads_charsets: bool = False

    def is_own(self, program: str) -> bool:
        """Return whether it serves a caller because that is a replica of the same release."""
        return self.program == program and (self.state != "draining" or self.serves_own)


class Counts(msgspec.Struct, frozen=True):
    """The part of `CallCounts` in a `Reading`. Processes of 0.12.0 unpickle it, so it can get no new field."""

    errors: int = 0
    latency: tuple[int, ...] = _NO_CALLS
    latency_sum_ns: int = 0


class CallCounts(Counts, frozen=True):
    """Calls that have ended.

    Attributes:
        latency: the calls by the buckets of LATENCY_MS, from the submit to the end.
        wait, run: the same for the times before and after a call's start. `run` lacks those that never began.
        unserved: those that never began, or were cut off by the death of their replica.
        refused: those of the unserved that got Busy. They have no times, which would make an overload look fast.
    """

    wait: tuple[int, ...] = _NO_CALLS
    wait_sum_ns: int = 0
    run: tuple[int, ...] = _NO_CALLS
    unserved: int = 0
    refused: int = 0

    @property
    def calls(self) -> int:
        return sum(self.latency) + self.refused

    @property
    def run_sum_ns(self) -> int:
        return self.latency_sum_ns - self.wait_sum_ns

    def __add__(self, other: CallCounts) -> CallCounts:
        return self._combine(operator.add, other)

    def __sub__(self, other: CallCounts) -> CallCounts:
        return self._combine(operator.sub, other)

    def _combine(self, operation: Callable[[int, int], int], other: CallCounts) -> CallCounts:
        return CallCounts(
            errors=operation(self.errors, other.errors),
            latency=tuple(map(operation, self.latency, other.latency)),
            latency_sum_ns=operation(self.latency_sum_ns, other.latency_sum_ns),
            wait=tuple(map(operation, self.wait, other.wait)),
            wait_sum_ns=operation(self.wait_sum_ns, other.wait_sum_ns),
            run=tuple(map(operation, self.run, other.run)),
            unserved=operation(self.unserved, other.unserved),
            refused=operation(self.refused, other.refused),
        )


class LastError(msgspec.Struct, frozen=True):
    """The latest error of a method, shortened. `at_ms` is the time of day. The traceback may be empty."""

    at_ms: int
    text: str
    traceback: str


class MethodCounts(msgspec.Struct, frozen=True):
    """The calls of one method that a replica or a caller has ended."""

    counts: CallCounts
    last_error: LastError | None = None


class MethodFigures(msgspec.Struct, frozen=True):
    """All calls of one method. `recent` has those of the minute up to the latest, which ended at `last_call_ms`."""

    counts: CallCounts
    recent: CallCounts
    last_call_ms: int
    last_error: LastError | None = None


class ServiceFigures(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a keeper's state that only `overview` needs; see `ServiceInfo`."""

    keeper: str
    replicas_min: int
    replicas_max: int
    starting: int = 0
    pids: tuple[int, ...] = ()
    load: int = 0
    restarts: int = 0
    counts: CallCounts = CallCounts()
    problem: str = ""
    recent: CallCounts | None = None
    methods: dict[str, MethodFigures] = {}


def decode_all[T](values: Iterable[bytes], kind: type[T]) -> Iterator[T]:
    """Yield the records among some values. Any other value under these keys is not zcluster's, and is skipped."""
    for value in values:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            yield msgspec.json.decode(value, type=kind)


def current(records: Iterable[ServiceRecord], name: str, program: str = "") -> ServiceRecord | None:
    """Return the record that calls of a service follow.

    Args:
        program: that of the caller, if it is a replica. The replicas of a release call one another, from the
            constructors in a deploy to the last calls after the next deploy.
    """

    def preference(record: ServiceRecord) -> tuple[bool, bool, int]:
        return record.is_own(program), record.state != "trial", record.rank

    return max((record for record in records if record.name == name), key=preference, default=None)
