"""Each engine is started once, when the first test asks for it, and ended after the last one."""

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


def missing(engine: str) -> str | None:
    """What of an engine is not installed."""
    if importlib.util.find_spec(PACKAGES[engine]) is None:
        return f"{engine} is not installed: bin/test --engines"
    return "etcd-server is not installed: bin/test --engines" if engine == "etcd" and ETCD is None else None


@pytest.fixture(scope="session")
def connect(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], zcluster.Client]]:
    """Gives the client of an engine."""
    clients: dict[str, Any] = {}
    with ExitStack() as stack:

        def client_of(engine: str) -> zcluster.Client:
            if engine not in clients:
                if reason := missing(engine):
                    pytest.skip(reason)
                clients[engine] = stack.enter_context(start(engine, tmp_path_factory.mktemp(engine), stack))
            return clients[engine]

        yield client_of


def start(engine: str, directory: Path, stack: ExitStack) -> zcluster.Client:
    if engine == "zcluster":
        return stack.enter_context(zcluster.LocalCluster(nodes=1, workers=2)).connect()
    if engine == "etcd":
        return zcluster.connect(stack.enter_context(EtcdNodes(directory, 1)).address)
    if engine == "dask":
        stack.enter_context(forked_dask_workers())
    return zcluster.connect(f"{engine}://")


def forked_dask_workers() -> Any:
    """A spawned worker imports for seconds, each time a test has killed one; a fork server does that once."""
    import dask
    import distributed  # noqa: F401  (it brings the defaults that this setting overrides)

    return dask.config.set({"distributed.worker.multiprocessing-method": "forkserver"})
