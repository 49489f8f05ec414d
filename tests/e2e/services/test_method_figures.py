"""The status shows the time that a service's callers have waited, and every way in which their calls have failed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest

import zcluster
from tests.polling import eventually, until
from zcluster.admin.deploying.apps import describe_apps
from zcluster.admin.deploying.deploy import deploy
from zcluster.admin.status.records import MethodStatus
from zcluster.cli.work.apps import _lines
from zcluster.system.process import log_path
from zcluster.tasks.running import FINISH

WAIT_S = 120
CALLS_MAX = 20
RUN_S = 0.02
MODULE = f"""
import os, time
import zcluster

def find_rate(item):
    return dict()[item]

@zcluster.service(max_calls={CALLS_MAX})
class Shop:
    def __init__(self):
        while os.path.exists("closed"):
            time.sleep(0.01)

    def hold(self, gate):
        while not os.path.exists(gate):
            time.sleep(0.01)
        time.sleep({RUN_S})

    def quote(self, item):
        return find_rate(item)

    def die(self):
        open("closed", "w").close()
        os._exit(1)

    def directory(self):
        return os.getcwd()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[zcluster.LocalCluster]:
    directory = tmp_path_factory.mktemp("app")
    (directory / "counted_app.py").write_text(MODULE)
    with zcluster.LocalCluster(nodes=1, workers=1) as made:
        with chdir(directory):
            deploy(made, "counted_app", timeout=WAIT_S)
        yield made


def method_after(cluster: zcluster.LocalCluster, name: str, calls: int) -> MethodStatus:
    for attempt in eventually(WAIT_S):
        with attempt:
            found = [one for one in cluster.describe().services[0].methods if one.name == name and one.calls >= calls]
            assert found
    assert found[0].calls == calls
    return found[0]


def test_an_overload_shows_as_waiting_and_as_unserved_calls(cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    with cluster.connect() as client:
        shop = client.service("Shop")
        shop.directory().result(WAIT_S)
        *served, cancelled, refused = [shop.hold(gate) for _ in range(CALLS_MAX + 1)]
        assert isinstance(refused.exception(WAIT_S), zcluster.Busy)
        assert cancelled.cancel()
        gate.touch()
        client.gather(served)
    hold = method_after(cluster, "hold", CALLS_MAX + 1)
    assert (hold.errors, hold.unserved, sum(hold.wait.counts), sum(hold.run.counts)) == (1, 2, CALLS_MAX, len(served))
    assert hold.wait.sum_ns / 1e9 >= RUN_S * sum(range(len(served)))  # each has waited for all earlier ones
    assert hold.run.sum_ns / 1e9 >= RUN_S * len(served)


def test_calls_that_are_cut_off_or_time_out_are_errors(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        directory = client.service("Shop").directory().result(WAIT_S)
        try:
            assert isinstance(client.service("Shop").die().exception(WAIT_S), zcluster.ActorDied)
            assert isinstance(client.service("Shop", timeout=0.2).die().exception(WAIT_S), zcluster.Timeout)
        finally:
            os.unlink(f"{directory}/closed")
    die = method_after(cluster, "die", 2)
    assert (die.errors, die.unserved, sum(die.run.counts)) == (2, 2, 1)
    assert die.last_error is not None and "has had no replica" in die.last_error.text


def test_an_error_has_its_traceback_in_the_log_and_the_status(cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        assert isinstance(client.service("Shop").quote("tea").exception(WAIT_S), KeyError)
    error = method_after(cluster, "quote", 1).last_error
    assert error is not None and "in find_rate" in error.traceback
    until(lambda: "in find_rate" in log_path(cluster.directory, "jobs").read_text())
    shown = "\n".join(_lines(describe_apps(cluster)[0], "zcluster"))
    assert "quote: 1 call, 1 error" in shown and "KeyError('tea')" in shown


def test_a_worker_that_is_told_to_finish_has_not_crashed(cluster: zcluster.LocalCluster) -> None:
    """`config set` sends this signal itself, without the supervisor."""
    until(lambda: cluster.describe().services[0].pids)
    before = cluster.describe()
    assert before.workers[0].pid is not None
    os.kill(before.workers[0].pid, FINISH)
    until(lambda: cluster.describe().services[0].pids not in ([], before.services[0].pids))
    after = cluster.describe()
    assert (after.workers[0].restarts, after.services[0].restarts) == (0, before.services[0].restarts)
