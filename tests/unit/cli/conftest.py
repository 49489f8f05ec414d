"""Run commands in the test's process, in a private home, against a fake cluster that records its requests."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from zcluster.admin.status.plain import plain
from zcluster.admin.status.records import NodeStatus, ProcessStatus, Quorums, Status, Usage, WorkerStatus
from zcluster.base.problems import ChangeStep
from zcluster.cli.main import root
from zcluster.config import Settings, load_spec

Run = Callable[..., Result]
OnSteps = Callable[[tuple[ChangeStep, ...]], None]


class FakeKV:
    """The store as a dictionary."""

    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}
        self.calls: list[tuple[Any, ...]] = []

    def put(self, key: str, value: bytes, *, ttl: float | None = None, timeout: float = 10) -> int:
        self.calls.append(("put", key, value, timeout))
        self.data[key] = value
        return len(self.calls)

    def get(self, key: str, *, consistency: Any = None, node: str | None = None, timeout: float = 10) -> bytes | None:
        self.calls.append(("get", key, consistency, timeout))
        return self.data.get(key)

    def delete(self, key: str, timeout: float = 10) -> bool:
        return self.data.pop(key, None) is not None

    def list(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None, timeout: float = 10
    ) -> dict[str, bytes]:
        keys = [key for key in sorted(self.data) if key.startswith(prefix) and (after is None or key > after)]
        return {key: self.data[key] for key in keys[:limit]}

    def count(self, prefix: str, *, timeout: float = 10) -> int:
        return len(self.list(prefix))

    def delete_prefix(self, prefix: str, *, timeout: float = 10) -> int:
        return sum(map(self.delete, self.list(prefix)))

    def increment(self, key: str, by: int = 1, *, ttl: float | None = None, timeout: float = 10) -> int:
        number = int(self.data.get(key, b"0")) + by
        self.data[key] = b"%d" % number
        return number

    @contextmanager
    def pipeline(self, *, timeout: float = 10) -> Iterator[SimpleNamespace]:
        def delete(key: str) -> SimpleNamespace:
            existed = self.delete(key)
            return SimpleNamespace(result=lambda: existed)

        def put(key: str, value: bytes) -> SimpleNamespace:
            revision = self.put(key, value)
            return SimpleNamespace(result=lambda: revision)

        yield SimpleNamespace(delete=delete, put=put)

    def cas(self, key: str, expected: bytes | None, new: bytes | None, timeout: float = 10) -> bool:
        self.calls.append(("cas", key, expected, new))
        if self.data.get(key) != expected:
            return False
        if new is None:
            self.data.pop(key, None)
        else:
            self.data[key] = new
        return True


class FakeClient:
    """Runs tasks where it stands."""

    def __init__(self) -> None:
        self.kv = FakeKV()
        self.spec = SimpleNamespace(settings=Settings(), shares_data=False)
        self.never_done = False

    def __enter__(self) -> FakeClient:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def submit(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Future[Any]:
        return self.submit_call(function, arguments, keywords)

    def submit_call(self, function: Callable[..., Any], arguments: tuple[Any, ...], keywords: object) -> Future[Any]:
        future: Future[Any] = Future()
        if self.never_done:
            return future
        try:
            future.set_result(function(*arguments))
        except BaseException as error:
            error.__cause__ = RemoteTraceback("Traceback (most recent call last):\n  far away")
            future.set_exception(error)
        return future


class RemoteTraceback(Exception):
    """Named like the one that `tasks` chains."""


def a_node(name: str, **changes: Any) -> NodeStatus:
    """A node's part of a status: healthy unless told otherwise, and down if `down` is given."""
    number, is_up = int(name[1:]), "down" not in changes
    node = NodeStatus(
        name=name,
        replica_id=number,
        role="follower" if is_up else "down",
        pid=100 + number if is_up else None,
        state="up" if is_up else "down",
        responsive=is_up,
        term=2,
        commit_index=18204,
        last_applied=18204,
        checkpoint_index=18000,
        lag=0,
        disk_bytes=4_300_000,
        usage=a_usage() if is_up else None,
        voter=True,
        phase="member",
    )
    return replace(node, **changes)


def a_usage(**changes: Any) -> Usage:
    return replace(Usage(uptime_seconds=130.0, cpu_percent=3.0, rss_bytes=44_040_192), **changes)


def a_status(**changes: Any) -> Status:
    """The result of `Cluster.describe` for a healthy cluster, with changes."""
    status = Status(
        cluster="default",
        cluster_id="c",
        state="healthy",
        engine="raft",
        accept_quorum=0,
        quorums=Quorums(voters=3, write=2, write_may_be_down=1, leader=2, leader_may_be_down=1),
        durability="fsync",
        transport="ipc",
        balance="round_robin",
        leader="n3",
        term=2,
        quorum=True,
        voters=["n1", "n2", "n3"],
        nodes=[a_node("n1"), a_node("n2"), a_node("n3", role="leader")],
        routers=[ProcessStatus(name="router", pid=200)],
        workers=[WorkerStatus(name=f"n{i}.w1", pid=210 + i, node=f"n{i}") for i in (1, 2, 3)],
        workers_expected=3,
        queued=3,
        tasks_per_s=812.4,
        directory="/somewhere/default",
    )
    released = {
        name: changes[name] for name in ("problems", "problem_details", "fix", "fix_details") if name in changes
    }
    return replace(status, **{f"open_{name}": found for name, found in released.items()} | changes)


class FakeCluster:
    """Stands for `admin.cluster.Cluster`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.name = directory.name
        self.running = True
        self.calls: list[tuple[Any, ...]] = []
        self.found = a_status()
        self.nodes = {name: SimpleNamespace(name=name) for name in ("n1", "n2", "n3")}
        self.staying = list(self.nodes)
        self.spec = SimpleNamespace(
            cluster_id="c",
            shares_data=False,
            path=directory,
            data_directory=lambda node: directory / "data" / node,
            nodes=tuple(self.nodes.values()),
            settings=SimpleNamespace(
                group="", workers=1, nodes=3, preferred_leader="", engine="raft", balance="round_robin"
            ),
            leader_word="leader",
            worker_names=lambda node: [f"{node}.w1"],
        )
        self.control = SimpleNamespace(refuse_old_release=lambda: None)
        self.client = FakeClient()
        self.absent: list[str] = []
        self.raises: BaseException | None = None

    def _record(self, *call: Any) -> list[str]:
        self.calls.append(call)
        if self.raises is not None:
            raise self.raises
        return self.resolve(call[1])

    def resolve(self, selector: str) -> list[str]:
        named = {"all": ["n1", "n2", "n3"], "leader": ["n3"], "followers": ["n1", "n2"]}
        return named.get(selector) or selector.split(",")

    def status(self) -> dict[str, Any]:
        return dict(plain(self.describe()))

    def describe(self) -> Status:
        if self.raises is not None:
            raise self.raises
        return self.found

    def kill(self, selector: str, signal_name: str) -> list[str]:
        return self._record("kill", selector, signal_name)

    def pause(self, selector: str) -> list[str]:
        return self._record("pause", selector)

    def resume(self, selector: str) -> list[str]:
        return self._record("resume", selector)

    def partition(self, *sides: str, **options: Any) -> dict[str, Any]:
        return self._cut("partition", sides, options)

    def isolate(self, selector: Any, **options: Any) -> dict[str, Any]:
        return self._cut("isolate", selector, options)

    def _cut(self, verb: str, named: Any, options: dict[str, Any]) -> dict[str, Any]:
        self._record(verb, ",".join(named), options)
        return {"cuts": [["n1", "n2"], ["n2", "n1"]], "untold": ["n2"], "down": ["n3"], "seconds": options["seconds"]}

    def slow(self, selector: str, ms: float, *, seconds: float | None, persist: bool = False) -> dict[str, Any]:
        return {"nodes": self._record("slow", selector, ms, seconds), "delay_ms": ms, "seconds": seconds}

    def flaky(
        self, selector: str, loss: float, *, duplicate: float, seconds: float | None, persist: bool = False
    ) -> dict[str, Any]:
        nodes = self._record("flaky", selector, loss, duplicate, seconds)
        return {"nodes": nodes, "loss": loss, "duplicate": duplicate, "seconds": seconds}

    def heal(self) -> dict[str, Any]:
        return {"healed": self._record("heal", "all")}

    def replicas(self) -> dict[str, Any]:
        return {}

    def identity(self, name: str) -> None:
        return None

    def stop(self, selector: str, *, timeout: float, on_stop: Callable[[str], None]) -> list[str]:
        return self._record("stop", selector, timeout)

    def start(self, selector: str, *, wait: bool = False) -> list[str]:
        return self._record("start", selector)

    def scale(self, nodes: int | None, *, workers: int | None, timeout: float, on_steps: OnSteps) -> dict[str, Any]:
        self.calls.append(("scale", nodes, workers, timeout))
        nodes = nodes or len(self.nodes)
        on_steps((ChangeStep("adding", ("n4",)),))
        return {
            "nodes": [f"n{i + 1}" for i in range(nodes)],
            "changed": nodes != len(self.nodes) or workers not in (None, self.spec.settings.workers),
            "absent": self.absent,
        }

    def wipe(self, node: str, *, progress: Callable[[str], None]) -> None:
        self._record("wipe", node)
        progress("n2 is removed")

    def transfer(self, selector: str, timeout: float) -> SimpleNamespace:
        return self.nodes[self._record("transfer", selector, timeout)[0]]

    def restart(self, selector: str, *, timeout: float | None, progress: Callable, on_wait: Callable) -> list[str]:
        names = self._record("restart", selector, timeout)
        for name in names:
            progress(name, None)
            progress(name, 0.1)
        return names

    def wait(self, condition: str, timeout: float) -> None:
        self._record("wait", condition, timeout)

    def down(self, timeout: float, *, purge: bool = False) -> bool:
        self._record("down", "all", timeout, purge)
        return True

    def checkpoint(self, timeout: float, *, trim: bool = False) -> dict[str, int]:
        return {"n1": 7, "n3": 7}

    def connect(self) -> FakeClient:
        return self.client


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home, a configuration directory and a current directory of this test alone; no ZCLUSTER_* from outside."""
    for name in [n for n in os.environ if n.startswith("ZCLUSTER_")]:
        monkeypatch.delenv(name)
    monkeypatch.delenv("NO_COLOR", raising=False)
    path = tmp_path / "home"
    monkeypatch.setenv("ZCLUSTER_HOME", str(path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    work = tmp_path / "work"
    work.mkdir()
    monkeypatch.chdir(work)
    return path


@pytest.fixture
def run() -> Run:
    """Call the command line: `run("put", "k", "v")`."""

    def call(*arguments: str, **options: Any) -> Result:
        return CliRunner().invoke(root, list(arguments), **options)

    return call


@pytest.fixture
def cluster(home: Path, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """The only cluster there is, named "default"."""
    fake = FakeCluster(home / "default")

    def find(directory: Path) -> FakeCluster:
        if Path(directory).name != "default":
            load_spec(directory)  # says so
        return fake

    monkeypatch.setattr("zcluster.admin.cluster.Cluster", find)
    monkeypatch.setattr("zcluster.tasks.client.pool.shared_pool", lambda spec: fake.client)
    return fake
