"""Who is registered lives: gone with its process, back after a pause."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from tests.unit.coordination.memory import GIVE_UP_S, Client, Store
from zcluster.coordination.services import Registration, Services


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
    with Registration(client, "web", "x", ttl=10, name="a"), ThreadPoolExecutor() as threads:
        seen = Services(Client(store), "web").watch()
        assert next(seen) == {"a": "x"}
        client.kv.backend.held[-1].expire()
        states = [{"a": "x"}]
        while len(client.kv.backend.held) == 1 or states[-1] == {}:
            states.append(threads.submit(next, seen).result(GIVE_UP_S))
        with store.changed:
            assert store.changed.wait_for(lambda: len(store.data) == 1, GIVE_UP_S)
    assert store.data == store.leases == {}


def test_name_passes_to_who_comes_later() -> None:
    """A restarted service need not wait for the end of its predecessor's lease."""
    store = Store()
    old, new = Client(store), Client(store)
    before = Registration(old, "web", "old", ttl=10, name="a")
    with Registration(new, "web", "new", ttl=10, name="a"):
        before.close()
        assert Services(new, "web") == {"a": "new"}
