"""Deployed services whose calls are interrupted."""

import asyncio
import os
import time
from pathlib import Path

import zcluster


@zcluster.service
class Payments:
    """Its calls run until a file appears."""

    async def charge(self, folder):
        Path(folder, "begun").touch()
        while not Path(folder, "finish").exists():
            await asyncio.sleep(0.01)
        return "paid"

    async def steps(self, folder):
        yield "begun"
        yield await self.charge(folder)


@zcluster.service(retries=1)
class Fragile:
    """It dies in a call, and does not come back."""

    def __init__(self):
        self.client = zcluster.connect()
        while self.client.kv.get("charged"):
            time.sleep(1)

    def ping(self):
        return True

    def charge(self):
        self.client.kv.put("charged", b"1")
        os._exit(1)
