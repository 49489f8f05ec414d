"""Streams and jobs under the fixtures of the pytest plugin."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

import zcluster
from zcluster.testing import ClusterUnderTest
from zcluster.testing.fixtures import SharedCluster
from zcluster.testing.jobs import JobsUnderTest
from zcluster.testing.report import sections

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.zcluster(nodes=1, workers=2)


@pytest.fixture(scope="module")
def _zcluster_session() -> Iterator[SharedCluster]:
    """Replace the plugin's fixture, so that the shared cluster ends with this module."""
    with closing(SharedCluster()) as shared:
        yield shared


@pytest.mark.parametrize("turn", range(2))
def test_streams_work_beside_recorded_keys_and_are_removed(zcluster_shared: ClusterUnderTest, turn: int) -> None:
    client = zcluster_shared.connect()
    orders = client.stream("orders")
    assert orders.append(b"first") == 0
    for expect in (1, 1):
        transaction = client.kv.transaction()
        transaction.increment("orders")
        orders.append(b"second", expect=expect, transaction=transaction)
        with suppress(zcluster.Conflict):
            transaction.commit()

    async def append_and_read() -> list[bytes]:
        await client.aio.stream("orders").append(b"third")
        return [record.value async for record in client.aio.stream("orders").read()]

    assert asyncio.run(append_and_read()) == [record.value for record in orders.read()]
    assert (orders.info().end, client.kv.get("orders")) == (3, b"1")
    assert zcluster_shared.assert_linearizable().operations >= 2
    assert "increment orders" in dict(sections(zcluster_shared))["zcluster: what happened"]


@zcluster.job(retries=1, backoff=3600)
def remind(key: str) -> int:
    run = zcluster.current_job()
    if run.attempt == 1:
        raise ConnectionError("the mail server is down")
    run.sleep("a day", 86_400)
    with run.transaction("count") as step:
        step.increment(key)
    return run.attempt


@zcluster.job
def ask() -> object:
    return zcluster.current_job().receive("answer", timeout=3600)


@zcluster.job
def fail() -> None:
    raise LookupError("no such order")


def test_delays_are_skipped_on_request(zcluster_jobs: JobsUnderTest) -> None:
    zcluster_jobs.run(skip_delays=True)
    with zcluster.connect() as client:  # as the program under test connects
        client.jobs.options(delay=3600).enqueue(remind, "reminders")
        asked = client.jobs.enqueue(ask)
        assert [job.state for job in zcluster_jobs.wait()] == ["done", "waiting"]
        zcluster_jobs.skip_delays()
        assert asked.result(60) is None
        assert client.kv.get("reminders") == b"1"
    zcluster_jobs.cluster.assert_linearizable()  # which fails if the job's increment was not recorded


def test_delays_are_kept_until_each_is_skipped(zcluster_jobs: JobsUnderTest) -> None:
    zcluster_jobs.run(remind)
    zcluster_jobs.client.jobs.options(delay=3600).enqueue(remind, "reminders")
    for expected in [("waiting", 0), ("waiting", 1), ("waiting", 2), ("done", 2)]:
        (job,) = zcluster_jobs.wait()
        assert (job.state, job.attempt) == expected
        zcluster_jobs.skip_delays()


def test_wait_reports_failed_jobs_and_those_that_cannot_run(zcluster_jobs: JobsUnderTest) -> None:
    job = zcluster_jobs.client.jobs.enqueue(fail)
    with pytest.raises(AssertionError, match="no job runner"):
        zcluster_jobs.wait()
    zcluster_jobs.run(ask)
    with pytest.raises(AssertionError, match=":fail"):
        zcluster_jobs.wait()
    zcluster_jobs.run(fail)
    with pytest.raises(AssertionError, match="LookupError: no such order"):
        zcluster_jobs.wait()
    assert [each.id for each in zcluster_jobs.wait(allow_failures=True)] == [job.id]
    assert 'raise LookupError("no such order")' in zcluster_jobs.report()


def test_a_schedule_is_run_now_and_the_report_shows_its_job_without_internal_keys(zcluster_jobs: JobsUnderTest) -> None:
    @zcluster.job(cron="0 0 1 1 *", name="shop:yearly")
    def yearly(days: int = 0) -> float:
        return zcluster.current_job().step("count", int, 7) / days

    zcluster_jobs.run(yearly)
    job = zcluster_jobs.run_schedule(yearly)
    assert [info.id for info in zcluster_jobs.wait(allow_failures=True)] == [job.id]
    report = dict(sections(zcluster_jobs.cluster))
    assert "zcluster/job" not in report["zcluster: what happened"]
    assert re.match(
        r"(?s)shop:yearly \w+: failed\n.*steps: count\nTraceback.*ZeroDivisionError", report["zcluster: jobs"]
    )


@pytest.mark.medium(guide="frameworks.md")
def test_fastapi_example_passes_its_test_and_a_failure_shows_the_jobs(tmp_path: Path) -> None:
    directory = shutil.copytree(ROOT / "examples" / "web", tmp_path / "web")
    passing = (directory / "test_signup.py").read_text()
    (directory / "test_waiting.py").write_text(passing.replace("skip_delays=True", "skip_delays=False"))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=280, check=False)
    assert "1 failed, 1 passed" in done.stdout, done.stdout
    assert "FAILED test_waiting.py" in done.stdout
    assert re.search(r"zcluster: jobs -+\nsignup:welcome \w+: waiting \(.*first day", done.stdout), done.stdout
