"""A service: one kind of replicated state, with its operations and its sections of a checkpoint.

    class Tally(Service):
        operations = declare("tally", range(100, 110), [ADD, TOTAL])      # see zcluster.base.operations

        def handlers(self):                   return {ADD.code: self._add, TOTAL.code: self._total}
        def capture(self):                    return Capture([Section(0, self.total)])
        def restored(self, version, sections): return Tally(sum(section.content for section in sections))

The host (`machines.host`) provides sessions and exactly-once, so a handler sees each write once. A service must be
deterministic (see `machines.api`). Results and error texts are replicated state too, because sessions remember them:
changing one needs a new cluster version. So does adding a service, since older replicas would refuse its operations.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Annotated, Any, ClassVar, Final, NamedTuple, Self

import msgspec

from zcluster.base.operations import OperationSet
from zcluster.base.owned_files import FileSet
from zcluster.base.wire import E_BAD_REQUEST, OPS_MAX, encode

CHUNK_BYTES: Final = 64 << 10
"""The size that a section of a checkpoint should not exceed by much."""
UNKNOWN: Final = 0
"""Malformed and unknown operations are counted under this code, which no operation has."""

Handler = Callable[[list[Any]], Any]
"""Takes `[code, *arguments]` and returns the result, or `[error code, text]`. It must not raise for bad input."""
Handlers = dict[int, Handler]
Natural = Annotated[int, msgspec.Meta(ge=0)]


class Unfinished(Exception):
    """`apply` has done one slice of a long entry and must be called again with the same entry.

    Until it returns, the machine answers no query and must not be captured.
    """


class NotNow(Exception):
    """A query would take too long until `maintain` has done more work."""


class CheckedFrame[Op](msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A `wire.Frame` whose bounds the decoder checks."""

    session: Annotated[int, msgspec.Meta(ge=1)]
    id: Natural
    floor: Natural
    ops: Annotated[list[Op], msgspec.Meta(max_length=OPS_MAX)]


class Section(NamedTuple):
    """A piece of a service's state. The service numbers its own kinds; MessagePack must be able to hold the content."""

    kind: int
    content: Any


class Capture(NamedTuple):
    """A service's frozen state.

    Attributes:
        sections: Read lazily, while the service goes on applying entries. They must not show those later changes, and
            must be the same on every replica, in the same order.
        close: Called when the sections are not needed any more, possibly more than once.
    """

    sections: Iterable[Section]
    close: Callable[[], None] = lambda: None


class Routes(NamedTuple):
    """The handlers of a service for operations in the log, in a read, and in a transaction."""

    logged: Handlers
    queries: Handlers
    steps: Handlers


class Journal:
    """Makes the steps of a transaction atomic, whichever services they belong to.

    A handler that a transaction may use changes its state at once, so that later steps see the change, and registers
    how to undo it. Work that cannot be undone waits for the commit. Outside a transaction every change is final.
    """

    def __init__(self) -> None:
        self._is_open = False
        self._undos: list[Callable[[], object]] = []
        self._deferred: list[Callable[[], object]] = []

    def on_rollback(self, undo: Callable[[], object]) -> None:
        """Call `undo` if the transaction fails. The latest change is undone first."""
        if self._is_open:
            self._undos.append(undo)

    def on_commit(self, work: Callable[[], object]) -> None:
        """Call `work` once the change is final. It must not fail."""
        if self._is_open:
            self._deferred.append(work)
        else:
            work()

    def begin(self) -> None:
        self._is_open = True

    def end(self, *, committed: bool) -> None:
        """Close the transaction: run the deferred work if it has committed, or else the undos in reverse order."""
        self._is_open = False
        if self._undos or self._deferred:
            actions = self._deferred if committed else self._undos[::-1]
            self._undos, self._deferred = [], []
            for action in actions:
                action()


class Service(ABC):
    """The base class of services. A subclass defines `operations`, `handlers`, `capture` and `restored`.

    Attributes:
        applied, queried: How often each operation code ran in this process. For metrics; not replicated.
        files: The immutable files that are part of the state (see `zcluster.base.owned_files`).
        journal: Used by the handlers of `transaction_handlers`. All services of a machine share one.
    """

    operations: ClassVar[OperationSet]

    def __init__(self) -> None:
        self.applied: defaultdict[int, int] = defaultdict(int)
        self.queried: defaultdict[int, int] = defaultdict(int)
        self.files = FileSet()
        self.journal = Journal()
        self._logged: Handlers = {}
        self._queries: Handlers = {}

    @property
    def name(self) -> str:
        return self.operations.service

    # -- operations ---------------------------------------------------------------------------------------------------
    @abstractmethod
    def handlers(self) -> Handlers:
        """Return the handler of each operation, by code."""

    def query_handlers(self) -> Handlers:
        """Return the handlers for reads that bypass the log: by default those of the read-only rows."""
        rows = self.operations.rows
        return {code: handler for code, handler in self.handlers().items() if rows[code].read_only}

    def transaction_handlers(self) -> Handlers:
        """Return the handlers that a transaction of the store may use: by default none. See `Journal`."""
        return {}

    def set_version(self, version: int) -> None:
        """Serve the operations of this cluster version, and treat newer ones as unknown, as older code does."""
        self._logged = self._in_force(self.handlers(), version)
        self._queries = self._in_force(self.query_handlers(), version)

    def routes(self, version: int) -> Routes:
        """Return the handlers through which another service passes this one's operations on."""
        return Routes(
            dict.fromkeys(self._logged, lambda op: self.apply([op])[0]),
            dict.fromkeys(self._queries, lambda op: self.query([op])[0]),
            self._in_force(self.transaction_handlers(), version),
        )

    def _in_force(self, handlers: Handlers, version: int) -> Handlers:
        rows = self.operations.rows
        return {code: handler for code, handler in handlers.items() if rows[code].version <= version}

    def begin_entry(self, log_time_ms: int) -> None:
        """Take note of the log time before an entry is applied, and after a restore.

        This is the only clock that a service may use. It falls when the wall clock is set back.
        """
        return

    def decode_bulk(self, data: bytes) -> CheckedFrame[Any] | None:
        """Decode a large frame of this service's operations in a faster way, or return None to leave it to the host."""
        return None

    def apply(self, ops: list[Any]) -> list[Any]:
        """Run operations of one committed frame in order, and return one result for each.

        Raises:
            Unfinished: Allowed only to the first service, which sees whole frames, and only if calling again with the
                same operations repeats no effect.
        """
        return [run_operation(op, self._logged, self.applied) for op in ops]

    def query(self, ops: list[Any]) -> list[Any]:
        """Run read-only operations on the applied state, and return one result for each.

        Raises:
            NotNow: The service has work to do first, so the query must be repeated later.
        """
        return [run_operation(op, self._queries, self.queried) for op in ops]

    def maintain(self) -> bool:
        """Do one short slice of background work that changes no result. Return whether more remains."""
        return False

    # -- checkpoints --------------------------------------------------------------------------------------------------
    @abstractmethod
    def capture(self) -> Capture:
        """Freeze the state. This runs in the event loop, so it must be quick."""

    @property
    def is_merging(self) -> bool:
        """Whether `capture` would be slow until `maintain` has done more work."""
        return False

    @abstractmethod
    def restored(self, version: int, sections: Iterator[Section]) -> Self:
        """Return a new service with the state in `sections`, leaving this one unchanged.

        A checkpoint that is older than the service has no sections for it.

        Raises:
            ValueError, TypeError, KeyError: The sections are damaged.
        """

    def hash_into(self, digest: blake2b) -> None:
        """Add the state to the state hash. Override this if a second `capture` must not overlap with the first."""
        capture = self.capture()
        for section in capture.sections:
            digest.update(encode(section))
        capture.close()

    def note_jump(self, revision: int) -> None:
        """Take note that later writes may have been lost, and that the store goes on from this revision."""
        return

    def start_new_cluster(self) -> None:
        """Drop the state that must not carry over into a cluster that is restored from this one."""
        return


def run_operation(op: Any, handlers: Handlers, counts: defaultdict[int, int]) -> Any:
    """Count one operation and pass it to its handler. Return the result, or the error for an unknown operation."""
    if type(op) is not list or not op or type(op[0]) is not int:
        counts[UNKNOWN] += 1
        return [E_BAD_REQUEST, "an operation is a list that starts with its code"]
    handler = handlers.get(op[0])
    if handler is None:
        counts[UNKNOWN] += 1
        return [E_BAD_REQUEST, f"operation {op[0]} is unknown, or not allowed here"]
    counts[op[0]] += 1
    try:
        return handler(op)
    except Unfinished:
        counts[op[0]] -= 1  # the call that completes the operation counts it
        raise
