"""A service's registration disappears when its process dies, and returns when a paused process resumes."""

from __future__ import annotations

from tests.unit.coordination.memory import Client, Store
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
    with Registration(client, "web", "x", ttl=10, name="a"):
        seen = Services(Client(store), "web").watch()
        assert next(seen) == {"a": "x"}
        lease = client.kv.backend.held[-1]
        store.end(lease.id)  # before its holder hears of it: a watcher may never see a state that is undone at once
        assert next(seen) == {}
        lease.expire()
        store.wait_for(lambda: len(store.data) == 1)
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
