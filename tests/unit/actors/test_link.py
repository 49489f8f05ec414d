"""A call to an actor fails once the actor's cluster has died."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import zcluster
from zcluster.actors import control, link
from zcluster.actors.future import CallFuture
from zcluster.actors.pickling import dump_arguments


def test_call_fails_if_no_router_is_left_to_start_the_actor(tmp_path, monkeypatch) -> None:
    def locate(*arguments, **keywords):
        raise zcluster.Timeout("the actor is still starting")

    monkeypatch.setattr(control, "locate", locate)
    call = CallFuture("predict", dump_arguments("predict", (), {}), retries=0, keeps=None)
    link.process_links().submit(SimpleNamespace(path=tmp_path, name="gone"), "1f", call)
    with pytest.raises(zcluster.Timeout, match="'gone' has had no router"):
        call.result(60)
