"""A deployed service whose calls run until a file appears."""

import asyncio
from pathlib import Path

import zcluster


@zcluster.service
class Payments:
    async def charge(self, folder):
        Path(folder, "begun").touch()
        while not Path(folder, "finish").exists():
            await asyncio.sleep(0.01)
        return "paid"

    async def steps(self, folder):
        yield "begun"
        yield await self.charge(folder)
