"""arq on Redis, for jobs that wait. `python -m benchmarks.peers.queues.arq_queue SOCKET` runs one worker process."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from arq import create_pool
from arq.connections import RedisSettings
from arq.worker import run_worker

from benchmarks.job_probe import OVERLAP, wait_and_probe
from benchmarks.loads import WORKERS
from benchmarks.peers import redis

POLL_S = 0.01
"""With its default of half a second, arq would stand idle most of the time."""
ENQUEUERS = 50


async def waiting(context: object, path: str) -> None:
    await wait_and_probe(path)


async def _fill(socket: str, path: str, count: int) -> None:
    pool = await create_pool(RedisSettings(unix_socket_path=socket))
    for first in range(0, count, ENQUEUERS):
        await asyncio.gather(*(pool.enqueue_job("waiting", path) for _ in range(min(ENQUEUERS, count - first))))
    await pool.aclose()


@contextmanager
def draining(path: str, count: int) -> Iterator[None]:
    """Enqueue jobs, and then keep the workers running."""
    with redis.RedisServer() as server, ExitStack() as workers:
        asyncio.run(_fill(str(server.socket), path, count))
        for _ in range(WORKERS):
            worker = subprocess.Popen([sys.executable, "-m", __name__, server.socket])
            workers.enter_context(worker)
            workers.callback(worker.kill)
        yield


if __name__ == "__main__":
    settings = RedisSettings(unix_socket_path=sys.argv[1])
    asyncio.set_event_loop(asyncio.new_event_loop())
    run_worker({"functions": [waiting]}, redis_settings=settings, max_jobs=OVERLAP, poll_delay=POLL_S)
