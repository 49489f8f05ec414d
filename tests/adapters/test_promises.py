"""All backends keep the same promises, or say which one they cannot keep."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.adapters import (  # noqa: F401  (they add to PROMISES)
    actor_promises,
    job_promises,
    pipeline_promises,
    service_promises,
    stream_promises,
)
from tests.adapters.promises import JOBS, POOLS, PROMISES, STORES, STREAMS, Promise, table
from tests.polling import until

pytestmark = pytest.mark.medium

CASES = sorted(((backend, promise) for promise in PROMISES for backend in promise.backends), key=lambda case: case[0])


def case(backend: str, promise: Promise) -> Any:
    """Most of the cluster's rows about actors are deep, because tests/integration/actors covers them too.

    So is the slowest row of Dask, whose backlog the other backends and its own other rows cover.
    """
    check = promise.check
    is_deep = (
        backend == "zcluster" and check.__module__ == actor_promises.__name__ and check is not actor_promises.actor
    ) or (backend, check.__name__) == ("dask+etcd", "backlog")
    return pytest.param(backend, promise, id=f"{backend}-{check.__name__}", marks=[pytest.mark.deep] if is_deep else [])


@pytest.mark.parametrize(("backend", "promise"), [case(*each) for each in CASES])
@pytest.mark.medium(guide="several-hosts.md")
def test_backend_keeps_promise(backend: str, promise: Promise, connect: Callable[[str], zcluster.Client]) -> None:
    client = connect(backend)
    if backend in promise.refused:
        with pytest.raises(zcluster.NotSupported):
            promise.check(client)
    else:
        promise.check(client)


DATA_PROMISES = [
    promise
    for promise in PROMISES
    if promise.backends in (STORES, STREAMS) and promise.check is not stream_promises.consumer_timeout
]
"""The promises that need no workers."""


@pytest.mark.deep(keep=["watch", "async_store", "computed_transaction", "follow", "append_in_transaction", "groups"])
@pytest.mark.parametrize("promise", DATA_PROMISES, ids=lambda promise: promise.check.__name__)
def test_address_behind_pgbouncer_keeps_promise(promise: Promise, connect: Callable[[str], zcluster.Client]) -> None:
    promise.check(connect("pgbouncer"))


def second_client(client: zcluster.Client, backend: str) -> zcluster.Client:
    return zcluster.connect("ray://" if backend == "ray" else client.pool.backend.address)


def kept_bytes(client: Any, backend: str) -> int:
    """Ask Dask or Ray how much it holds."""
    if backend == "dask":
        return sum(client.pool.backend.adapter._client.nbytes(summary=False).values())
    from ray._private import internal_api, worker

    state = internal_api.get_state_from_address(worker.global_worker.gcs_client.address)
    return internal_api.get_memory_info_reply(state).store_stats.object_store_bytes_used


@pytest.mark.parametrize("backend", ["dask", "ray"])
def test_large_result_is_freed_with_its_future(backend: str, connect: Callable[[str], zcluster.Client]) -> None:
    client, size = connect(backend), 20_000_000
    gate = client.submit(int, size)
    part = client.submit(bytes, gate)
    length = client.submit(len, part)
    assert length.result(60) == size
    until(lambda: kept_bytes(client, backend) >= size)
    del part  # its input and its dependant live on
    until(lambda: kept_bytes(client, backend) < size)


@pytest.mark.parametrize("backend", ["dask", "ray"])
def test_large_results_of_another_client_and_after_close(
    backend: str, connect: Callable[[str], zcluster.Client]
) -> None:
    client, size = connect(backend), 2_000_000
    with second_client(client, backend) as other:
        intermediate = other.submit(bytes, size)
        assert client.submit(len, intermediate).result(60) == size
        final = other.submit(bytearray, intermediate)
        other.wait([final], 60)
    assert final.result(0) == bytes(size)
    assert client.submit(len, final).result(60) == size
    with pytest.raises(zcluster.Closed, match="before you close"):
        intermediate.result(0)


TABLES = {
    "store": (STORES, "promises"),
    "tasks": (POOLS, "promises", "pipeline_promises"),
    "actors": (POOLS, "actor_promises"),
    "jobs": (JOBS, "job_promises"),
    "services": (JOBS, "service_promises"),
    "streams": (STREAMS, "stream_promises"),
}


@pytest.mark.parametrize("topic", TABLES)
def test_table_in_the_docs_is_made_from_the_promises(topic: str) -> None:
    page = (Path(__file__).parents[2] / "docs" / "several-hosts.md").read_text()
    expected = table(*TABLES[topic])
    assert f"\n{expected}\n\n" in page, f"put this into docs/several-hosts.md:\n{expected}"
