"""`unique` and `id` hold within one transaction as they do between separate calls."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import zcluster


@pytest.fixture(scope="module")
def shared() -> Iterator[zcluster.Client]:
    with zcluster.LocalCluster(nodes=1, workers=1, durability="none") as cluster, cluster.connect() as client:
        yield client


@pytest.fixture
def client(shared: zcluster.Client) -> zcluster.Client:
    shared.kv.delete_prefix("zcluster/job")
    return shared


@pytest.mark.parametrize("is_together", [False, True])
def test_a_repeat_returns_the_first_job(client: zcluster.Client, is_together: bool) -> None:
    calls = [
        {"unique": "u", "id": "a/1"},
        {"unique": "u"},
        {"unique": "u", "id": "b"},
        {"unique": "v", "id": "a/1"},
        {"unique": "v"},
        {"id": "b"},
        {"unique": "u", "id": "b"},
        {"unique": "u", "id": "a/1", "queue": "other"},
    ]
    transaction = client.kv.transaction() if is_together else None
    jobs = client.jobs.options(transaction=transaction)
    handles = [jobs.options(**options).enqueue("a:f", number) for number, options in enumerate(calls)]
    assert transaction is None or transaction.commit()
    assert [job.info().args[0] for job in handles] == [0, 0, 0, 0, 4, 5, 0, 7]
    assert len(client.jobs.list()) == 4


def test_an_id_meets_a_job_of_enqueue_many(client: zcluster.Client) -> None:
    transaction = client.kv.transaction()
    jobs = client.jobs.options(transaction=transaction)
    (first,) = jobs.enqueue_many("a:f", [(1,)])
    assert jobs.options(id=first.id).enqueue("a:f", 2) == first
    assert transaction.commit() and first.info().args == [1]


def test_a_stored_holder_still_fails_the_transaction(client: zcluster.Client) -> None:
    client.jobs.options(unique="u").enqueue("a:f")
    transaction = client.kv.transaction()
    jobs = client.jobs.options(transaction=transaction, id="a")
    jobs.enqueue("a:f")
    jobs.options(unique="u").enqueue("a:f")
    assert not transaction.commit()
    with pytest.raises(zcluster.InvalidInput, match="was committed"):
        jobs.enqueue("a:f")


def test_concurrent_repeats_make_one_job(client: zcluster.Client) -> None:
    async def main() -> None:
        transaction = client.aio.kv.transaction()
        jobs = client.aio.jobs.options(transaction=transaction, unique="u")
        handles = await asyncio.gather(*(jobs.enqueue("a:f") for _ in range(5)))
        assert await transaction.commit()
        assert {job.id for job in handles} == {job.id for job in await client.aio.jobs.list()} == {handles[0].id}

    asyncio.run(main())


@pytest.mark.parametrize("is_together", [False, True])
@pytest.mark.parametrize("option", ["id", "unique"])
def test_a_job_of_another_function_is_a_conflict(client: zcluster.Client, option: str, is_together: bool) -> None:
    transaction = client.kv.transaction() if is_together else None
    jobs = client.jobs.options(transaction=transaction, **{option: "order-17"})
    first = jobs.enqueue("a:charge")
    with pytest.raises(zcluster.Conflict, match="calls a:charge and not a:ship"):
        jobs.enqueue("a:ship")
    assert transaction is None or transaction.commit()
    assert client.jobs.list() == [first]
