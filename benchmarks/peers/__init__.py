"""The systems that zcluster is compared with: which programs they need, and their versions."""

from __future__ import annotations

import shutil
from collections.abc import Collection
from importlib.metadata import distributions, version

from benchmarks.peers import etcd, nats, postgresql, redis

_PYTHON_PEERS = (
    "etcd-sdk-python",
    "redis",
    "hiredis",
    "huey",
    "celery",
    "arq",
    "procrastinate",
    "dbos",
    "dask",
    "ray",
    "joblib",
)
_TITLES = {"redis": "redis-py", "celery": "Celery", "dbos": "DBOS", "dask": "Dask", "ray": "Ray"}


def missing(systems: Collection[str]) -> list[str]:
    """Return the Debian packages that these systems need, and that are not installed."""
    has_hosts = not {"zcluster-host", "zcluster-hosts"}.isdisjoint(systems)
    packages = etcd.missing() if "etcd" in systems or "zcluster-etcd" in systems else []
    if {"Redis", "Celery", "Celery-solo", "arq"}.intersection(systems) and not all(map(shutil.which, redis.PROGRAMS)):
        packages.append("redis-server")
    if ("JetStream" in systems or has_hosts) and not shutil.which(nats.PROGRAM):
        packages.append("nats-server")
    if ("etcd-json" in systems or has_hosts) and not shutil.which("etcd") and "etcd-server" not in packages:
        packages.append("etcd-server")
    has_postgres = any("postgres" in system or system.startswith(("procrastinate", "DBOS")) for system in systems)
    if has_postgres and not postgresql.is_installed():
        packages.append("postgresql")
    if {"etcd-json", "Ray-proxy"}.intersection(systems) and not shutil.which("wrk"):
        packages.append("wrk")
    return packages


def build(systems: Collection[str]) -> None:
    """Compile the load generators now, so that no measurement waits for that."""
    if "etcd" in systems:
        for source in (etcd.LOAD_SOURCE, etcd.COORDINATION_SOURCE):
            etcd.build_load_generator(source)


def versions() -> str:
    programs = {"etcd": etcd, redis.PROGRAMS[0]: redis, nats.PROGRAM: nats}
    servers = [peer.version() for program, peer in programs.items() if shutil.which(program)]
    if postgresql.is_installed():
        servers.append(postgresql.version())
    installed = [name for name in _PYTHON_PEERS if any(distributions(name=name))]
    return ", ".join([*servers, *(f"{_TITLES.get(name, name)} {version(name)}" for name in installed)])
