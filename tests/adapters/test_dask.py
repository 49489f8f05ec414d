"""Starts and restarts of Dask, and a sample of `bin/differential --dask`."""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

import pytest

import zcluster
from tests.adapters.conftest import forked_dask_workers, missing
from tests.adapters.job_promises import PATIENCE_S
from tests.polling import until

pytestmark = pytest.mark.skipif(bool(missing("dask")), reason=missing("dask") or "")

ONE_WORKER = "import zcluster.adapters.dask\nzcluster.adapters.dask.LOOPBACK_CLUSTER['n_workers'] = 1\n"
SAMPLE = ("arguments_outlive", "joblib_state", "set_up_own", "set_up_numpy", "output_of", "globals_identity")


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


def test_sample_of_the_corpus_gives_its_answers_or_notices() -> None:
    harness = Path(__file__).parents[1] / "differential" / "harness.py"
    subprocess.run([sys.executable, harness, "--dask", "--jobs=1", *(f"-k{word}" for word in SAMPLE)], check=True)


def run_script(directory: Path, text: str) -> subprocess.CompletedProcess[str]:
    (directory / "script.py").write_text(text)
    command = [sys.executable, "-m", "script"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=280, check=False)


def test_script_without_a_guard_gets_one_error(tmp_path: Path) -> None:
    done = run_script(tmp_path, ONE_WORKER + "zcluster.connect('dask://')")
    assert done.returncode == 1
    assert done.stderr.count("Traceback") == 1
    assert 'if __name__ == "__main__":' in done.stderr.partition("DaskNotStarted: ")[2]


@pytest.mark.parametrize("caught", [RuntimeError, zcluster.NotRunning])
def test_failed_start_is_an_error_of_both_libraries(caught: type[Exception]) -> None:
    with mock.patch("zcluster.adapters.dask.LocalCluster", side_effect=RuntimeError), pytest.raises(caught):
        zcluster.connect("dask://")


@pytest.mark.deep
def test_guard_of_another_form_is_enough(tmp_path: Path) -> None:
    task = "print(zcluster.connect('dask://').submit(abs, -7).result())"
    assert run_script(tmp_path, f"{ONE_WORKER}__name__ == '__main__' and {task}").stdout == "7\n"
