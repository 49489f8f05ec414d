"""Each backend is started once, when the first test asks for it, and ended after the last one."""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

import zcluster
from tests.adapters.etcd_nodes import ETCD, EtcdNodes
from tests.adapters.nats_servers import NATS, NatsServers
from tests.adapters.postgres_cluster import ClusterOnPostgres
from tests.adapters.postgres_server import PGBOUNCER, PROGRAMS, PgBouncer, PostgreSQL
from tests.skips import LINUX_ONLY
from zcluster.host import platform

PACKAGES = {
    "zcluster": "zmq",
    "dask": "distributed",
    "ray": "ray",
    "etcd": "grpc",
    "nats": "nats",
    "postgres": "psycopg",
    "pgbouncer": "psycopg",
}
SERVERS = {"etcd": ETCD, "nats": NATS, "postgres": PROGRAMS, "pgbouncer": PROGRAMS and PGBOUNCER}


def missing(backend: str) -> str | None:
    """Return what must be installed for a backend, or None if it is complete."""
    if importlib.util.find_spec(PACKAGES[backend]) is None:
        return f"{backend} is not installed: bin/test --adapters"
    if backend == "ray" and [name for name, link in psutil.net_if_stats().items() if link.isup] != ["lo"]:
        return "Ray probes outside addresses, so it needs a network with loopback alone: bin/test --adapters, as root"
    if backend in ("postgres", "pgbouncer") and platform.PORTABLE and sys.platform == "linux":
        return f"{LINUX_ONLY} prctl, without which PostgreSQL's build for Linux does not start"
    if backend in SERVERS and SERVERS[backend] is None:
        return f"{backend}-server is not installed: bin/test --adapters"
    return None


def require(*backends: str) -> None:
    """Skip the test unless all these backends are installed."""
    for backend in backends:
        if reason := missing(backend):
            pytest.skip(reason)


@pytest.fixture(scope="session")
def postgres() -> Iterator[PostgreSQL]:
    """A server that all tests share, each with a schema of its own. A test of faults starts a server for itself."""
    require("postgres")
    with PostgreSQL(max_connections=300) as server:
        yield server


@pytest.fixture(scope="session")
def pgbouncer(postgres: PostgreSQL) -> Iterator[PgBouncer]:
    """A pooler in transaction mode in front of the shared server."""
    require("pgbouncer")
    with PgBouncer(postgres) as pooler:
        yield pooler


@pytest.fixture(scope="module", autouse=True)
def home_for_ray(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Without this file, Ray queries the clouds' metadata services even if its usage statistics are off."""
    with pytest.MonkeyPatch.context() as patch:
        if missing("ray") is None:
            home = tmp_path_factory.mktemp("home")
            (home / "ray_bootstrap_config.yaml").write_text("{}")
            patch.setenv("HOME", str(home))
            patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # its node then has the loopback's address
        yield


@pytest.fixture(scope="module")
def connect(
    tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest
) -> Iterator[Callable[[str], zcluster.Client]]:
    """Gives the client of a backend."""
    clients: dict[str, Any] = {}
    with ExitStack() as stack:

        def client_of(backend: str) -> zcluster.Client:
            if backend not in clients:
                if reason := missing(backend.removesuffix("+etcd")):
                    pytest.skip(reason)
                clients[backend] = stack.enter_context(
                    start(backend, tmp_path_factory.mktemp("nodes"), stack, client_of, request)
                )
            return clients[backend]

        yield client_of


def start(
    backend: str, directory: Path, stack: ExitStack, client_of: Callable[[str], Any], request: pytest.FixtureRequest
) -> zcluster.Client:
    if backend == "postgres":
        address = request.getfixturevalue("postgres").address()
        return stack.enter_context(ClusterOnPostgres(directory / "cluster", address, nodes=1, workers=2)).connect()
    if backend == "pgbouncer":
        return zcluster.connect(request.getfixturevalue("pgbouncer").address())
    if backend == "dask+etcd":
        return zcluster.connect(client_of("dask").pool.backend.address, kv=client_of("etcd").address)
    if backend == "ray+etcd":  # the clients of a program share its Ray
        return zcluster.connect("ray://", kv=client_of("etcd").address)
    if backend == "nats":
        return zcluster.connect(client_of("etcd").address, streams=stack.enter_context(NatsServers(directory)).address)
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
