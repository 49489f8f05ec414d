"""Each backend is started once, when the first test asks for it, and ended after the last one."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.adapters.etcd_nodes import ETCD, EtcdNodes

PACKAGES = {"zcluster": "zmq", "dask": "distributed", "ray": "ray", "etcd": "grpc"}


def missing(backend: str) -> str | None:
    """Return what must be installed for a backend, or None if it is complete."""
    if importlib.util.find_spec(PACKAGES[backend]) is None:
        return f"{backend} is not installed: bin/test --adapters"
    return "etcd-server is not installed: bin/test --adapters" if backend == "etcd" and ETCD is None else None


@pytest.fixture(scope="module")
def connect(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], zcluster.Client]]:
    """Gives the client of a backend."""
    clients: dict[str, Any] = {}
    with ExitStack() as stack:

        def client_of(backend: str) -> zcluster.Client:
            if backend not in clients:
                if reason := missing(backend):
                    pytest.skip(reason)
                clients[backend] = stack.enter_context(start(backend, tmp_path_factory.mktemp(backend), stack))
            return clients[backend]

        yield client_of


def start(backend: str, directory: Path, stack: ExitStack) -> zcluster.Client:
    if backend == "zcluster":
        return stack.enter_context(zcluster.LocalCluster(nodes=1, workers=2)).connect()
    if backend == "etcd":
        return zcluster.connect(stack.enter_context(EtcdNodes(directory, 1)).address)
    if backend == "dask":
        stack.enter_context(forked_dask_workers())
    return zcluster.connect(f"{backend}://")


def forked_dask_workers() -> Any:
    """A spawned worker imports for seconds, each time a test has killed one; a fork server does that once."""
    import dask
    import distributed  # noqa: F401  (it brings the defaults that this setting overrides)

    return dask.config.set({"distributed.worker.multiprocessing-method": "forkserver"})
