"""Write the sample of this version of the schema: `python -m tests.adapters.postgres_sample`.

A released sample never changes. It names the job functions here, so they keep their names and steps.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import zcluster
from tests.adapters.moved_data import DAY_S, Tally
from tests.adapters.postgres_server import PROGRAMS, PostgreSQL, new_schema
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.objects import Replicated, snapshot
from zcluster.system.shared_data import Addresses

SCHEMA = "zcluster_sample"
LONG_KEY = "long/" + "k" * 2_000


def sample_path(version: int) -> Path:
    return Path(__file__).parents[1] / "data" / f"postgresql-schema-{version}.sql"


@zcluster.job(name="sample:double")
def double(number: int) -> int:
    return 2 * number


@zcluster.job(name="sample:trial")
def trial() -> str:
    run = zcluster.current_job()
    with run.transaction("begin") as step:
        step.increment("trials")
    run.sleep("free", 20 * DAY_S)
    return run.receive("verdict")


@contextmanager
def host_client(address: str) -> Iterator[zcluster.Client]:
    """Yield a client of a new cluster that has a worker, and keeps its data at this address."""
    name = new_schema()
    try:
        lifecycle.up(name, {"nodes": 1, "workers": 1, "durability": "none"}, 120, data=Addresses(address, ""))
        with zcluster.connect(name) as client:
            yield client
    finally:
        lifecycle.down(name, purge=True)


def fill(client: zcluster.Client) -> None:
    client.kv.put("größe/\0", bytes(range(256)))
    client.kv.put(LONG_KEY, b"")
    client.kv.put("session", b"ada", ttl=20 * DAY_S)
    orders = client.stream("orders")
    orders.configure(max_bytes=1 << 20, until_consumed=True)
    orders.append_all([("ada", b"0"), (None, b"1"), ("eve", b"2")])
    orders.append(b"3")
    with orders.group("billing", batch_size=1) as group:
        group.next(60).commit()
    tally = Replicated(client, "tally", Tally)
    tally.add(1)
    snapshot(tally)
    tally.add(2)
    with client.jobs.run(trial):
        job = client.jobs.options(id="trial").enqueue(trial)
        until(lambda: client.kv.get("trials") and job.info().state == "waiting")
    job.send("verdict", "paid")
    client.jobs.options(id="double").enqueue(double, 21)
    client.kv.put("brief", b"", ttl=60)


def main() -> None:
    import psycopg

    from zcluster.adapters.postgres.schema import VERSION

    with PostgreSQL() as server, tempfile.TemporaryDirectory() as home:
        os.environ["ZCLUSTER_HOME"] = home
        with host_client(server.address(SCHEMA)) as client:
            fill(client)
            with psycopg.connect(server.url) as connection:
                client.jobs.options(id="undrained", connection=connection).enqueue(double, 4)
        options = ["--inserts", "--no-owner", "--no-privileges", f"--schema={SCHEMA}"]
        dump = subprocess.run([PROGRAMS / "pg_dump", *options, server.url], capture_output=True, text=True, check=True)
    lines = [line for line in dump.stdout.splitlines() if line and not line.startswith(("--", "\\"))]
    sample_path(VERSION).write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    from tests.adapters import postgres_sample  # so that the job functions belong to a module that workers can import

    postgres_sample.main()
