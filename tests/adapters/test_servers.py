"""The promises hold behind `dask://host:port` and `ray://host:port`, where another program has started the backend.

Server and client are this module, each in a process of its own: a program has one Ray.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest

import zcluster
from tests.adapters import actor_promises, pipeline_promises  # noqa: F401  (they add to PROMISES)
from tests.adapters.conftest import forked_dask_workers, missing
from tests.adapters.promises import PROMISES, Promise
from tests.ports import free_ports

ROOT = Path(__file__).parents[2]
DASK_SAMPLE = ("submit", "scatter", "nested")
"""`dask://` reaches its own scheduler over TCP too, so test_promises covers the rest. Ray's client mode differs."""


@contextmanager
def dask_server(port: int) -> Iterator[None]:
    from distributed import LocalCluster

    from zcluster.adapters.dask import LOOPBACK_CLUSTER

    with forked_dask_workers(), LocalCluster(n_workers=2, scheduler_port=port, **LOOPBACK_CLUSTER):
        yield


@contextmanager
def ray_server(port: int) -> Iterator[None]:
    from ray.cluster_utils import Cluster

    head = {"num_cpus": 2, "include_dashboard": False, "node_ip_address": "127.0.0.1", "ray_client_server_port": port}
    cluster = Cluster(initialize_head=True, head_node_args=head)
    try:
        yield
    finally:
        cluster.shutdown()


def run(*arguments: str) -> None:
    command = [sys.executable, "-m", "tests.adapters.test_servers", *arguments]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True, timeout=600)  # for the workers too


def serve(backend: str) -> None:
    (port,) = free_ports(1)
    with {"dask": dask_server, "ray": ray_server}[backend](port):
        run(backend, f"{backend}://127.0.0.1:{port}")


def sample(backend: str) -> list[Promise]:
    promises = [promise for promise in PROMISES if backend in promise.backends]
    return [promise for promise in promises if backend != "dask" or promise.check.__name__ in DASK_SAMPLE]


def check(backend: str, address: str) -> None:
    with zcluster.connect(address) as client:
        for promise in sample(backend):
            print(promise.call, flush=True)
            with pytest.raises(zcluster.NotSupported) if backend in promise.refused else nullcontext():
                promise.check(client)
    if backend == "ray":
        check_named_actor_after_reconnecting(address)


def check_named_actor_after_reconnecting(address: str) -> None:
    with zcluster.connect(address) as client:
        old = client.options(name="lasting").actor(deque, [1, 2])
        assert old.pop().result(60) == 2
    with zcluster.connect(address) as client:
        assert client.actors.get("lasting").pop().result(60) == 1
        assert isinstance(old.pop().exception(60), zcluster.ActorDied)


@pytest.mark.parametrize("backend", ["dask", "ray"])
def test_server_of_another_program_keeps_the_promises(backend: str, capfd: pytest.CaptureFixture[str]) -> None:
    if reason := missing(backend):
        pytest.skip(reason)
    run(backend)
    output = capfd.readouterr().out
    assert all(promise.call in output for promise in sample(backend))


if __name__ == "__main__":
    (serve if len(sys.argv) == 2 else check)(*sys.argv[1:])
