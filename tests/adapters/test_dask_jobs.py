"""Jobs on a Dask scheduler and a worker with several threads, started as an operator would start them."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.job_promises import PATIENCE_S
from tests.polling import until
from tests.ports import free_ports
from zcluster.adapters import job_store
from zcluster.jobs import hooks

pytestmark = pytest.mark.skipif(bool(missing("dask")), reason=missing("dask") or "")

MODULE = """
import os, sqlite3, time
from concurrent.futures import ThreadPoolExecutor
import zcluster, zcluster.jobs

lazy = zcluster.LazyClient()

def mark(place):
    with zcluster.connect() as client:
        client.kv.put(f"from/{place}", b"")

if "IS_WORKER" in os.environ:
    mark("import")

@zcluster.jobs.on_start
def open_database():
    global database
    database = sqlite3.connect(":memory:")
    mark("hook")

@zcluster.job
def query():
    mark("job")
    lazy.kv.put("from/lazy", b"")
    with ThreadPoolExecutor() as thread:
        thread.submit(mark, "thread").result()
    return database.execute("select 7").fetchone()[0]

@zcluster.job
def hang_once():
    if lazy.kv.increment("runs") == 1:
        time.sleep(3600)
    return "done"
"""


@contextmanager
def running_dask(port, directory):
    local = ["--host=127.0.0.1", "--no-dashboard", "--dashboard-address=127.0.0.1:0"]
    scheduler = ["scheduler", f"--port={port}"]
    worker = ["worker", f"127.0.0.1:{port}", "--nthreads=4", "--no-nanny", f"--local-directory={directory}"]
    with ExitStack() as stack:
        for words in (worker, scheduler):
            command = [sys.executable, "-m", "dask", *words, *local]
            process = stack.enter_context(subprocess.Popen(command, cwd=directory, env=os.environ | {"IS_WORKER": "1"}))
            stack.callback(process.kill)
        yield


def test_jobs_keep_their_store_and_thread_and_outlast_the_scheduler(tmp_path, monkeypatch, caplog):
    from distributed import Client

    (tmp_path / "dask_shop.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(hooks, "_start_hooks", {})
    monkeypatch.setattr(hooks, "_around_hooks", {})
    monkeypatch.setattr("zcluster.adapters.dask.CONNECT_S", 3)
    (port,) = free_ports(1)
    with zcluster.LocalCluster(nodes=1, workers=0) as store, ExitStack() as stack:
        with running_dask(port, tmp_path):
            with Client(f"127.0.0.1:{port}", timeout=PATIENCE_S, set_as_default=False) as operator:
                operator.wait_for_workers(1, PATIENCE_S)
            client = stack.enter_context(zcluster.connect(f"dask://127.0.0.1:{port}", kv=store.directory))
            runner = client.jobs.run("dask_shop")
            jobs = [client.jobs.enqueue("dask_shop:query") for _ in range(8)]
            assert [job.result(PATIENCE_S) for job in jobs] == [7] * 8
            assert caplog.text.count("has 4 threads, but runs one job at a time") == 1
            assert client.kv.count("from/") == 5
            interrupted = client.jobs.enqueue("dask_shop:hang_once")
            until(lambda: client.kv.get("runs") == b"1")
            assert client.submit(job_store.current).result(PATIENCE_S) == job_store.NO_JOB
        until(lambda: "no Dask scheduler answers" in caplog.text)
        with pytest.raises(zcluster.Closed):
            client.submit(int).result(PATIENCE_S)
        with running_dask(port, tmp_path), runner:
            assert interrupted.result(PATIENCE_S) == "done"
            assert client.submit(int).result(PATIENCE_S) == 0
            client.close()
