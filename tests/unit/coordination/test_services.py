"""A service's registration disappears when its process dies, and returns when a paused process resumes."""

from __future__ import annotations

import asyncio
import gc
import itertools
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tests.polling import until
from tests.unit.coordination.memory import RegisteringClient as Client
from tests.unit.coordination.memory import Store
from zcluster.coordination import registry
from zcluster.coordination.instances import Instance, read_keys
from zcluster.coordination.queue import path
from zcluster.coordination.services import Registration, Services
from zcluster.coordination.services_aio import AsyncRegistration
from zcluster.errors import NoQuorum
from zcluster.transport.cached_reads.table import LISTED_PREFIX

KEY = "zcluster/service/web/a"


@pytest.fixture(autouse=True)
def quick_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "ROUND_S", 0.005)


def enter(store: Store, address: str) -> Instance:
    """Stand for a registration of another process. It acts only in `listed_after_a_round`."""
    instance = Instance(Client(store).kv, "web", address, 10, "a")
    instance.enter()
    return instance


def listed_after_a_round(store: Store, *instances: Instance) -> str | None:
    for instance in instances * 2:
        if not instance.is_ended:
            instance.mend(read_keys(instance.kv, instance.keys))
    return Services(Client(store), "web").get("a")


def test_living_ones_are_listed() -> None:
    store = Store()
    first, second, reader = Client(store), Client(store), Client(store)
    assert Services(reader, "web") == {}
    with (
        Registration(first, "web", "127.0.0.1:1", ttl=10, name="a/1"),
        Registration(second, "web", "ö", 10, None) as other,
    ):
        Registration(second, "web/x", "elsewhere", ttl=10, name=None)
        assert Services(reader, "web") == {"a/1": "127.0.0.1:1", other.name: "ö"}
        other.close()
        other.close()
        assert Services(reader, "web") == {"a/1": "127.0.0.1:1"}
    assert Services(reader, "web") == {}


def test_entry_comes_back_after_its_lease_was_lost() -> None:
    store = Store()
    client = Client(store)
    with Registration(client, "web", "x", ttl=10, name="a"):
        seen = Services(Client(store), "web").watch()
        assert next(seen) == {"a": "x"}
        lease = client.kv.backend.held[-1]
        store.end(lease.id)  # before its holder hears of it: a watcher may never see a state that is undone at once
        assert next(seen) == {}
        lease.expire()
        store.wait_for(lambda: KEY in store.data)
        assert next(seen) == {"a": "x"}
    assert store.data == store.leases == {}


def test_a_later_registration_takes_over_the_name() -> None:
    """A restarted service need not wait for the end of its predecessor's lease."""
    store = Store()
    old, new = Client(store), Client(store)
    before = Registration(old, "web", "old", ttl=10, name="a")
    with Registration(new, "web", "new", ttl=10, name="a"):
        before.close()
        assert Services(new, "web") == {"a": "new"}


@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(("address", "afterwards"), [("x", "x"), ("y", None)])
def test_replaced_instance_returns_only_after_a_successor_of_its_address(address, afterwards, is_killed, is_noticed):
    store = Store()
    first = enter(store, "x")
    second = enter(store, address)
    if is_noticed:
        revision = store.data[KEY].revision
        assert listed_after_a_round(store, first, second) == address
        assert store.data[KEY].revision == revision
    if is_killed:
        second.lease.expire()
    else:
        second.end()
    assert listed_after_a_round(store, first) == afterwards
    first.lease.expire()
    assert listed_after_a_round(store, first) == afterwards


def test_move_ends_the_claims_of_all_earlier_instances() -> None:
    store = Store()
    earlier = [enter(store, "x"), enter(store, "x")]
    enter(store, "y").end()
    assert listed_after_a_round(store, *earlier) is None
    assert store.data == store.leases == {}


@pytest.mark.parametrize("address", ["x", "y"])
def test_instance_without_a_lease_waits_until_the_name_is_free(address) -> None:
    store = Store()
    paused = enter(store, "x")
    paused.lease.expire()
    successor = enter(store, address)
    assert listed_after_a_round(store, paused) == address
    assert store.lease_of[KEY] == successor.lease.id
    successor.kv.delete(KEY)
    assert listed_after_a_round(store, paused, successor) is None
    successor.end()
    assert listed_after_a_round(store, paused) == "x"


def test_instance_returns_when_the_cluster_has_lost_its_lease_unannounced() -> None:
    store = Store()
    instance = enter(store, "x")
    store.end(instance.lease.id)
    assert listed_after_a_round(store, instance) == "x"


@pytest.mark.parametrize("then", ["close", "kill", "start again"])
def test_deleted_entry_stays_deleted(then) -> None:
    store = Store()
    first, second = enter(store, "x"), enter(store, "x")
    second.kv.delete(KEY)
    if then == "close":
        second.end()
    elif then == "kill":
        assert listed_after_a_round(store, first) is None
        second.lease.expire()
    else:
        enter(store, "x").end()
        assert listed_after_a_round(store, second) is None
    assert listed_after_a_round(store, first) is None


def test_registration_returns_by_itself_after_a_second_start() -> None:
    store = Store()
    server = Client(store)
    Registration(server, "web", "x", 10, "a")
    Registration(Client(store), "web", "x", 10, "a").close()
    store.wait_for(lambda: KEY in store.data)
    assert store.lease_of[KEY] == server.kv.backend.held[0].id


@pytest.mark.parametrize("name", ["a", None])
def test_dropped_registration_lives_until_it_is_closed(name) -> None:
    client = Client(Store())
    kv = weakref.ref(client.kv)
    Registration(client, "web", "x", 10, name)
    close = weakref.WeakMethod(client.at_close.pop())
    del client
    gc.collect()
    assert kv().backend.held[0].alive
    close()()
    until(lambda: gc.collect() is not None and kv() is None)


@pytest.mark.parametrize("keeps_client", [False, True])
def test_repeated_announcements_end_with_the_last(keeps_client) -> None:
    store = Store()
    client = Client(store)
    for _ in range(5):
        if not keeps_client:
            client = Client(store)
        last = Registration(client, "web", "x", 10, "a")
    last.close()
    assert store.data == store.leases == {}
    assert client.at_close == set()


def test_replaced_registration_of_the_same_client_stays_away_although_it_is_kept() -> None:
    """A dropped one in a reference cycle looks the same, until the next garbage collection."""
    store = Store()
    client = Client(store)
    with Registration(client, "web", "x", 10, "a"):
        Registration(client, "web", "x", 10, "a").close()
        assert store.data == store.leases == {}


def test_registration_keeps_its_client() -> None:
    client = Client(Store())
    with Registration(client, "web", "x", 10, None):
        client = weakref.ref(client)
        gc.collect()
        assert client() is not None


def test_repeated_announcements_without_a_name_do_not_pile_up() -> None:
    store = Store()
    client = Client(store)
    kept = Registration(Client(store), "web", "x", 10, None)
    of_kept_client = [Registration(client, "web", "x", 10, None).name for _ in range(2)]
    elsewhere = Registration(Client(store), "web", "y", 10, None).name
    repeated = [Registration(Client(store), "web", "x", 10, None).name for _ in range(5)]
    assert set(Services(client, "web")) == {kept.name, *of_kept_client, elsewhere, repeated[-1]}


def test_former_address_of_a_paused_process_does_not_return(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "ROUND_S", 600)
    store = Store()
    client = Client(store)
    with Registration(client, "web", "old", 10, "a"), Registration(client, "web", "new", 10, "a"):
        assert [lease.alive for lease in client.kv.backend.held] == [False, True]
        client.kv.backend.held[1].expire()
        store.wait_for(lambda: KEY in store.data)
        assert Services(client, "web") == {"a": "new"}


def test_watch_ignores_edits_of_its_lists() -> None:
    store = Store()
    client = Client(store)
    with Registration(client, "web", "x", 10, "a") as first:
        lists = Services(client, "web").watch()
        next(lists).clear()
        first.close()
        store.wait_for(lambda: not store.data)
        assert next(lists) == {}


def test_dropped_registration_ends_with_its_cluster(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments):
        raise NoQuorum("no node answers")

    client = Client(Store())
    client.systems.store.spec = SimpleNamespace(path=tmp_path / "removed")
    Registration(client, "web", "x", 10, "a")
    monkeypatch.setattr(client.kv.backend, "run_all", refuse)
    del client
    until(lambda: not registry._by_name and not registry._followers)


def test_registrations_lie_below_the_prefix_whose_listings_are_cached() -> None:
    assert path("service", "web").startswith(LISTED_PREFIX)


# -- interruptions ----------------------------------------------------------------------------------------------------
class DeadlineError(Exception):
    pass


@pytest.fixture
def no_rounds(quick_rounds, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the clients' threads from ending an instance before the caller does, where no handler interrupts them."""
    monkeypatch.setattr(registry, "ROUND_S", 600)


def interrupt_request(client: Client, number: int) -> None:
    """Let a signal handler raise while one of the client's next requests waits. That request is still applied."""
    apply, numbers, caller = client.kv.backend._apply, itertools.count(), threading.get_ident()

    def apply_and_raise(operation):
        answer = apply(operation)
        if threading.get_ident() == caller and next(numbers) == number:
            raise DeadlineError
        return answer

    client.kv.backend._apply = apply_and_raise


@pytest.mark.parametrize("name", ["a", None])
@pytest.mark.parametrize("dropped", [0, 1])
def test_close_ends_the_registration_wherever_a_handler_raises(no_rounds, name, dropped) -> None:
    """Closing also ends an earlier instance whose client was dropped."""
    for number in itertools.count():
        store = Store()
        clients = [Client(store) for _ in range(1 + dropped)]
        registration = [Registration(client, "web", "x", 10, name) for client in clients].pop()
        interrupt_request(clients[0], number)
        client = clients.pop()
        clients.clear()
        was_interrupted = True
        with suppress(DeadlineError):
            registration.close()
            was_interrupted = False
        assert store.data == store.leases == {}
        assert client.at_close == set()
        if not was_interrupted:
            break
    assert number > 0


def test_registration_that_a_handler_interrupts_while_it_ends_earlier_ones_leaves_none(no_rounds) -> None:
    store = Store()
    clients = [Client(store) for _ in range(3)]
    for client in clients[:2]:
        Registration(client, "web", "x", 10, "a")
        interrupt_request(client, 0)
    with pytest.raises(DeadlineError):
        Registration(clients[2], "web", "y", 10, "a")
    assert store.data == store.leases == {}
    assert [client.at_close for client in clients] == [set()] * 3


def test_async_close_that_has_begun_outlasts_the_cancellation_of_all_tasks() -> None:
    store = Store()

    async def shut_down() -> None:
        registration = await AsyncRegistration(lambda: Registration(Client(store), "web", "x", 10, "a"))
        closing = asyncio.create_task(registration.close())
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.wait([closing])

    asyncio.run(shut_down())
    assert store.data == store.leases == {}


def test_async_close_that_is_cancelled_while_it_waits_for_a_thread_still_happens() -> None:
    store = Store()

    async def cancel_close() -> None:
        loop, free = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        registration = await AsyncRegistration(lambda: Registration(Client(store), "web", "x", 10, "a"))
        busy = loop.run_in_executor(None, free.wait)
        with suppress(TimeoutError):
            await asyncio.wait_for(registration.close(), 0.001)
        free.set()
        await busy
        await asyncio.to_thread(bool)

    asyncio.run(cancel_close())
    assert store.data == store.leases == {}
