"""The calls of a replica whose worker is paused end, or move to another."""

from contextlib import closing

import pytest

import zcluster
from tests.e2e.gateway.calling import EVERYTHING, free_port, needs_gateway, new_caller
from tests.polling import until
from zcluster.actors import control
from zcluster.admin.deploying.deploy import deploy

pytestmark = needs_gateway
MODULE = """
import asyncio, pathlib, zcluster

@zcluster.service(timeout=5)
class Till:
    async def charge(self, ledger, hangs):
        with open(ledger, "a") as file:
            file.write("x")
        if hangs and pathlib.Path(ledger).read_text() == "x":
            await asyncio.Event().wait()

    async def follow(self):
        yield 1
        await asyncio.Event().wait()
"""


def test_a_paused_call_ends_and_is_repeated_only_if_that_is_allowed(tmp_path):
    (tmp_path / "till.py").write_text(MODULE)
    once, over_http, retried, late = ledgers = [tmp_path / name for name in "abcd"]
    with zcluster.LocalCluster(nodes=1, workers=2, gateway=free_port()) as cluster, cluster.connect() as client:
        deploy(cluster, "till", directory=tmp_path)
        call = new_caller(client, cluster.spec.settings.gateway, write=EVERYTHING)
        till = client.service("Till")
        items = till.follow().result(60)
        (replica,) = control.list_actors(cluster.spec)
        with (
            call.events("/services/Till/follow", method="POST") as events,
            closing(call.begin("POST", "/services/Till/charge", {"args": [str(over_http), True]})) as connection,
        ):
            assert next(items) == next(events).data == 1
            failing = till.charge(once, True)
            repeated = client.options(retries=1).service("Till").charge(retried, True)
            until(lambda: all(ledger.exists() and ledger.read_text() for ledger in ledgers[:3]))
            cluster.pause(replica.worker)
            assert till.charge(late, False).result(60) is repeated.result(60) is None
            assert isinstance(failing.exception(60), zcluster.ActorDied)
            with pytest.raises(zcluster.ActorDied):
                next(items)
            with connection.getresponse() as response:
                assert (response.status, next(events).name) == (502, "error")
        cluster.resume(replica.worker)
        until(lambda: control.read(cluster.spec, replica.id).state == "dead")
    assert [ledger.read_text() for ledger in ledgers] == ["x", "x", "xx", "x"]
