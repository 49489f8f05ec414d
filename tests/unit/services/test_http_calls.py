"""The gateway's calls in Ray's replica and on the way to an older one, and the turns of uploads."""

from __future__ import annotations

import asyncio
import pickle
from unittest.mock import MagicMock

import msgspec
import pytest

import zcluster
from tests.e2e.gateway.vision import AsyncVision, Vision
from zcluster.actors.connection import AS_JSON, AS_UPLOAD, CallContext
from zcluster.adapters.ray.replica import RayReplica
from zcluster.gateway import uploads
from zcluster.gateway.problems import Problem
from zcluster.services import backend
from zcluster.services.records import Interface, ServiceRecord
from zcluster.services.routing import Route


@pytest.mark.parametrize("method", ["one", "batch"])
@pytest.mark.parametrize("cls", [Vision, AsyncVision])
def test_rays_replica_converts_and_sends_no_class_of_the_module(cls, method, monkeypatch):
    monkeypatch.setattr(backend.Blueprint, "load", lambda blueprint: blueprint.cls)

    async def call(encoding, argument):
        replica = RayReplica(backend.Blueprint("Vision", cls, "", lambda: None, 1))
        context = msgspec.msgpack.encode(CallContext(http=encoding))
        answer = pickle.dumps(await replica.call(method, (argument,), {}, encoded=context))
        assert cls.__module__.encode() not in answer
        return pickle.loads(answer)

    assert bytes(asyncio.run(call(AS_JSON, {"width": 2}))) == b'{"width":4,"day":"2030-01-01"}'
    assert asyncio.run(call(AS_JSON, {"width": 101})).args == ("bad_input", "TooWide", "101 is too wide")
    assert asyncio.run(call(AS_UPLOAD, [b"\xff"])).reason == "refused"


def test_an_older_replica_gets_json_but_no_upload():
    routes = MagicMock()
    routes.transport.open_gauge().load.return_value = 0
    route = Route(routes, "Vision")
    older = Interface({"label": 2}, 0, "least_loaded", 10)
    names = {"name": "Vision", "module": "vision", "program": "p", "keeper": "k"}
    route.update(ServiceRecord(**names, state="serving", rank=1, interface=older, replicas=("r",)))
    plain, upload = (MagicMock(method="label", context=CallContext(http=each)) for each in (AS_JSON, AS_UPLOAD))
    route.submit(plain)
    route.submit(upload)
    assert (plain.send.called, upload.send.called) == (True, False)
    assert isinstance(upload.refuse.call_args.args[0], zcluster.NotSupported)


def test_uploads_wait_in_order_and_are_refused_at_last(monkeypatch):
    async def scenario():
        budget = uploads.UploadBudget()
        await budget.take(4, 10)
        large = asyncio.create_task(budget.take(9, 10))
        small = asyncio.create_task(budget.take(1, 10))
        await asyncio.sleep(0)
        assert not large.done() and not small.done()
        budget.end(4)
        await asyncio.gather(large, small)
        monkeypatch.setattr(uploads, "ROOM_S", 0)
        with pytest.raises(Problem) as refusal:
            await budget.take(1, 10)
        assert (refusal.value.body.status, refusal.value.body.outcome) == (429, "not_applied")

    asyncio.run(scenario())
