"""A cluster whose data is in PostgreSQL, and a way to run a program on one although it asks for a `LocalCluster`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Self

import zcluster
from tests.adapters.postgres_server import run_statement
from zcluster.admin.cluster import Cluster

END_CONNECTIONS = """
select pg_terminate_backend(pid) from pg_stat_activity where usename = current_user and pid <> pg_backend_pid()
"""


class ClusterOnPostgres(Cluster):
    """The cluster that `zcluster up --kv ADDRESS` starts in `directory`. Closing it removes it."""

    def __init__(self, directory: Path, address: str, nodes: int, workers: int) -> None:
        options = ["--nodes", str(nodes), "--workers", str(workers), "--wait", "2m", "--kv", address]
        command = [sys.executable, "-m", "zcluster", "-c", directory.name, "up", *options]
        variables = os.environ | {"ZCLUSTER_HOME": str(directory.parent)}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        super().__init__(directory)
        self._url = address.partition("?")[0]

    def kill(self, selector: str, signal_name: str = "SIGKILL") -> list[str]:
        """Also end all connections to the server, because the death of a node does not reach the data."""
        run_statement(self._url, END_CONNECTIONS)
        return super().kill(selector, signal_name)

    def close(self) -> None:
        self.down(0, purge=True)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def replace_local_cluster(directory: str, address: str) -> None:
    """Make `zcluster.LocalCluster` start a cluster on PostgreSQL in this process."""

    def start(nodes: int = 3, workers: int = 1) -> ClusterOnPostgres:
        return ClusterOnPostgres(Path(directory), address, nodes, workers)

    zcluster.LocalCluster = start
