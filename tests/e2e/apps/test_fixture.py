"""The fixture `zcluster_jobs` with consumers and services."""

import pytest

import zcluster

pytestmark = pytest.mark.zcluster(nodes=1, workers=1)


@zcluster.service
class Adder:
    def add(self, numbers: list[int]) -> int:
        return sum(numbers)


@zcluster.job
def confirm(order: int) -> None:
    zcluster.current_job().client.stream("confirmed").append(b"%d" % order)


@zcluster.consumer("orders", group="confirming", attempts=1)
def enqueue_confirmations(batch) -> None:
    with batch.transaction() as step:
        for record in batch:
            batch.client.jobs.options(transaction=step).enqueue(confirm, int(record.value))


@zcluster.consumer("confirmed", group="adding")
async def add_up(batch) -> None:
    total = await batch.client.service(Adder).add([int(record.value) for record in batch])
    await batch.client.kv.increment("total", total)


def test_wait_follows_jobs_and_consumers_and_fails_at_a_bad_record(zcluster_cluster, zcluster_jobs) -> None:
    zcluster_jobs.run()
    client = zcluster_jobs.client
    client.stream("orders").append_all([b"1", b"2"])
    assert len(zcluster_jobs.wait()) == 2
    assert client.kv.get("total") == b"3"

    client.stream("orders").append(b"three")
    with pytest.raises(AssertionError, match="orders/confirming is blocked by the record at offset 2: ValueError"):
        zcluster_jobs.wait()
    zcluster_jobs.wait(allow_failures=True)
