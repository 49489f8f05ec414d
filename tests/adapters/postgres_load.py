"""Writers and hosts of any release on one schema, and a comparison of what they were told with what is stored."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import zcluster
from tests.adapters import postgres_writer
from tests.adapters.postgres_sample import SCHEMA, sample_path
from tests.adapters.postgres_server import USER, PostgreSQL, new_schema
from tests.e2e.releases import Installation
from tests.polling import Polling, until
from zcluster.admin import lifecycle

WAIT_S = 120
SLOW_COMMITS = {"fsync": True, "commit_delay": 20_000, "commit_siblings": 0}
"""The settings of a server on which writers share their commits."""


def load_schema_1(server: PostgreSQL, owner: str = USER) -> str:
    """Load the sample, and return its name. The ordinary user may use it, but migrate it only as its owner."""
    name = new_schema()
    script = sample_path(1).read_text().replace(SCHEMA, name).replace(f"CREATE SCHEMA {name};", "")
    grants = f"grant usage on schema {name} to {USER}; "
    grants += f"grant select, insert, update, delete on all tables in schema {name} to {USER}"
    server.administer(f"create schema {name} authorization {owner}; set role {owner}; {script} {grants}")
    return name


def schema_version(server: PostgreSQL, schema: str) -> int:
    return 2 if server.execute("select from pg_tables where schemaname = %s and tablename = 'outbox'", schema) else 1


class Outcome(NamedTuple):
    kind: str
    name: str
    result: Any = None
    error: str = ""
    is_unknown: bool = False


class Load(ExitStack):
    """Use it with `with`. The hosts run the shop of `tests.e2e.releases`, whose job and consumer count their work."""

    def __init__(self, directory: Path, address: str) -> None:
        super().__init__()
        self._directory = directory
        self._address = address
        self._writers: dict[Path, subprocess.Popen] = {}

    def add_host(self, installation: Installation) -> str:
        """Start a host, and return the name of its cluster."""
        name = new_schema()
        self.callback(lifecycle.down, name, 0, purge=True)
        installation.command("-c", name, "up", "--nodes=1", "--workers=2", "--wait=2m", "--kv", self._address)
        installation.command("-c", name, "deploy", "shop", "--timeout=2m")
        return name

    def add_writers(self, installation: Installation, count: int) -> None:
        variables = os.environ | {"PYTHONPATH": str(installation.package.parent)}
        for _ in range(count):
            log = self._directory / f"writer{len(self._writers)}"
            command = [sys.executable, postgres_writer.__file__, self._address, log.name]
            with log.open("w") as output:
                writer = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=output)
            self._writers[log] = self.enter_context(writer)
            self.callback(writer.kill)

    def advance(self, writes: int = 5) -> None:
        """Wait until each writer has had this many more writes acknowledged. Five are one of each kind."""
        starts = {log: len(read_outcomes(log)) for log in self._writers}
        polling = Polling(WAIT_S)
        for log, start in starts.items():
            while sum(not one.error for one in read_outcomes(log)[start:]) < writes:
                assert self._writers[log].poll() is None
                polling.pause(read_outcomes(log)[-1:])

    def outcomes(self) -> list[Outcome]:
        return [one for log in self._writers for one in read_outcomes(log)]

    def check(self) -> list[Outcome]:
        """Stop the writers, let the hosts finish, and check the data. Return the outcomes of all writes."""
        for writer in self._writers.values():
            writer.stdin.close()
        assert {writer.wait(WAIT_S) for writer in self._writers.values()} == {0}
        outcomes = self.outcomes()
        with zcluster.connect(self._address) as client:
            check_writes(client, outcomes)
            check_work(client, outcomes)
        return outcomes


def read_outcomes(log: Path) -> list[Outcome]:
    return [Outcome(**json.loads(line)) for line in log.read_text().split("\n")[:-1]]


def results(outcomes: list[Outcome], kind: str) -> dict[str, Any]:
    return {one.name: one.result for one in outcomes if one.kind == kind and not one.error}


def counters(client: zcluster.Client, prefix: str) -> Counter[str]:
    return Counter({key.removeprefix(prefix): int(value or 1) for key, value in client.kv.list(prefix).items()})


def check_once(outcomes: list[Outcome], kind: str, applied: Counter[str]) -> None:
    """An acknowledged write has applied once, one with `Unknown` at most once, and any other not at all."""
    certain = Counter(results(outcomes, kind).keys())
    possible = Counter(one.name for one in outcomes if one.kind == kind and one.is_unknown)
    assert certain
    assert not certain - applied, f"lost: {kind} of {certain - applied}"
    assert applied <= certain + possible, f"applied too often: {kind} of {applied - certain - possible}"


def check_writes(client: zcluster.Client, outcomes: list[Outcome]) -> None:
    offsets = [(record.value.decode(), record.offset) for record in client.stream("clicks").read()]
    check_once(outcomes, "put", counters(client, "puts/"))
    check_once(outcomes, "increment", counters(client, "increments/"))
    check_once(outcomes, "append", Counter(name for name, _ in offsets))
    assert results(outcomes, "append").items() <= set(offsets), "an append has told a wrong offset"
    for name, revision in results(outcomes, "put").items():
        assert client.kv.get(f"puts/{name}", meta=True).revision == revision, "a put has told a wrong revision"
    tickets = list(results(outcomes, "ticket").values())
    unknown = sum(one.is_unknown for one in outcomes if one.kind == "ticket")
    assert len(set(tickets)) == len(tickets), "a ticket was given twice"
    assert max(tickets) <= int(client.kv.get("tickets")) <= len(tickets) + unknown


def check_work(client: zcluster.Client, outcomes: list[Outcome]) -> None:
    for job in client.jobs.list(limit=None):
        job.result(WAIT_S)
    check_once(outcomes, "enqueue", counters(client, "orders/"))
    clicks = len(list(client.stream("clicks").read()))
    until(lambda: int(client.kv.get("clicks") or 0) >= clicks, WAIT_S)
    assert int(client.kv.get("clicks")) == clicks, "a record was consumed twice"
