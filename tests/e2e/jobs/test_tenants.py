"""Modules that give one function different queues keep their jobs apart."""

from __future__ import annotations

from types import ModuleType

import pytest

import zcluster

WAIT_S = 60


def tenant_module(tenant: str, queue: str, concurrency: int | None) -> ModuleType:
    @zcluster.job(name="shop:bill", queue=queue, concurrency=concurrency)
    def bill() -> str:
        return tenant

    module = ModuleType(tenant)
    vars(module)["bill"] = bill
    return module


@pytest.mark.parametrize("concurrency", [None, 1])
def test_jobs_wait_for_their_own_module_and_follow_it_to_a_new_queue(concurrency: int | None) -> None:
    north = tenant_module("north", "north", concurrency)
    south = tenant_module("south", "south", concurrency)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        jobs = client.jobs
        with jobs.run(north):
            assert jobs.enqueue(north.bill).result(WAIT_S) == "north"
            south_runner = jobs.run(south)
            assert jobs.enqueue(south.bill).result(WAIT_S) == "south"
            assert jobs.enqueue(north.bill).result(WAIT_S) == "north"

        job = jobs.enqueue(north.bill)
        south_runner.wait_idle(WAIT_S)
        assert "no job runner" in job.info().waiting_for

        with jobs.run(tenant_module("north", "arctic", concurrency)):
            assert job.result(WAIT_S) == "north"
