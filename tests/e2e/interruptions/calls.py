"""Each kind of blocking call, with a model of its effects that shares no code with the client.

A call gets a unique token. `call` asserts that the answer is its own, and `applied` counts the effects of each token,
as a client that was never interrupted sees them.
"""

import itertools
from collections import Counter

import pytest

import zcluster
from tests.e2e.interruptions import deployed
from zcluster.coordination import Lock
from zcluster.objects import Replicated, interrupts

WAIT_S = 60


class Calls:
    """One kind of call.

    Attributes:
        modules: The modules whose lines the default run interrupts. It leaves the lower layers to other kinds.
        may_refuse_handlers: A handler's call would have to wait for the call that it has interrupted.
    """

    modules = ("",)
    may_refuse_handlers = False

    def __init__(self, client, witness, name, folder):
        self.client = client
        self.witness = witness
        self.name = name
        self.path = folder / name
        self.open()

    def open(self):
        pass

    def prepare(self, token):
        """Do what must precede a call, without interruption."""

    def call(self, token):
        raise AssertionError("a subclass makes the call")

    def call_from_handler(self, token):
        self.prepare(token)
        self.call(token)

    def call_from_finalizer(self, token):
        self.call_from_handler(token)

    def finish(self):
        """Do what must follow a call, whether or not it was interrupted."""

    def applied(self):
        """Return how often each token took effect, or None for calls that check everything themselves."""
        return None

    def check_at_end(self):
        pass

    def counters(self):
        prefix = f"{self.name}/"
        return Counter({key.removeprefix(prefix): int(count) for key, count in self.witness.kv.list(prefix).items()})


# -- the store --------------------------------------------------------------------------------------------------------
class Increment(Calls):
    def call(self, token):
        amount = int(token)
        assert self.client.kv.increment(f"{self.name}/{token}", amount, timeout=WAIT_S) == amount

    def applied(self):
        return Counter({token: total // int(token) for token, total in self.counters().items()})


class Get(Calls):
    modules = ("zcluster.client.kv", "zcluster.client.requests", "zcluster.client.lanes", "zcluster.transport.lanes")

    def prepare(self, token):
        self.witness.kv.put(f"{self.name}/{token}", token.encode(), timeout=WAIT_S)

    def call(self, token):
        assert self.client.kv.get(f"{self.name}/{token}", timeout=WAIT_S) == token.encode()


class CachedGet(Calls):
    """Each call finds an outdated copy, reads again, and then finds a valid one."""

    modules = ("zcluster.transport.cached_reads",)

    def prepare(self, token):
        key = f"{self.name}/{token}"
        assert self.client.kv.get(key, consistency="cached", timeout=WAIT_S) is None
        self.witness.kv.put(key, token.encode(), timeout=WAIT_S)

    def call(self, token):
        for _ in range(2):
            assert self.client.kv.get(f"{self.name}/{token}", consistency="cached", timeout=WAIT_S) == token.encode()


class Transaction(Calls):
    modules = ("zcluster.client.kv",)

    def call(self, token):
        transaction = self.client.kv.transaction()
        count = transaction.increment(f"{self.name}/{token}")
        assert transaction.commit(timeout=WAIT_S)
        assert count.result() == 1

    def applied(self):
        return self.counters()


class Leasing(Calls):
    modules = ("zcluster.client.kv", "zcluster.client.standing")

    def call(self, token):
        with self.client.lease(ttl=WAIT_S, timeout=WAIT_S) as lease:
            self.client.kv.put(f"{self.name}/{token}", b"", lease=lease, timeout=WAIT_S)
        assert self.client.kv.get(f"{self.name}/{token}", timeout=WAIT_S) is None


class Locking(Calls):
    modules = ("zcluster.coordination",)
    may_refuse_handlers = True

    def open(self):
        self.lock = Lock(self.client, self.name, ttl=10 * WAIT_S, timeout=WAIT_S)
        self.fencing_tokens = []

    def call(self, token):
        with self.lock as fencing_token:
            self.fencing_tokens.append(fencing_token)

    def finish(self):
        assert not self.lock.held

    def check_at_end(self):
        assert self.fencing_tokens == sorted(set(self.fencing_tokens))
        with Lock(self.witness, self.name, timeout=WAIT_S):
            pass


# -- iterators, which must neither lose nor repeat an item ------------------------------------------------------------
class Iterating(Calls):
    """Each call takes the next of the numbers 0, 1, 2 and so on."""

    def __init__(self, *arguments):
        self.taken = []
        self.produced = 0
        self.expected = 0
        super().__init__(*arguments)

    def prepare(self, token):
        self.expected += 1
        while self.produced < self.expected:
            self.produce(str(self.produced).encode())
            self.produced += 1

    def produce(self, value):
        pass

    def finish(self):
        self.expected = len(self.taken)

    def check_at_end(self):
        assert sorted(self.taken) == list(range(len(self.taken)))


class Watching(Iterating):
    def open(self):
        self.watch = self.client.kv.watch(f"{self.name}/")
        self.start = self.watch.revision

    def produce(self, value):
        self.witness.kv.put(f"{self.name}/key", value, timeout=WAIT_S)

    def call(self, token):
        self.taken.append(int(self.watch.next(WAIT_S).value))

    def call_from_finalizer(self, token):
        with self.client.kv.watch(f"{self.name}/", since=self.start) as own:  # a watch has one reader at a time
            assert own.next(WAIT_S).value == b"0"


class Reading(Iterating):
    modules = ("zcluster.streams", "zcluster.client.question", "zcluster.client.connection")

    def open(self):
        self.reader = self.client.stream(self.name).read(0, follow=True)

    def produce(self, value):
        if int(value) % 3 == 0:  # so some records come from the reader's buffer
            values = [str(int(value) + more).encode() for more in range(3)]
            self.witness.stream(self.name).append_all(values, timeout=WAIT_S)

    def call(self, token):
        for record in self.reader:
            self.taken.append(int(record.value))
            break

    def call_from_handler(self, token):
        assert self.client.stream(self.name).read(0).next(WAIT_S).value == b"0"


class TakingItems(Iterating):
    modules = ("zcluster.actors", "zcluster.client.shield")

    def open(self):
        self.items = self.client.actor(deployed.Clerk).count_up().result(WAIT_S)

    def call(self, token):
        for item in self.items:
            self.taken.append(item)
            break


class TakingBatches(Iterating):
    modules = ("zcluster.streams.groups",)
    may_refuse_handlers = True

    def open(self):
        self.group = self.client.stream(self.name).group("readers", batch_size=1, ttl=WAIT_S)
        self.batch = None

    def produce(self, value):
        self.witness.stream(self.name).append(value, timeout=WAIT_S)

    def call(self, token):
        self.batch = self.group.next(WAIT_S)

    def call_from_handler(self, token):
        self.group.lag()

    def finish(self):
        if self.batch is not None:
            assert self.batch.attempt == 1
            self.taken.append(int(self.batch[0].value))
            self.batch.commit(WAIT_S)
            self.batch = None
        super().finish()


# -- streams, objects and jobs ----------------------------------------------------------------------------------------
class Append(Calls):
    modules = ("zcluster.streams", "zcluster.coordination")

    def open(self):
        self.offsets = {}

    def call(self, token):
        self.offsets[token] = self.client.stream(self.name).append(token.encode(), timeout=WAIT_S)

    def applied(self):
        tokens = [record.value.decode() for record in self.witness.stream(self.name).read()]
        assert {token: tokens[offset] for token, offset in self.offsets.items()} == {one: one for one in self.offsets}
        return Counter(tokens)


class Commit(Calls):
    """After an interruption the consumer commits the batch again, as it may after `Unknown`."""

    modules = ("zcluster.streams.groups", "contextlib")

    def open(self):
        self.group = self.client.stream(self.name).group("counters", batch_size=1, ttl=WAIT_S)
        self.tokens = []

    def prepare(self, token):
        self.tokens.append(token)
        self.witness.stream(self.name).append(token.encode(), timeout=WAIT_S)
        self.batch = self.group.next(WAIT_S)
        self.is_committed = False
        assert self.batch[0].value == token.encode()

    def call(self, token):
        with self.batch.transaction(WAIT_S) as transaction:
            transaction.increment(f"{self.name}/{token}")
        self.is_committed = True

    def call_from_handler(self, token):
        self.group.lag()

    def finish(self):
        if not self.is_committed:
            try:
                self.call(self.tokens[-1])
            except zcluster.InvalidInput as error:
                assert "already committed" in str(error)

    def check_at_end(self):
        assert self.counters() == Counter(self.tokens)


class ObjectCall(Calls):
    modules = ("zcluster.objects",)

    def open(self):
        self.ledger = Replicated(self.client, self.name, deployed.Ledger, timeout=WAIT_S)
        self.begun = 0
        self.counts = []

    def call(self, token):
        self.begun += 1
        answer, count = self.ledger.add(token)
        assert answer == token
        self.counts.append(count)

    def call_from_finalizer(self, token):
        if interrupts.thread.method is None:
            return self.call(token)
        with pytest.raises(zcluster.NotSupported, match="uses a handle"):  # it counts as the method's own call
            self.call(token)
        raise zcluster.Conflict("refused")

    def check_at_end(self):
        total = Replicated(self.witness, self.name, deployed.Ledger, timeout=WAIT_S).count
        assert len(set(self.counts)) == len(self.counts)
        assert max(self.counts) <= total <= self.begun
        assert self.ledger.count == total


class Enqueue(Calls):
    modules = ("zcluster.jobs",)

    def call(self, token):
        self.client.jobs.options(queue=self.name).enqueue(deployed.echo, token)

    def applied(self):
        jobs = self.witness.jobs.describe(queue=self.name, limit=100_000)
        return Counter(job.args[0] for job in jobs)


class JobResult(Calls):
    modules = ("zcluster.jobs",)

    def open(self):
        self.jobs = {}

    def prepare(self, token):
        self.jobs[token] = self.client.jobs.enqueue("deployed:echo", token)

    def call(self, token):
        assert self.jobs[token].result(WAIT_S) == token


# -- tasks, actors and services ---------------------------------------------------------------------------------------
class Noting(Calls):
    def applied(self):
        return Counter(self.path.read_text().split())


class Task(Noting):
    modules = ("zcluster.api", "zcluster.tasks")

    def call(self, token):
        assert self.client.submit(deployed.note, str(self.path), token).result(WAIT_S) == token


class ChangedTask(Noting):
    """The function is new each time, so that it is pickled, and it has a future among its arguments."""

    modules = ("zcluster.tasks.client", "zcluster.tasks.shipping.program")

    def call(self, token):
        path = str(self.path)
        first = self.client.submit(str, token)
        assert self.client.submit(lambda given: deployed.note(path, given), first).result(WAIT_S) == token


class WaitForTasks(Noting):
    modules = ("zcluster.tasks.client.completion", "threading")

    def call(self, token):
        futures = [self.client.submit(deployed.note, str(self.path), token), self.client.submit(str, token)]
        assert self.client.wait(futures[:1], WAIT_S) == (set(futures[:1]), set())
        assert [future.result() for future in self.client.as_completed(futures, WAIT_S)] == [token, token]


class Map(Calls):
    modules = ("zcluster.tasks.client.map", "zcluster.tasks.client.chunks")

    def call(self, token):
        words = [f"{token}-{number}" for number in range(3)]
        assert list(self.client.map(str, itertools.chain(words), timeout=WAIT_S)) == words


class ActorCall(Noting):
    modules = ("zcluster.actors",)

    def open(self):
        self.clerk = self.client.actor(deployed.Clerk)

    def call(self, token):
        assert self.clerk.note(str(self.path), token).result(WAIT_S) == token


class ServiceCall(Noting):
    modules = ("zcluster.services",)

    def call(self, token):
        assert self.client.service("Desk").note(str(self.path), token).result(WAIT_S) == token


SERVED_IN_FINALIZERS = (Increment, Get, Transaction, Leasing, Append, Enqueue, JobResult)
KINDS = [
    Increment,
    Get,
    CachedGet,
    Transaction,
    Leasing,
    Locking,
    Watching,
    Append,
    Reading,
    TakingBatches,
    Commit,
    ObjectCall,
    Enqueue,
    JobResult,
    Task,
    ChangedTask,
    WaitForTasks,
    Map,
    ActorCall,
    TakingItems,
    ServiceCall,
]
