"""After a power cut, an HTTP reader goes on if its position has survived, and otherwise gets 410."""

from __future__ import annotations

import pytest

import zcluster
from tests.e2e.gateway.calling import free_port, new_caller, with_data
from tests.e2e.power.losing import BUFFERED, loss, sync


@pytest.mark.medium
def test_reconnecting_readers_miss_nothing_in_silence():
    port = free_port()
    with zcluster.LocalCluster(**BUFFERED, gateway=port) as cluster, cluster.connect() as client:
        call = new_caller(client, port, read=["kv/", "streams/orders"])

        def write(client, value):
            client.kv.put("order", value)
            client.stream("orders").append(value)

        write(client, b"kept")
        sync(cluster)
        write(client, b"lost")
        ids = {}
        for path in ("/watch?prefix=order&since=0", "/streams/orders"):
            with call.events(path) as events:
                ids[path] = [event.id for event in with_data(events, 2)]
        pages = [call("GET", f"/streams/orders?limit={limit}").json["position"] for limit in (1, 2)]
        with loss(cluster) as other:
            for value in (b"new 1", b"new 2"):
                write(other, value)

        page = call("GET", f"/streams/orders?after={pages[0]}").json
        assert [record["value"] for record in page["records"]] == ["new 1", "new 2"]
        assert call("GET", f"/streams/orders?after={page['position']}").json["records"] == []
        assert call("GET", f"/streams/orders?after={pages[1]}").problem == (410, "Compacted")
        for path, (kept, lost) in ids.items():
            assert call("GET", path, accept="text/event-stream", last_event_id=lost).problem == (410, "Compacted")
            for value in ("new 1", "new 2"):
                with call.events(path, last_event_id=kept) as events:
                    (event,) = with_data(events, 1)
                assert event.data["value"] == value
                kept = event.id
