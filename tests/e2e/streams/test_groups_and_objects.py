"""Consumer groups and replicated objects among real processes, while consumers, callers and leaders are killed."""

from __future__ import annotations

import asyncio
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import zcluster
from tests.depth import SEED, deep
from tests.polling import until
from zcluster.objects import Replicated

ROOT = Path(__file__).parents[3]
WATCHDOG_S = 90.0

CONSUMER = """
import os, sys, zcluster
with zcluster.connect(sys.argv[1]) as client:
    name = sys.argv[2]
    with client.stream(name).group("g", partitions=4, batch_size=5, ttl=2, attempts=int(sys.argv[3]),
                                   dead_letters=name + "/dead") as group:
        for batch in group:
            try:
                with batch.transaction() as step:
                    if any(record.value == b"kill" for record in batch):
                        os._exit(9)
                    step.increment(name + "/sum", sum(int(record.value) for record in batch))
                    pairs = [(record.key, record.value) for record in batch]
                    client.stream(name + "/copy").append_all(pairs, transaction=step)
            except (zcluster.LeaseExpired, zcluster.Unknown, zcluster.NoQuorum, zcluster.Timeout):
                pass
"""

PAUSED = """
import sys, zcluster
with zcluster.connect(sys.argv[1]) as client, client.stream("paused").group("g", ttl=1) as group:
    batch = group.next()
    print("holding", flush=True)
    sys.stdin.readline()
    try:
        with batch.transaction() as step:
            step.increment("paused/count", len(batch))
    except zcluster.LeaseExpired:
        print("refused", flush=True)
"""

CALLER = """
import itertools, sys, zcluster, zcluster.objects.caller
zcluster.objects.caller.SNAPSHOT_COST_MIN = 4096

class Tickets:
    def __init__(self):
        self.names = []

    def take(self, name):
        self.names.append(name)
        return len(self.names)

with zcluster.connect(sys.argv[1]) as client:
    tickets = zcluster.objects.Replicated(client, "killed", Tickets, timeout=90)
    for count in itertools.count():
        name = f"{sys.argv[2]}.{count}"
        print(name, tickets.take(name), flush=True)
"""


class Tickets:
    def __init__(self):
        self.names = []

    def take(self, name):
        self.names.append(name)
        return len(self.names)


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        yield client


@contextmanager
def program(source: str, *arguments: object) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", source, *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.medium(guide="streams.md")
def test_sums_are_exact_and_keys_in_order_while_consumers_and_leaders_are_killed(cluster, client):
    chance, numbers, copy = random.Random(SEED), client.stream("numbers"), client.stream("numbers/copy")
    numbers.configure(until_consumed=True)
    sent: list[tuple[str, bytes]] = []
    with ExitStack() as stack:
        consumers = [stack.enter_context(program(CONSUMER, cluster.directory, "numbers", 1000))]
        for _ in range(deep(2)):
            consumers.append(stack.enter_context(program(CONSUMER, cluster.directory, "numbers", 1000)))
            until(lambda: len({held.member for held in numbers.group("g").info().partitions} - {None}) >= 2)
            copied = copy.info().end
            sent += (more := [(chance.choice("abcdefgh"), b"%d" % (len(sent) + n)) for n in range(500)])
            numbers.append_all(more, timeout=WATCHDOG_S)
            until(lambda copied=copied: copy.info().end > copied)
            consumers.pop(0).kill()
            cluster.wait_leader().kill()
            cluster.start()
        until(lambda: numbers.info().first == len(sent))

    assert client.kv.get("numbers/sum") == b"%d" % sum(range(len(sent)))
    copies = [(record.key, record.value) for record in copy.read()]
    assert sorted(copies, key=lambda pair: pair[0]) == sorted(sent, key=lambda pair: pair[0])


def test_sleeping_members_wake_for_a_record_after_a_failover_and_when_their_client_closes(cluster, client):
    def consume() -> None:
        with stream.group("g", partitions=2) as group:
            members.append(group._member)
            for batch in group:
                values.extend(record.value for record in batch)
                batch.commit(WATCHDOG_S)

    stream, members, values = client.stream("sleepers"), [], []
    with ThreadPoolExecutor(2) as pool, client:
        consumers = [pool.submit(consume) for _ in range(2)]
        until(
            lambda: (
                len(members) == 2 and all(member._notices and len(member._held.partitions) == 1 for member in members)
            )
        )
        cluster.wait_leader().kill()
        stream.append_all([b"0", b"1"], timeout=WATCHDOG_S)
        cluster.start()
        until(lambda: set(values) == {b"0", b"1"} and all(member._notices for member in members))
    assert [type(consumer.exception()) for consumer in consumers] == [zcluster.Closed] * 2


def test_a_record_that_kills_its_process_goes_to_the_dead_letters_alone(cluster, client):
    client.stream("poison").append_all([("ada", value) for value in (b"1", b"kill", b"2")])
    for _ in range(2):
        with program(CONSUMER, cluster.directory, "poison", 2) as consumer:
            assert consumer.wait(WATCHDOG_S) == 9
    group = client.stream("poison").group("g")
    until(lambda: [(record.offset, record.attempts) for record in group.info().blocked] == [(1, 2)])

    with program(CONSUMER, cluster.directory, "poison", 2):
        until(lambda: group.lag() == 0)

    assert client.kv.get("poison/sum") == b"3"
    assert [record.value for record in client.stream("poison/dead").read()] == [b"kill"]


def test_a_member_that_was_paused_and_replaced_cannot_commit(cluster, client):
    client.stream("paused").append(b"")
    with program(PAUSED, cluster.directory) as paused, client.stream("paused").group("g") as group:
        assert paused.stdout.readline() == "holding\n"
        paused.send_signal(signal.SIGSTOP)
        batch = group.next(WATCHDOG_S)
        paused.send_signal(signal.SIGCONT)
        assert paused.communicate("\n", WATCHDOG_S)[0] == "refused\n"
        with batch.transaction() as step:
            step.increment("paused/count", len(batch))
    assert client.kv.get("paused/count") == b"1"


@pytest.mark.deep(keep=["2"])
@pytest.mark.parametrize("leases", [2, 10])
def test_a_batch_may_take_many_leases_while_other_members_come_and_go(client, leases):
    stream, ttl = client.stream(f"slow-{leases}"), 2
    with stream.group("g", partitions=2, ttl=ttl) as slow, stream.group("g") as other:
        stream.append_all([b"", b""])
        batch, ends_at = slow.next(WATCHDOG_S), time.monotonic() + leases * ttl  # `slow` holds both partitions
        while time.monotonic() < ends_at:
            with other:
                other.next(WATCHDOG_S).commit()
            stream.append_all([b"", b""])
            time.sleep(ttl / 3)
        batch.commit()


def test_until_consumed_keeps_what_any_group_has_not_read(client):
    async def main():
        stream = client.aio.stream("kept")
        await stream.configure(until_consumed=True)
        await stream.append_all([b"%d" % number for number in range(6)])
        async with stream.group("slow", batch_size=2) as slow, stream.group("fast") as fast:
            await (await fast.next()).commit()
            assert (await stream.info()).first == 0
            await (await slow.next()).commit()
            assert (await stream.info()).first == 2
            assert [(info.name, info.lag) for info in await stream.groups()] == [("fast", 0), ("slow", 4)]
            await slow.delete()
            assert (await stream.info()).first == 6

    asyncio.run(main())


@zcluster.job(name="ship")
def ship(order: int) -> None: ...


def test_a_job_is_enqueued_only_with_the_commit(client):
    client.stream("shipped").append(b"")
    jobs = client.jobs
    with client.stream("shipped").group("g") as group:
        batch = group.next()
        with pytest.raises(ValueError), batch.transaction() as step:
            jobs.options(id="failed", transaction=step).enqueue(ship, 1)
            raise ValueError
        with batch.transaction() as step:
            jobs.options(id="committed", transaction=step).enqueue(ship, 1)
    assert ([job.id for job in jobs.list("waiting")], group.lag()) == (["committed"], 0)


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_child_is_a_member_of_its_own(client):
    stream = client.stream("forked")
    stream.append(b"")
    with stream.group("g") as group:
        batch = group.next()
        if (child := os.fork()) == 0:
            try:
                group.close()
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        batch.commit()
        assert group.lag() == 0


@pytest.mark.medium(guide="streams.md")
def test_an_object_keeps_every_acknowledged_call_while_callers_and_leaders_are_killed(cluster, client):
    lines = []
    for round_ in range(deep(1)):
        with ExitStack() as stack:
            callers = [stack.enter_context(program(CALLER, cluster.directory, f"{round_}{name}")) for name in "ab"]
            lines += [caller.stdout.readline() for caller in callers for _ in range(30)]
            cluster.wait_leader().kill()
            end = client.stream("zcluster/objects/killed").info(timeout=WATCHDOG_S).end
            until(lambda end=end: client.stream("zcluster/objects/killed").info().end > end + 60)
            for caller in callers:
                assert caller.poll() is None
                caller.kill()
                lines += [line for line in caller.stdout if line.endswith("\n")]
        cluster.start()

    names = Replicated(client, "killed", Tickets).names
    assert len(set(names)) == len(names) >= len(lines)
    assert all(names[int(number) - 1] == name for name, number in map(str.split, lines))


def test_the_guide_to_objects_runs(tmp_path):
    guide = (ROOT / "docs/streams.md").read_text().partition("\n## Replicated objects\n")[2]
    module, *programs = re.findall(r"```py\n(.*?)```", guide, re.DOTALL)
    assert len(programs) == 2
    (tmp_path / "tickets.py").write_text(module)
    for source in programs:
        (tmp_path / "program.py").write_text(source)
        subprocess.run([sys.executable, "-W", "error", "program.py"], cwd=tmp_path, timeout=WATCHDOG_S, check=True)
