"""Generated programs give the same results on PostgreSQL as on a cluster, and concurrent ones keep their invariants."""

from __future__ import annotations

import asyncio
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial

import pytest

import zcluster
from tests.adapters.postgres_server import new_schema
from tests.depth import deep

LONG = "a/" + "é" * 1_000  # longer than the part of a key that the index holds
KEYS = ["", "a", "a/1", "a/2", "a/\0", "a/\U0010ffff", "b", "b/1", LONG, LONG + "z", LONG + "a", LONG + "m" * 900]
PREFIXES = ["", "a", "a/", "b/", LONG, LONG + "m", "c"]
VALUES = [b"", b"1", b"-7", b"text", b"9223372036854775807"]


def key_call(chance: random.Random, leases: list, *, in_batch: bool):
    """Return a function that makes one call on a store, a pipeline or a transaction."""
    key, prefix, value = chance.choice(KEYS), chance.choice(PREFIXES), chance.choice(VALUES)
    ttl, after, limit = chance.choice([1_000, 5_000]), chance.choice([None, *KEYS]), chance.choice([None, 1, 2])
    lease = chance.choice(leases)
    calls = [
        lambda kv: kv.put(key, value),
        lambda kv: kv.put(key, value),
        lambda kv: kv.put(key, value, ttl=ttl),
        lambda kv: kv.put(key, value, lease=lease),
        lambda kv: kv.get(key, meta=True),
        lambda kv: kv.delete(key),
        lambda kv: kv.append(key, value),
        lambda kv: kv.increment(key, 2),
        lambda kv: kv.increment(key, ttl=ttl),
        lambda kv: kv.renew(key, ttl),
        lambda kv: kv.renew(key),
        lambda kv: kv.list(prefix, after=after, limit=limit),
        lambda kv: kv.count(prefix),
        lambda kv: kv.delete_prefix(prefix or "b"),
    ]
    if not in_batch:
        calls.append(lambda kv: kv.cas(key, chance.choice([None, *VALUES]), chance.choice([None, value])))
    return chance.choice(calls)


def pipeline(client: zcluster.Client, chance: random.Random, leases: list) -> list:
    batch = client.kv.pipeline()
    results = []
    for _ in range(chance.randrange(1, 9)):
        if chance.random() < 0.1:
            results.append(batch.revoke(leases.pop(0)))
            leases.append(client.lease(3_000))
        results.append(key_call(chance, leases, in_batch=True)(batch))
    outcome(batch.execute)
    return [outcome(result.result) for result in results]


def transaction(client: zcluster.Client, chance: random.Random, leases: list) -> tuple:
    step = client.kv.transaction()
    if chance.random() < 0.4:
        step.compare(chance.choice(KEYS), chance.choice([None, *VALUES]))
    for _ in range(chance.randrange(6)):
        if chance.random() < 0.3:
            stream = client.stream(chance.choice("st"))
            expect = chance.choice([None, None, stream.info().end, stream.info().end + 1])
            stream.append_all([b"in"] * chance.randrange(3), expect=expect, transaction=step)
        else:
            key_call(chance, leases, in_batch=True)(chance.choice([step, step, step.otherwise]))
    return tuple(step.commit())


def stream_call(client: zcluster.Client, chance: random.Random) -> object:
    stream = client.stream(chance.choice("st"))
    offset = max(0, stream.info().end + chance.randrange(-6, 2))
    calls = [
        partial(stream.append, chance.choice(VALUES), key=chance.choice([None, "k"])),
        partial(stream.append, b"expected", expect=offset),
        partial(stream.append_all, [b"x" * chance.randrange(90)] * chance.randrange(5)),
        partial(stream.trim, offset),
        lambda: [(record.offset, record.key, record.value) for record in stream.read(offset)],
        lambda: stream.configure(max_bytes=chance.choice([None, 300, 900]))._replace(id=0),
        lambda: chance.random() < 0.2 and stream.delete(),
    ]
    return chance.choice(calls)()


def outcome(call) -> object:
    try:
        result = call()
    except zcluster.Error as error:
        return type(error), str(error)
    return list(result.items()) if isinstance(result, dict) else result


def run_program(client: zcluster.Client, seed: int, steps: int) -> list:
    chance = random.Random(seed)
    leases = [client.lease(3_000), client.lease(3_000)]
    kinds = [
        lambda: key_call(chance, leases, in_batch=False)(client.kv),
        partial(pipeline, client, chance, leases),
        partial(transaction, client, chance, leases),
        partial(stream_call, client, chance),
    ]
    first = client.kv.revision()
    with client.kv.watch(previous=True) as watch:
        seen = []
        for _ in range(steps):
            seen.append(outcome(chance.choice(kinds)))
            key = chance.choice(KEYS)
            seen.append((client.kv.get(key, meta=True), round(client.kv.ttl(key) or 0, -3)))
        seen.append([info._replace(id=0) for info in client.streams()])
        changes = [watch.next(30) for _ in range(client.kv.revision() - first)]
    return [*seen, *((*change, change.previous) for change in changes)]


@pytest.mark.parametrize("seed", range(deep(1)))
def test_generated_program_has_a_clusters_results(postgres, seed):
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        expected = run_program(client, seed, 500)
    with zcluster.connect(postgres.address()) as client:
        found = run_program(client, seed, 500)
    for step, (ours, clusters) in enumerate(zip(found, expected, strict=True)):
        assert ours == clusters, step


def transfer(client: zcluster.Client, chance: random.Random) -> None:
    """Move a unit between two accounts, log that in a stream, and note in a range how many notes it had."""
    source, target = (f"account/{number}" for number in chance.sample(range(4), 2))
    step = client.kv.transaction()
    step.increment(source, -1)
    step.increment(target)
    client.stream("transfers").append(f"{source} {target}".encode(), transaction=step)
    notes = step.count("note/")
    step.put(note := f"note/{chance.random()}", b"")
    step.commit(60)
    client.kv.put(f"count/{notes.result()}", note.encode(), timeout=60)


@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
def test_concurrent_writers_apply_once_while_their_connections_are_killed(postgres, isolation):
    schema, rounds, writers = new_schema(), deep(20), 4
    options = "options=-c%20default_transaction_isolation%3D" + isolation.replace(" ", "%5C%20")
    ended = threading.Event()

    def kill_connections() -> None:
        while not ended.wait(0.15):
            postgres.execute(
                "select pg_terminate_backend(pid) from pg_stat_activity where starts_with(application_name, %s)", schema
            )

    def write(client: zcluster.Client, seed: int) -> list[int]:
        async def tickets() -> list[int]:
            return await asyncio.gather(*(client.aio.kv.increment("ticket", timeout=60) for _ in range(rounds)))

        chance = random.Random(seed)
        for _ in range(rounds):
            transfer(client, chance)
        return asyncio.run(tickets())

    with ExitStack() as stack, ThreadPoolExecutor(writers + 1) as pool:
        addresses = [f"{postgres.address(schema)}&application_name={schema}{n}&{options}" for n in range(writers)]
        clients = [stack.enter_context(zcluster.connect(address)) for address in addresses]  # each has its connections
        watch = clients[0].kv.watch()
        killer = pool.submit(kill_connections)
        try:
            tickets = [ticket for drawn in pool.map(write, clients, range(writers)) for ticket in drawn]
        finally:
            ended.set()
            killer.result()
        kv = clients[0].kv
        assert sorted(tickets) == list(range(1, writers * rounds + 1))
        assert set(kv.list("count/")) == {f"count/{number}" for number in range(writers * rounds)}
        balances = dict.fromkeys(kv.list("account/"), 0)
        for record in clients[0].stream("transfers").read():
            source, target = record.value.decode().split()
            balances[source] -= 1
            balances[target] += 1
        assert {key: int(value) for key, value in kv.list("account/").items()} == balances
        changes = [watch.next(30) for _ in range(kv.revision())]
        assert [change.revision for change in changes] == list(range(1, 5 * writers * rounds + 1))
        assert {change.key: change.value for change in changes} == kv.list()
