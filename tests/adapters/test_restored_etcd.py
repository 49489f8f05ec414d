"""Running clients notice that etcd was restored. A relay switches between two servers whose histories begin alike."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any, NamedTuple

import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes
from tests.adapters.relay import Relay
from tests.polling import until

if reason := missing("etcd"):
    pytest.skip(reason, allow_module_level=True)

from zcluster.adapters.etcd import progress, watches


class Servers(NamedTuple):
    """`client` reaches the original until `restore` is called. `original` and `copy` are the servers' own stores."""

    client: zcluster.Client
    original: Any
    copy: Any
    restore: Callable[[], None]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[EtcdNodes]]:
    with ExitStack() as stack:
        yield [stack.enter_context(EtcdNodes(tmp_path_factory.mktemp("etcd"), 1)) for _ in range(2)]


@pytest.fixture
def servers(nodes: list[EtcdNodes], monkeypatch: pytest.MonkeyPatch) -> Iterator[Servers]:
    monkeypatch.setattr(progress, "ASK_S", 0.02)
    monkeypatch.setattr(progress, "CONFIRM_S", 0.01)
    monkeypatch.setattr(watches, "REOPEN_S", 0.01)
    with ExitStack() as stack:
        stores = [stack.enter_context(zcluster.connect(node.address)).kv for node in nodes]
        for kv in stores:
            kv.delete_prefix("")
        catch_up(stores[0], stores[1])
        catch_up(stores[1], stores[0])
        for kv in stores:
            kv.put("k/old", b"")
        relay = stack.enter_context(Relay(nodes[0].ports[0]))
        client = stack.enter_context(zcluster.connect(f"etcd://{relay.address}"))
        yield Servers(client, *stores, lambda: relay.switch_to(nodes[1].ports[0]))


def catch_up(kv: Any, other: Any) -> None:
    for _ in range(other.revision() - kv.revision()):
        kv.put("other", b"")


def await_quiet(servers: Servers, watch: Any) -> None:
    """Return when the watch has passed a change of another key, and so has taken its fingerprint."""
    revision = servers.original.put("other", b"")
    until(lambda: watch.revision >= revision)


def test_lower_revision_ends_watches_and_leases(servers: Servers) -> None:
    client = servers.client

    async def main() -> None:
        client.kv.put("other", b"")
        async with client.aio.kv.watch("k/") as awaited:
            servers.restore()
            with pytest.raises(zcluster.Compacted, match="restore") as caught:
                await awaited.next(60)
            assert caught.value.revision == servers.copy.revision()

    before = client.kv.backend.cluster_id()
    lease = client.lease(ttl=3600)
    asyncio.run(main())
    client.kv.get("k/old")
    assert client.kv.backend.cluster_id() != before
    with client.kv.watch("k/") as changes:
        revision = client.kv.put("k/new", b"")
        assert changes.next(60).revision == revision
    until(lambda: not lease.alive)


@pytest.mark.parametrize(
    ("lost", "new"),
    [
        (lambda kv: kv.put("other", b""), lambda kv: kv.put("k/new", b"")),
        (lambda kv: kv.put("other", b""), lambda kv: kv.delete("k/old")),
        (lambda kv: kv.put("other", b""), lambda kv: kv.put("k/old", b"new")),
        (lambda kv: kv.put("k/old", b"lost"), lambda kv: kv.put("k/old", b"new")),
        (lambda kv: kv.delete("k/old"), lambda kv: kv.put("other", b"")),
    ],
    ids=["new key", "new deletion", "new value", "other value", "lost deletion"],
)
def test_watch_notices_other_changes_under_the_same_revisions(servers: Servers, lost: Any, new: Any) -> None:
    with servers.client.kv.watch("k/") as changes:
        await_quiet(servers, changes)
        catch_up(servers.copy, servers.original)
        lost(servers.original)
        new(servers.copy)
        await_quiet(servers, changes)
        catch_up(servers.copy, servers.original)
        servers.restore()
        with pytest.raises(zcluster.Compacted, match="restore"):
            while True:
                changes.next(60)


def test_watch_that_began_after_the_copy_notices_it(servers: Servers) -> None:
    servers.original.put("other", b"")
    servers.copy.put("k/old", b"new")
    with servers.client.kv.watch("k/") as changes:
        await_quiet(servers, changes)
        catch_up(servers.copy, servers.original)
        servers.restore()
        with pytest.raises(zcluster.Compacted, match="restore"):
            changes.next(60)


def test_watch_goes_on_where_the_history_is_the_same(servers: Servers) -> None:
    with servers.client.kv.watch("k/") as changes:
        await_quiet(servers, changes)
        catch_up(servers.copy, servers.original)
        for kv in (servers.original, servers.copy):
            kv.put("k/a", b"1")
            kv.put("k/a", b"2")
            kv.put("k/b", b"")
            kv.delete("k/b")
        assert [changes.next(60).value for _ in range(4)] == [b"1", b"2", b"", None]
        servers.restore()
        revision = servers.copy.put("k/c", b"")
        assert changes.next(60) == ("k/c", b"", revision)
    assert not servers.client.kv.backend.cluster_id()
