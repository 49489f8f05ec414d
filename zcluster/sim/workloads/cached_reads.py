"""Cached reads of a simulated client: gets with and without revisions, and listings of a service's instances.

A reader lives on the session of one client, beside its callers, and keeps production `Copies`. It reads at random
times, and also at the two moments when an outdated copy would show: after the first replica has applied a change of a
key, and after the client has received the answer to a write. `promises` judges and records every such read as a
linearizable one, whether a copy or the cluster has answered it.

    outdated copy    a copy answers only with the newest result that any replica has applied, because any replica may
                     show that result to a watch or a weaker read, which linearizability alone does not cover
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, Index, Nanoseconds
from zcluster.sim.checkers.promises import COUNTER, PASSING, Call, Op, Promises
from zcluster.sim.workloads.clients import TTLS_MS, Ask, Load, SimulatedClient
from zcluster.sim.world import Violation, World
from zcluster.sim.world.change_table import Table, TableFile
from zcluster.transport.cached_reads.copies import REVISION_READ, Copies, Copy
from zcluster.transport.cached_reads.table import LISTED_PREFIX

REGISTRAR: Final = 91
"""The number of the caller that registers instances of the service."""
READERS: Final = (92, 93, 94)
"""The numbers of the callers that read. Each has at most one read in flight."""
SERVICE: Final = f"{LISTED_PREFIX}s/"
LISTING: Final[Op] = (wire.OP_LIST, SERVICE, None, 10_000)
PAUSE_MIN: Final[Nanoseconds] = 20 * MS
REPEAT_DELAYS: Final = (MS, 10 * MS, 100 * MS)
"""A read whose result was kept is repeated once within each of these times."""
FOLLOWED_WRITES: Final = (wire.OP_PUT, wire.OP_APPEND, wire.OP_CAS, wire.OP_DELETE, wire.OP_PUT_TTL, wire.OP_INCREMENT)
FOLLOWED_SHARE: Final = 0.5
"""Of the answers to such writes, those that a cached read of the same key follows."""


class CachedReader:
    """Makes the cached reads of one client.

    Attributes:
        hits: The number of reads that a copy has answered.
    """

    def __init__(self, world: World, client: SimulatedClient, promises: Promises, file: TableFile, load: Load) -> None:
        self.hits = 0
        self._world = world
        self._client = client
        self._promises = promises
        self._file = file
        self._load = load
        self._random = world.random(f"cached reader {client.identity.decode()}")
        self._idle = list(READERS)
        self._table: Table | None = None
        self._copies: Copies | None = None
        self._registrations = 0
        self._changes_seen = 0  # of the model's changes

    def begin(self) -> None:
        """Start reading. The reader ends when its client is stopped."""
        self._client.on_answer = self._follow_answer
        self._promises.life.applied.on_first.append(self._follow_entry)
        self._act()

    # -- what to read, and when ---------------------------------------------------------------------------------------

    def _act(self) -> None:
        """Read a key or the service's instances, or register an instance. Then schedule the next such action."""
        if self._client.stopped:
            return
        draw = self._random
        dice = draw.random()
        if dice < 0.03:
            self._register()
        elif dice < 0.15:
            self._read(LISTING)
        else:
            prefix = draw.choice(("k", "k", PASSING, PASSING, COUNTER))
            self._get(f"{prefix}{draw.randrange(self._load.keys)}")
        mean_pause = max(self._load.think // 2, PAUSE_MIN)
        self._world.after(1 + int(draw.expovariate(1.0) * mean_pause), self._act)

    def _register(self) -> None:
        """Put an instance of the service, which expires by itself."""
        self._registrations += 1
        key = f"{SERVICE}{self._random.randrange(3)}"
        address = b"%s.at.%d;" % (self._client.identity, self._registrations)
        self._client.ask(Ask(((wire.OP_PUT_TTL, key, address, self._random.choice(TTLS_MS)),)), REGISTRAR, once=True)

    def _follow_answer(self, call: Call) -> None:
        """Sometimes read the key of a write that has just been answered, a nanosecond later."""
        op = call.ops[0]
        if op[0] in FOLLOWED_WRITES and self._random.random() < FOLLOWED_SHARE:
            self._world.after(1, self._get, op[1])

    def _follow_entry(self, index: Index) -> None:
        """Try the copies that an entry outdates, as soon as the turn of the replica that applies it is over."""
        changes = self._promises.model.changes
        for key, _ in changes[self._changes_seen :]:
            self._world.after(1, self._try_copies_of, key)
        self._changes_seen = len(changes)

    def _try_copies_of(self, key: str) -> None:
        if key.startswith(SERVICE):
            self._repeat(LISTING)
        else:
            self._repeat((wire.OP_GET, key))
            self._repeat((wire.OP_GET_META, key))

    def _get(self, key: str) -> None:
        if key.startswith(SERVICE):
            self._read(LISTING)
        elif self._random.random() < 0.2:
            self._read((wire.OP_GET_META, key))
        else:
            self._read((wire.OP_GET, key))

    # -- one read, as in `client.kv.cluster` and `cached_reads.reader` ------------------------------------------------

    def _read(self, op: Op) -> None:
        """Answer a read from a valid copy, or else send it and keep its result."""
        if self._client.stopped or not self._idle:
            return
        if self._answer_from_copy(op):
            return
        caller = self._idle.pop()
        if self._copies is not None and self._copies.needs_revision:
            self._send(REVISION_READ, caller, partial(self._revision_answered, op, caller, self._copies))
        else:
            self._read_and_keep(op, caller)

    def _send(self, op: Op, caller: int, then: Callable[[Any], None]) -> None:
        self._client.ask(Ask((op,), only_reads=True, level=wire.LINEARIZABLE), caller, then=then)

    def _revision_answered(self, op: Op, caller: int, copies: Copies, result: Any) -> None:
        """Let the copies use the table's cells from now on, and go on with the read of `op`."""
        if not isinstance(result, Exception):
            copies.keep_revision(result)
        if not self._client.stopped:
            self._read_and_keep(op, caller)

    def _read_and_keep(self, op: Op, caller: int) -> None:
        copy = self._prepare(op)
        self._send(op, caller, partial(self._answered, op, caller, self._copies, copy))

    def _leave_deleted_table(self) -> None:
        if self._table is not None and self._table.is_deleted:
            self._copies = None

    def _prepare(self, op: Op) -> Copy | None:
        """Look at a read's row. Open the table that has the name if the reader has none, or a retired one."""
        self._leave_deleted_table()
        if self._copies is not None:
            copy = self._copies.prepare(op)
            if copy is not None:
                return copy
        self._table = self._file.table
        if self._table is None:
            self._copies = None
            return None
        self._copies = Copies(self._table.read_bytes)
        return self._copies.prepare(op)

    def _answered(self, op: Op, caller: int, copies: Copies | None, copy: Copy | None, result: Any) -> None:
        self._world.after(1, self._idle.append, caller)
        if copies is not None and copy is not None and not isinstance(result, Exception):
            copies.keep(op, copy, result)
            for delay in REPEAT_DELAYS:
                self._world.after(1 + self._random.randrange(delay), self._repeat, op)

    def _repeat(self, op: Op) -> None:
        """Read again if a copy can answer. Sending the read instead would let repetitions multiply."""
        if not self._client.stopped and self._idle:
            self._answer_from_copy(op)

    def _answer_from_copy(self, op: Op) -> bool:
        """Return whether a read has a valid copy, and if so have its result judged.

        Raises:
            Violation: The result is not linearizable, or a replica has applied a newer one.
        """
        self._leave_deleted_table()
        if self._copies is None:
            return False
        copy = self._copies.find(op)
        if copy is None:
            return False
        self.hits += 1
        caller = self._idle.pop()
        self._world.trace.add(self._world.now, self._client.endpoint, "cached read")
        self._world.after(1, self._idle.append, caller)
        call = self._promises.called(self._client.caller_id(caller), op)
        self._promises.returned(call, copy.result)
        check_newest(self._promises, op, copy.result)
        return True


def check_newest(promises: Promises, op: Op, result: Any) -> None:
    """Check that a read would have this result after the newest entry that any replica has applied.

    Raises:
        Violation: It would have another result.
    """
    newest = promises.life.applied.highest
    if op[0] == wire.OP_LIST:
        index = promises.model.page_since(op, result, newest, newest)
    else:
        index = promises.model.seen_since(op[1], result, newest, newest)
    if index is None:
        raise Violation("outdated copy", f"{op[1]} = {result!r}, although a replica has applied the log up to {newest}")
