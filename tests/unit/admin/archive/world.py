"""A clock, a cluster and a target in memory around the real archiver, and a model of what its archive must hold.

A state is a running hash of the entries, and a base holds just that.
"""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from concurrent.futures import Executor, Future
from contextlib import suppress
from typing import NamedTuple

import msgspec

from zcluster.admin.archive.archiver import Archiver
from zcluster.admin.archive.format import (
    Base,
    Listed,
    Setup,
    base_name,
    decode_head,
    decode_log,
    head_name,
    log_digest,
    log_name,
)
from zcluster.admin.archive.history import History
from zcluster.admin.archive.ledger import Ledger
from zcluster.admin.archive.reading import checking, log_indices, read_entries
from zcluster.admin.archive.source import Position
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Entry
from zcluster.errors import DamagedBackup, NoQuorum, StorageError
from zcluster.system.archive_progress import ArchiveProgress, BaseRequest

HOUR = 3_600_000
DAY = 24 * HOUR
KEEP = 7 * DAY


class Killed(BaseException):
    pass


class Logged(NamedTuple):
    entry: Entry
    state: bytes
    wall_ms: int
    true_ms: int
    is_write: bool


def applied(state, entry):
    return hashlib.sha256(state + entry.data).digest()


class InlineExecutor(Executor):
    def submit(self, job, *arguments):
        future = Future()
        future.set_result(job(*arguments))
        return future


class MemoryTarget:
    """Each change may fail before or after its effect, as `hazard` decides.

    `denies` tells from a request's method and name whether the credentials lack the right to it.
    """

    address = "s3://memory"

    def __init__(self, hazard):
        self.stored = {}
        self.stamps = Counter()
        self.requests = Counter()
        self.read_bytes = 0
        self.is_down = False
        self.denies = deny_nothing
        self.unlisted = set()
        self._hazard = hazard

    def _begin(self, method, name):
        self.requests[method] += 1
        self._hazard()
        if self.is_down:
            raise StorageError("the target is down")
        if self.denies(method, name):
            raise StorageError(f"cannot {method} {name}: AccessDenied")

    def create(self, name, content):
        self._begin("put", name)
        is_new = name not in self.stored
        self.stored.setdefault(name, content)
        self._hazard()
        return is_new

    def replace(self, name, content):
        self._begin("put", name)
        self.stored[name] = content
        self._hazard()

    def delete(self, name):
        self._begin("delete", name)
        self.stored.pop(name, None)
        self._hazard()

    def read(self, name):
        self._begin("get", name)
        if name not in self.stored:
            raise FileNotFoundError(name)
        self.read_bytes += len(self.stored[name])
        yield self.stored[name]

    def children(self, folder):
        return list(self.objects(folder))

    def objects(self, folder, after=""):
        self._begin("list", folder)
        return {
            name.removeprefix(f"{folder}/"): Listed(len(data), str(self.stamps[name]))
            for name, data in sorted(self.stored.items())
            if name.startswith(f"{folder}/") and name > f"{folder}/{after}" and name not in self.unlisted
        }


def deny_nothing(method, name):
    return False


def deny_puts(method, name):
    return method == "put"


def deny_everything(method, name):
    return True


class World:
    """The archiver's `Host` and `Source`. `log[i]` describes entry i."""

    cluster = "shop"

    def __init__(self, seed=0):
        self.random = random.Random(seed)
        self.target = MemoryTarget(self.hazard)
        self.owner = "original"
        self.now = 0
        self.wall_offset = 1_800_000_000_000
        self.log = [Logged(Entry(0, 0, KIND_NOOP, b""), b"", 0, 0, False)]
        self.first_kept = self.term = self.version = 1
        self.hold_from = 1
        self.cut_off_at = None  # if set, only a node with this index answers
        self.settings = {}
        self.ledger = None
        self.progress = ArchiveProgress(target=self.target.address)
        self.events = []
        self.inventory = {}
        self.request = BaseRequest()
        self.unsent = {}
        self.bases_built = 0
        self.is_damaged = False
        self.originals = {}
        self.jobs = []
        self.are_jobs_stuck = False
        self.fault_rate = 0.0
        self.hazards = 0
        self.planned_faults = {}
        self.archiver = None
        self.write()

    # -- what happens
    def hazard(self):
        self.hazards += 1
        if self.hazards in self.planned_faults:
            raise self.planned_faults[self.hazards]
        if self.random.random() < self.fault_rate:
            raise self.random.choice([Killed(), StorageError("no answer")])

    def _commit(self, frame, is_write=False):
        self.now += 1
        data = wire.encode_payload(wire.GROUP_FRAMES, self.wall_ms(), [frame]) if frame else b""
        entry = Entry(len(self.log), self.term, KIND_FRAMES if frame else KIND_NOOP, data)
        self.log.append(Logged(entry, applied(self.log[-1].state, entry), self.wall_ms(), self.now, is_write))

    def write(self, size=8):
        self._commit(wire.encode([7, 1, 0, [[wire.OP_PUT, "key", self.random.randbytes(size)]]]), is_write=True)

    def upkeep(self):
        operation = self.random.choice([[wire.OP_MARK], [wire.OP_REGISTER], [wire.OP_TICK, 1, 2, 3]])
        self._commit(wire.leader_frame([operation]))

    def elect(self):
        self.term += 1
        self._commit(None)

    def compact(self):
        self.first_kept = max(self.first_kept, self.hold_from)

    def lose_log(self):
        self.first_kept = len(self.log)

    def damage(self, name, how):
        """Delete an object, cut it short, flip a bit of it, or let it rot, which flips a bit and keeps its stamp."""
        self.is_damaged = True
        data = self.target.stored.pop(name)
        self.originals.setdefault(name, data)
        place = self.random.randrange(max(1, len(data)))
        if how == "truncate":
            self.target.stored[name] = data[:place]
        elif how != "delete" and data:
            self.target.stored[name] = data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :]
        if how != "rot":
            self.target.stamps[name] += 1

    def undo(self, *names):
        """Copy damaged objects back, by default all. A head that was written since then stays."""
        for name in names or list(self.originals):
            data = self.originals.pop(name)
            if not (name.endswith("head.json") and name in self.target.stored):
                self.target.stored[name] = data
                self.target.stamps[name] += 1

    def ask_for_base(self, damage=""):
        self.request = BaseRequest(number=self.request.number + 1, damage=damage)

    def stop(self):
        """Stop in order, as the archiver's process does. Return whether that has succeeded."""
        self.step()
        archiver = self.archiver
        if archiver is not None:
            archiver.finish()
            give_up = self.now + 30_000
            while (
                self.archiver is archiver and not archiver.is_finished and archiver.failures < 4 and self.now < give_up
            ):
                self.now += self.step()
        self.kill()
        return archiver is not None and archiver.is_finished

    def kill(self):
        self.archiver = None
        self.jobs = []
        self.unsent = {}

    def step(self):
        """Run the archiver, a new one if it is dead, and then its background jobs. Return its pause."""
        with suppress(Killed):
            self.archiver = self.archiver or Archiver(self, self, self.target, KEEP, self.progress)
            pause_ms = self.archiver.step()
            while self.jobs and not self.are_jobs_stuck:
                job, future = self.jobs.pop()
                try:
                    future.set_result(job())
                except (StorageError, NoQuorum) as error:
                    future.set_exception(error)
            return pause_ms
        self.kill()
        return 1000

    def run(self, span_ms=10_000):
        end = self.now + span_ms
        while self.now < end:
            self.now += self.step()

    def pass_days(self, days, action):
        for _ in range(days):
            self.now += DAY
            action()
            self.run()

    # -- Source
    def position(self):
        if self.cut_off_at is not None:
            return Position(index=self.cut_off_at)
        return Position(index=len(self.log) - 1, term=self.term, is_settled=True, version=self.version)

    def fetch(self, first, bytes_max, wanted_until=0):
        if self.random.random() < self.fault_rate:
            return []
        if first < self.first_kept:
            return None
        stop = min(first + self.random.randint(1, 3), self.position().index + 1)
        ballot = self.random.randrange(9)
        return [msgspec.structs.replace(logged.entry, epoch=ballot) for logged in self.log[first:stop]]

    # -- Host
    def wall_ms(self):
        return self.now + self.wall_offset

    def monotonic_ms(self):
        return self.now

    def new_history(self):
        return f"{'1d' * 16}/20270105-140300-{self.random.getrandbits(64) >> 32:08x}"

    def setup(self):
        return Setup(time_ms=self.wall_ms(), settings=self.settings, deployments=[])

    def load_ledger(self):
        return self.ledger and msgspec.json.decode(self.ledger, type=Ledger)

    def save_ledger(self, ledger):
        self.hazard()
        self.ledger = msgspec.json.encode(ledger)

    def load_inventory(self):
        return dict(self.inventory)

    def add_to_inventory(self, objects):
        self.inventory |= {known.name: known for known in objects}

    def replace_inventory(self, objects):
        self.inventory = {known.name: known for known in objects}

    def base_request(self):
        return self.request

    def new_executor(self, threads):
        return InlineExecutor()

    def report(self, progress):
        self.progress = progress

    def record(self, event, **facts):
        self.events.append(facts.get("code", event))

    def start(self, job):
        future = Future()
        self.jobs.append((job, future))
        return future

    def store_base(self, target, history, purpose):
        if purpose not in self.unsent:
            if self.cut_off_at is not None:
                raise NoQuorum("no leader")
            self.now += 1
            self.bases_built += 1
            last = self.log[-1]
            base = Base(index=last.entry.index, log_time_ms=last.wall_ms, created_ms=self.wall_ms(), blake2b="")
            self.unsent = {purpose: base}
        base = self.unsent[purpose]
        target.create(base_name(history, base), self.log[base.index].state)
        return self.unsent.pop(purpose, base)

    def verify_base(self, target, history, base):
        name = base_name(history, base)
        with checking(target, name):
            if b"".join(target.read(name)) != self.log[base.index].state:
                raise ValueError("it has another state")

    # -- the model
    def histories(self):
        return {name.removesuffix("/head.json") for name in self.target.stored if name.endswith("/head.json")}

    def head(self):
        name = head_name(self.progress.history)
        return decode_head(name, self.target.stored[name])

    def restorable(self):
        """Return the indices that can be restored. All that the head names must exist, and give the true states."""
        if self.progress.history not in self.histories():
            return set()
        head, objects = self.head(), self.target.stored
        states = {base.index: objects[base_name(head.history, base)] for base in head.bases}
        for chain in head.chains:
            index, digest = self._first_kept(head, chain), None
            while index <= chain.last_index:
                name = log_name(head.history, index)
                log = decode_log(name, objects[name])
                assert digest in (None, log.previous)
                digest = log_digest(objects[name])
                for entry in log.entries:
                    if index - 1 in states:
                        states[index] = applied(states[index - 1], entry)
                    index += 1
            assert index == chain.last_index + 1 and digest in (None, chain.digest)
        assert all(state == self.log[index].state for index, state in states.items())
        return set(states)

    def _first_kept(self, head, chain):
        """Return the first log that must be intact. Damage before a chain's first base does no harm, and may stay."""
        if not self.is_damaged:
            return chain.first_index
        bases = [base.index for base in head.bases if base.index >= chain.first_index - 1]
        if not bases or bases[0] >= chain.last_index:
            return chain.last_index + 1
        logs = [int(name[-20:]) for name in self.target.stored if name.startswith(f"{head.history}/log/")]
        return max(first for first in logs if chain.first_index <= first <= bases[0] + 1)

    def restore(self, index=None):
        """Read the archive with a restore's own code. Return the index reached, or None. No state may be wrong."""
        target = MemoryTarget(lambda: None)
        target.stored = self.target.stored
        try:
            history = History(self.head(), log_indices(target, self.progress.history), [])
        except KeyError, ValueError:
            return None
        spans = [span for span in history.ranges() if index is None or span.first_index <= index <= span.last_index]
        for span in spans[-1:]:
            wanted = index or span.last_index
            for base in reversed([base for base in span.bases if base.index <= wanted]):
                reached, state = base.index, target.stored.get(base_name(history.name, base))
                if state != self.log[reached].state:  # a real base has a checksum
                    continue
                with suppress(DamagedBackup):
                    for entries in read_entries(target, history, span.chain, reached):
                        for entry in entries:
                            reached, state = reached + 1, applied(state, entry)
                            assert state == self.log[reached].state
                return wanted if reached >= wanted else None
        return None

    def restores_latest(self):
        return (self.restore() or 0) >= self.writes()[-1].entry.index

    def writes(self):
        return [logged for logged in self.log if logged.is_write]

    def is_archived(self):
        last_write = self.writes()[-1].entry.index
        return min(max(self.restorable(), default=0), self.progress.index) >= last_write
