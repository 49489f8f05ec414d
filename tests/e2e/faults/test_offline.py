"""A stopped node resumes its work when it returns, and nothing grows without bound while it is away."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path

import pytest

import zcluster
from tests.depth import PACE_S
from tests.e2e.judging import STEADY_MS
from tests.e2e.running import node_of
from tests.polling import Polling
from zcluster.admin.report import directory_bytes


def test_a_stop_lets_the_running_task_end_and_moves_what_was_not_started(tmp_path: Path) -> None:
    """With `rerun=False` a second run would be an error; the ones behind it have never begun."""
    begun, go_on = tmp_path / "begun", tmp_path / "go-on"
    os.mkfifo(begun)
    os.mkfifo(go_on)

    def wait_for_word() -> int:
        begun.write_text(str(os.getpid()))
        go_on.read_text()
        return os.getpid()

    with zcluster.LocalCluster(nodes=3, workers=1) as cluster, cluster.connect() as client:
        running = client.submit(wait_for_word, rerun=False)  # type: ignore[call-arg]
        pid = int(begun.read_text())
        name = node_of(cluster, pid)
        stopping = threading.Thread(target=cluster.stop, args=(name,), kwargs={"timeout": 60})
        stopping.start()
        others = [client.submit(os.getpid) for _ in range(50)]
        assert pid not in [future.result(timeout=30) for future in others]
        assert not running.done()
        go_on.write_text("now")
        assert running.result(timeout=30) == pid
        stopping.join()
        assert not cluster.nodes[name].alive


@pytest.mark.parametrize("hears", [True, False])
@pytest.mark.deep(keep=["False"])
def test_a_task_that_takes_too_long_for_a_stop_runs_again_elsewhere_and_is_not_charged(
    hears: bool, tmp_path: Path
) -> None:
    """This also holds for a task that blocks its worker from handling the stop, so that the worker is killed."""
    begun = tmp_path / "begun"
    os.mkfifo(begun)
    seen = tmp_path / "seen"

    def stay_the_first_time() -> int:
        if seen.exists():
            return os.getpid()
        seen.touch()
        begun.write_text(str(os.getpid()))
        if hears:
            threading.Event().wait()
        return sum(range(10**12))  # one call into C, which lets nothing else run

    with zcluster.LocalCluster(nodes=3, workers=1, attempts_max=1) as cluster, cluster.connect() as client:
        future = client.submit(stay_the_first_time)
        pid = int(begun.read_text())
        cluster.stop(node_of(cluster, pid), timeout=10 if hears else 0.2)
        assert future.result(timeout=30) != pid


def test_stopping_the_leader_hands_over_at_once_and_leaves_a_checkpoint() -> None:
    with (
        zcluster.LocalCluster(nodes=3, workers=0, election_timeout_ms=STEADY_MS) as cluster,
        cluster.connect() as client,
    ):
        for number in range(20):
            client.kv.put(f"k{number}", b"v")
        leader = cluster.wait_leader()
        applied = next(n["last_applied"] for n in cluster.status()["nodes"] if n["name"] == leader.name)
        longest, last, stop = 0.0, time.monotonic(), threading.Event()

        def write() -> None:
            nonlocal longest, last
            with cluster.connect() as mine:
                mine.kv.put("w", b"x")
                last = time.monotonic()
                while not stop.wait(PACE_S):
                    mine.kv.put("w", b"x")
                    longest, last = max(longest, time.monotonic() - last), time.monotonic()

        writer = threading.Thread(target=write)
        writer.start()
        leader.stop(timeout=60)
        new = cluster.wait_leader()
        assert new.name != leader.name
        stop.set()
        writer.join()
        assert longest < cluster.spec.settings.election_timeout_ms / 1000, "nobody waited for an election timeout"
        newest = max((cluster.spec.data_directory(leader.name) / "checkpoints").glob("*.ckpt"))
        assert int(newest.name.partition("-")[0]) >= applied


def test_logs_stay_bounded_while_a_node_is_away_and_it_catches_up_by_checkpoint() -> None:
    """Many times the size of a log is written while one node is down, again and again."""
    limits = {"checkpoint_bytes": 256 << 10, "segment_bytes": 256 << 10}
    with zcluster.LocalCluster(nodes=3, workers=0, **limits) as cluster, cluster.connect() as client:
        name = next(n for n in cluster.nodes if n != cluster.wait_leader().name)
        cluster.stop(name)
        away = [n for n in cluster.nodes if n != name]
        value = os.urandom(16 << 10)
        written = 4 * 400 * len(value)

        def shrunk_below(size_bytes: float) -> int:
            """What is not needed any more is removed beside service, so perhaps a moment later. Returns: the size."""
            polling = Polling(30)
            while (largest := max(directory_bytes(str(cluster.spec.data_directory(n))) for n in away)) >= size_bytes:
                polling.pause(f"{largest:,} bytes, and there should be less than {size_bytes:,.0f}")
            return largest

        sizes = []
        for _ in range(4):
            for number in range(400):
                client.kv.put(f"k{number % 10}", value)
            sizes.append(shrunk_below(written / 4))
        shrunk_below(2 * sizes[0] + (2 << 20))  # it does not grow with what is written
        cluster.nodes[name].start()
        cluster.wait_healthy()
        client.kv.put("last", b"x")
        polling = Polling(30)
        while (found := cluster.verify())["missing"]:
            polling.pause(found)
        assert found["equal"]
        log = (cluster.directory / "logs" / f"{name}.log").read_text()
        assert "received checkpoint" in log
