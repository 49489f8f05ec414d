"""A client opens, shares and closes the parts of its systems. The systems here are fakes."""

from __future__ import annotations

import pickle
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import pytest

import zcluster
from zcluster import api
from zcluster.adapters import external
from zcluster.adapters.systems import System, Systems
from zcluster.tasks.client.pool import TaskPool
from zcluster.transport import liveness


class Fake(System):
    """Provides a store and tasks, and notes what is closed."""

    def __init__(self, name: str) -> None:
        self.name = self.address = name
        self.closed: list[str] = []

    def open_kv(self) -> Any:
        return SimpleNamespace(has_locks=False, close=lambda: self.closed.append("kv"))

    def open_pool(self) -> TaskPool:
        backend: Any = SimpleNamespace(name="zcluster", close=lambda: self.closed.append("pool"))
        return TaskPool(backend)

    def close(self) -> None:
        self.closed.append("system")

    def __reduce__(self) -> tuple[Any, ...]:
        return Fake, (self.name,)


def test_view_shares_the_connections_and_does_not_close_them() -> None:
    system = Fake("one")
    client = zcluster.Client(Systems.only(system))
    with client.options() as view:
        assert view.kv is client.kv
    assert system.closed == []
    client.close()
    assert system.closed[:3] == ["kv", "pool", "system"]


@pytest.mark.parametrize(
    ("part", "opener"),
    [("kv", "open_kv"), ("pool", "open_pool"), ("aio.kv", "open_async_kv"), ("aio.tasks", "open_async_tasks")],
)
def test_callers_that_open_a_part_at_once_get_the_same(part: str, opener: str) -> None:
    system = Fake("one")
    client, get, of_faster = zcluster.Client(Systems.only(system)), attrgetter(part), []

    def open_slowly() -> object:
        setattr(system, opener, object)
        of_faster.append(get(client))
        return object()

    setattr(system, opener, open_slowly)
    assert [get(client), get(client)] == of_faster * 2


def test_callback_of_a_view_runs_while_its_client_is_still_open() -> None:
    client, calls = zcluster.Client(Systems.only(Fake("one"))), []
    view = client.options().options()
    view.call_at_close(lambda: calls.append(client.closed))
    view.call_at_close(calls.clear)
    view.call_at_close(cancelled := lambda: pytest.fail("it was cancelled"))
    view.cancel_at_close(cancelled)
    client.close()
    client.close()
    assert calls == [False]  # the later callback ran first


def test_forked_child_leaves_its_parents_parts_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    system = Fake("one")
    client = zcluster.Client(Systems.only(system))
    assert client.kv and client.pool
    client.call_at_close(lambda: pytest.fail("it belongs to the parent"))
    monkeypatch.setattr(liveness, "forks", liveness.forks + 1)
    client.close()
    assert not {"kv", "pool"} & set(system.closed)


def test_jobs_get_a_client_without_the_task_system() -> None:
    store = Fake("store")
    client = zcluster.Client(Systems(store=store, tasks=Fake("tasks"), streams=Fake("streams")))
    assert repr(pickle.loads(pickle.dumps(client))) == "<zcluster.Client of tasks, with streams on streams>"
    assert repr(pickle.loads(pickle.dumps(client.for_jobs()))) == "<zcluster.Client of store, with streams on streams>"
    assert not hasattr(client, "spec")


def test_pickle_that_holds_a_directory_still_connects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "running_cluster", lambda directory: Fake(str(directory)))
    assert pickle.loads(b"czcluster.api\n_reconnect\n(V/some/cluster\n(dtR.").address == "/some/cluster"


def test_failed_connect_closes_the_systems_that_it_has_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[Fake] = []

    def open_system(address: str) -> System:
        if address.startswith("dask"):
            raise zcluster.NotRunning(address)
        opened.append(Fake(address))
        return opened[-1]

    monkeypatch.setattr(external, "open_system", open_system)
    with pytest.raises(zcluster.NotRunning):
        zcluster.connect("dask://a", kv="etcd://b", streams="nats://c")
    assert [system.closed for system in opened] == [["system"], ["system"]]
