"""After a Dask cluster restarts, interrupted work runs again and the client stays usable."""

from __future__ import annotations

import time

import pytest

import zcluster
from tests.adapters.conftest import forked_dask_workers, missing
from tests.adapters.job_promises import PATIENCE_S
from tests.polling import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(missing("dask")), reason=missing("dask") or "")]


@zcluster.job
def hang_once() -> str:
    run = zcluster.current_job()
    if run.client.kv.increment("runs") == 1:
        time.sleep(10 * PATIENCE_S)
    return "done"


def test_restart_runs_the_job_again_and_leaves_the_client_usable() -> None:
    from distributed import Client, LocalCluster

    from zcluster.adapters.dask import LOOPBACK_CLUSTER

    with (
        forked_dask_workers(),
        LocalCluster(n_workers=1, **LOOPBACK_CLUSTER) as dask,
        Client(dask, set_as_default=False) as operator,
        zcluster.LocalCluster(nodes=1, workers=0) as store,
        zcluster.connect(dask.scheduler_address.replace("tcp:", "dask:"), kv=str(store.directory)) as client,
        client.jobs.run(hang_once) as runner,
    ):
        scattered = client.scatter([1])
        assert client.submit(len, scattered).result(PATIENCE_S) == 1
        job = client.jobs.enqueue(hang_once)
        until(lambda: client.kv.get("runs") == b"1")
        queued = client.submit(int)
        until(lambda: any(key.startswith("int-") for key in list(dask.scheduler.tasks)))

        operator.restart(timeout=PATIENCE_S)

        assert job.result(PATIENCE_S) == "done"
        assert not runner.wait(0)
        for future in (queued, client.submit(len, scattered)):
            with pytest.raises(zcluster.WorkerDied, match="restart"):
                future.result(PATIENCE_S)
        assert client.submit(int).result(PATIENCE_S) == 0
