"""The gateway of any client, mounted in an application of FastAPI."""

from __future__ import annotations

import socket
import threading
from contextlib import contextmanager

import zcluster
from tests.e2e.gateway.calling import EVERYTHING, new_caller


@contextmanager
def mounted(client):
    import uvicorn
    from fastapi import FastAPI

    api = FastAPI()
    api.mount("/cluster", zcluster.gateway.app(client))
    server = uvicorn.Server(uvicorn.Config(api, ws="none", log_config=None, timeout_graceful_shutdown=1))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        caller = new_caller(client, listener.getsockname()[1], write=EVERYTHING)._replace(root="/cluster/v1")
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield caller
        finally:
            server.should_exit = True
            thread.join()
