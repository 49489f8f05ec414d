"""The next job of a key waits for a call that a stopped job has left in a retired process."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.postgres_server import PostgreSQL
from tests.polling import until
from zcluster.jobs.calls.overview import HELD
from zcluster.testing import ClusterUnderTest

one_thread = ThreadPoolExecutor(1)


def write(directory: str, text: str) -> None:
    Path(directory, text).touch()
    while text == "older" and not Path(directory, "answer").exists():
        time.sleep(0.01)
    with Path(directory, "writes").open("a") as writes:
        print(text, file=writes)


@zcluster.job(overlap=3)
async def save(directory: str, text: str) -> None:
    await asyncio.get_running_loop().run_in_executor(one_thread, write, directory, text)


@pytest.mark.medium(only=["answer-cluster"])
@pytest.mark.parametrize("store", ["cluster", "postgres"])
@pytest.mark.parametrize("ending", ["answer", "restart"])
def test_an_abandoned_call_never_follows_the_next_job_of_its_key(tmp_path: Path, store: str, ending: str) -> None:
    with ExitStack() as stack:
        database = None
        if store == "postgres":
            require("postgres")
            database = stack.enter_context(PostgreSQL()).url
        client = stack.enter_context(ClusterUnderTest(nodes=1, database=database)).connect()
        runner = stack.enter_context(client.jobs.run(save))
        older, newer = client.jobs.options(key="ada").enqueue_many(
            save, [(str(tmp_path), "older"), (str(tmp_path), "newer")]
        )
        until((tmp_path / "older").exists)
        older.cancel(running=True)
        until(lambda: newer.info().waiting_for == HELD or (tmp_path / "newer").exists())
        assert client.jobs.purge("cancelled") == 1
        client.jobs.options(key="bob").enqueue(save, str(tmp_path), "other").result(60)
        if ending == "restart":  # which ends the retired process
            runner.stop()
            stack.enter_context(client.jobs.run(save))
        (tmp_path / "answer").touch()
        assert newer.wait(60).attempt == 1
        writes = (tmp_path / "writes").read_text().split()
        assert writes == (["other", "older", "newer"] if ending == "answer" else ["other", "newer"])
        if ending == "answer":
            until(lambda: not client.kv.list("zcluster/job-hold/"))
