"""A request to the supervisor waits while there is progress, and notices the supervisor's death."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import zmq

from zcluster.admin import access
from zcluster.admin.access import Control
from zcluster.base.problems import ChangeStep


def test_progress_extends_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    news: list[tuple[ChangeStep, ...]] = []
    answers = [None, (True, {"nodes": 1})]  # the first supervisor dies

    def exchange(spec: Any, supervisor: Any, body: bytes, give_up: float, heard: Callable[..., float]) -> Any:
        nonlocal now
        for text in ("n2 ends", ""):
            now = give_up - 1
            give_up = heard(text, [{"code": "reported", "facts": {"reason": text}}] if text else [])
        return answers.pop(0)

    monkeypatch.setattr(access, "monotonic", lambda: now)
    monkeypatch.setattr(access, "load_spec", lambda directory: None)
    asked = Control(tmp_path)
    monkeypatch.setattr(asked, "ensure", lambda: SimpleNamespace(close=lambda: None))
    monkeypatch.setattr(asked, "_is_cut_off", lambda spec: False)
    monkeypatch.setattr(asked, "_exchange", exchange)
    assert asked.call("scale", timeout=70, progress=news.append) == {"nodes": 1}
    assert news == [(ChangeStep("reported", facts={"reason": "n2 ends"}),)] * 2


def test_supervisor_dies_before_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between the moment when the socket takes a message and that when it is given one."""

    class Late:
        def send(self, *_: Any) -> None:
            raise zmq.Again

        def close(self) -> None: ...

    socket, pidfd = Late(), 7
    ready = [[(socket, zmq.POLLOUT)], [(pidfd, zmq.POLLIN)]]
    poller = SimpleNamespace(register=lambda *_: None, poll=lambda _: ready.pop(0))
    monkeypatch.setattr(access, "SocketPoller", lambda: poller)
    monkeypatch.setattr(access, "make_socket", lambda *_, **__: socket)
    monkeypatch.setattr(access, "Security", SimpleNamespace(load=lambda _: None))
    spec: Any = SimpleNamespace(endpoint=lambda *_: "")
    supervisor: Any = SimpleNamespace(pidfd=pidfd)
    assert Control(tmp_path)._exchange(spec, supervisor, b"", time.monotonic() + 20, lambda _: 0.0) is None
    assert not ready
