"""One simulated world: its virtual clock and event heap, its seeded generators, and its trace.

Everything that happens is an *action* at a moment of one virtual clock; actions at the same moment run in the order in
which they were scheduled. All randomness comes from generators that are derived from the world's seed and a name, so
that an extra draw in one part changes nothing in another part. Every event goes into the trace's hash; two runs are the
same run if and only if the hashes are equal. Nothing here may depend on `hash()`, `id()` or the order of a set.

The modules of this package are the things in a world:

    network, disk   links and disks that fail as real ones do
    process         a node's process, and the loop that drives its replica
    change_table    the shared memory on which cached reads rely
    cluster         all nodes of a cluster
    operator        changes the members of a cluster
    faults          draws the schedule of faults, and injects them
    storm           the faults of a world that tests recovery: few writes, with a fault between any two
    forks           a cluster whose disks are replaced by older copies unnoticed, so that its history forks
    harm            kinds of lasting damage to a replica's files
    rehearsal       tests a replica's start on a copy of its disk, after a simulated crash and damage
    generation      one cluster with its operator, faults and checkers, from its creation to its end
    restores        takes backups, and replaces a cluster by one that is restored
"""

import hashlib
import heapq
import random
from collections import deque
from collections.abc import Callable
from struct import Struct
from typing import Any, Final

from zcluster.base.types import MS, Nanoseconds

START: Final[Nanoseconds] = 10_000 * MS
RECENT_EVENTS: Final = 60
BURST_MAX: Final = 20_000
"""So many actions within one simulated millisecond are a busy loop."""
_BUFFER_BYTES: Final = 1 << 16
_HEAD: Final = Struct("<QHHI")

Action = Callable[..., None]


class Violation(AssertionError):
    """A checked property does not hold. `name` names the property, and `detail` says what was observed."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name}: {detail}")
        self.name = name
        self.detail = detail


class Trace:
    """A hash of all events of a run, and the last few events in readable form."""

    def __init__(self, keep: int = RECENT_EVENTS) -> None:
        self.events = 0
        self.recent: deque[tuple[Nanoseconds, int, str, bytes]] = deque(maxlen=keep)
        self._digest = hashlib.blake2b(digest_size=16)
        self._buffer = bytearray()

    def add(self, now: Nanoseconds, where: int, what: str, body: bytes = b"") -> None:
        """Record an event: an input delivered to the replica or client `where`, or a fault."""
        self.events += 1
        buffer = self._buffer
        buffer += _HEAD.pack(now, where, len(what), len(body))
        buffer += what.encode()
        buffer += body
        if len(buffer) >= _BUFFER_BYTES:
            self._digest.update(buffer)
            buffer.clear()
        self.recent.append((now, where, what, body))

    def hash(self) -> str:
        digest = self._digest.copy()
        digest.update(self._buffer)
        return digest.hexdigest()


class World:
    """The clock and the heap of actions."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.generation = 0  # how many clusters there were before the present one
        self.now: Nanoseconds = START
        self.has_had_wrong_clock = False  # any node's time of day
        self.trace = Trace()
        self._order = 0
        self._heap: list[tuple[Nanoseconds, int, Action, tuple[Any, ...]]] = []

    def random(self, name: str) -> random.Random:
        """Return a new random generator that depends only on the seed, the generation and `name`."""
        stage = f"{self.generation}/" if self.generation else ""
        return random.Random(f"{self.seed}/{stage}{name}")

    def at(self, time: Nanoseconds, action: Action, *arguments: Any) -> None:
        """Run `action(*arguments)` at `time`, or now if that is past."""
        self._order += 1
        heapq.heappush(self._heap, (time, self._order, action, arguments))

    def after(self, span: Nanoseconds, action: Action, *arguments: Any) -> None:
        self._order += 1
        heapq.heappush(self._heap, (self.now + span, self._order, action, arguments))

    def run_until(self, end: Nanoseconds, done: Callable[[], bool] | None = None) -> bool:
        """Run the scheduled actions up to the time `end`, or until `done` returns true after one of them.

        Returns:
            Whether `done` was given and has returned true.

        Raises:
            Violation: The actions keep each other busy while the time all but stands still.
        """
        burst_began, burst_count = self.now, 0
        heap = self._heap
        pop = heapq.heappop
        while heap and heap[0][0] <= end:
            time, _, action, arguments = pop(heap)
            self.now = max(self.now, time)
            burst_count += 1
            if burst_count == BURST_MAX:
                if self.now - burst_began < MS:
                    raise Violation("busy loop", f"{BURST_MAX} actions within a millisecond")
                burst_began, burst_count = self.now, 0
            action(*arguments)
            if done is not None and done():
                return True
        self.now = max(self.now, end)
        return done is not None and done()
