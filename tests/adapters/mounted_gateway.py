"""A gateway that is mounted in an application of FastAPI, and served by a thread of this process."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import contextmanager

import zcluster
from tests.e2e.gateway.calling import EVERYTHING, new_caller
from zcluster.client.kv.watch import AsyncWatch


@contextmanager
def mounted(client, **settings):
    """Provide a caller with all rights. The server has no time limit for its stop, so nothing may hold it."""
    import uvicorn
    from fastapi import FastAPI

    api = FastAPI()
    api.mount("/cluster", zcluster.gateway.app(client, **settings))
    server = uvicorn.Server(uvicorn.Config(api, ws="none", log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        caller = new_caller(client, listener.getsockname()[1], write=EVERYTHING)._replace(root="/cluster/v1")
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            yield caller
        finally:
            server.should_exit = True
            thread.join(60)
        assert not thread.is_alive(), "uvicorn has not stopped"


def hold_back_watches(monkeypatch):
    """Keep mounted gateways from hearing that a token has changed."""
    monkeypatch.setattr(AsyncWatch, "__anext__", lambda watch: asyncio.Event().wait())
