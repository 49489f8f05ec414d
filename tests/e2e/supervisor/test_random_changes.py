"""A membership change that is disturbed at a random moment is finished or undone, and histories stay linearizable.

Drawn from ZCLUSTER_TEST_SEED. What happened is told on standard error,
with the seconds that each change took.
"""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor, wait
from concurrent.futures import TimeoutError as FutureTimeout
from pathlib import Path
from typing import Final

import pytest

import zcluster
from tests.depth import SEED, deep
from tests.e2e.judging import STRONG, assert_linearizable
from tests.e2e.supervisor.conftest import kill_supervisor
from tests.e2e.supervisor.scaling import assert_settled
from zcluster.admin.cluster import Cluster
from zcluster.chaos.traffic import Traffic

CHANGES: Final = deep(9)
PIECE: Final = 20
"""Changes to one history: short enough to be judged in seconds, and to be looked at."""
WATCHDOG_S: Final = 60.0
NODES_MAX: Final = 5


class Change:
    """One change of the members, and one disturbance of it.

    `ask` is what is asked for; whoever asks may be killed (then somebody asks for the same, or for the opposite), or
    the supervisor, the leader, another node, a node that comes or goes, or two nodes at once.
    """

    VICTIMS: Final = {"client": 3, "supervisor": 3, "leader": 3, "follower": 3, "newest": 3, "two": 1, "nobody": 1}

    def __init__(self, cluster: Cluster, draw: random.Random) -> None:
        self.cluster = cluster
        self.draw = draw
        self.count = len(cluster.nodes)
        wiped = self.count >= 3 and draw.random() < 0.25
        self.wiped = draw.choice(list(cluster.nodes)) if wiped else None
        self.target = self.count if wiped else draw.choice([n for n in range(1, NODES_MAX + 1) if n != self.count])
        self.victim = draw.choices(list(self.VICTIMS), list(self.VICTIMS.values()))[0]
        ends_in_s = 0.1 if self.wiped is None and self.target < self.count else 0.45  # undisturbed, about
        self.after_s = draw.uniform(0, ends_in_s)
        self.dead_s = draw.choice([0.0, 0.0, 1.5])  # the killed ones stay dead for so long, unless it ends before that
        self.in_the_middle = False

    def __str__(self) -> str:
        what = f"wipe {self.wiped}" if self.wiped else f"scale {self.count} -> {self.target}"
        return f"{what}, {self.victim} killed after {self.after_s:.2f} s, dead for {self.dead_s} s"

    def run(self) -> None:
        """Returns when the cluster is to be settled, with `target` nodes or, undone, with `count`."""
        if self.wiped is not None:
            self.cluster.kill(self.wiped) if self.draw.random() < 0.5 else self.cluster.stop(self.wiped)
        with ThreadPoolExecutor() as pool:
            if self.victim == "client":
                self._kill_the_asker()
                if self.wiped is None and self.draw.random() < 0.5:
                    self.target = self.count
                self._finish(pool.submit(self._ask))
            else:
                asked = pool.submit(self._ask)
                self._disturb(asked)
                self._finish(asked)
        self.cluster.start("all")

    def _ask(self) -> None:
        if self.wiped is None:
            self.cluster.scale(self.target, timeout=WATCHDOG_S)
            return
        if self.cluster.identity(self.wiped) is None:
            try:
                self.cluster.wipe(self.wiped)
            except zcluster.Conflict:  # whoever was killed had asked for the same, and it runs again by now
                assert self.cluster.identity(self.wiped) is not None
        self.cluster.start(self.wiped)

    def _disturb(self, asked: Future[None]) -> None:
        try:
            asked.result(self.after_s)
        except FutureTimeout:
            self.in_the_middle = True
        try:
            self._kill()
        except zcluster.Error as error:  # for example: no leader right now
            print(f"  not killed: {error}", file=sys.stderr)

    def _finish(self, asked: Future[None]) -> None:
        """Bring back who was killed, until it is done."""
        give_up = time.monotonic() + WATCHDOG_S
        wait_s = self.dead_s
        while wait([asked], wait_s).not_done:  # who was killed may be needed, or be asked to go
            assert time.monotonic() < give_up, f"it does not end: {self.cluster.status()['change']}"
            self.cluster.start(
                "all" if self.wiped is None else ",".join(n for n in self.cluster.nodes if n != self.wiped)
            )
            wait_s = 0.2
        asked.result()

    def _kill_the_asker(self) -> None:
        """Kill the process that requested the change, `after_s` after the change has begun."""
        arguments = ["scale", str(self.target)] if self.wiped is None else ["start", self.wiped, "--wipe"]
        command = [sys.executable, "-m", "zcluster", "-c", str(self.cluster.directory), "--yes", *arguments]
        asker = subprocess.Popen(command, stderr=subprocess.DEVNULL, stdin=subprocess.DEVNULL)
        while self.cluster.control.call("status")["change"] is None and asker.poll() is None:
            pass
        try:
            asker.wait(self.after_s)
        except subprocess.TimeoutExpired:
            self.in_the_middle = True
            asker.send_signal(signal.SIGKILL)
            asker.wait()

    def _kill(self) -> None:
        cluster = self.cluster
        if self.victim == "supervisor":
            kill_supervisor(cluster)
        elif self.victim == "leader":
            cluster.kill("leader")
        elif self.victim == "follower":
            leader = cluster.leader
            others = [n for n in cluster.nodes if leader is None or n != leader.name]
            cluster.kill(self.draw.choice(others or list(cluster.nodes)))
        elif self.victim == "newest":
            cluster.kill(list(cluster.nodes)[-1])
        elif self.victim == "two":
            names = list(cluster.nodes)
            cluster.kill(",".join(self.draw.sample(names, min(2, len(names)))))


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep  # test_scale.py kills each kind of victim at a fixed step
def test_random_changes_with_kills(engine: str, tmp_path: Path) -> None:
    draw = random.Random(f"{SEED}/{engine}")
    took: list[tuple[float, str]] = []
    disturbed: Counter[str] = Counter()
    with zcluster.LocalCluster(engine=engine, workers=0, checkpoint_bytes=100_000) as cluster:
        for first in range(0, CHANGES, PIECE):
            traffic = Traffic(
                cluster.connect, seed=SEED, consistency=STRONG, prefix=f"{first}-", pace_s=0.04, timeout_s=WATCHDOG_S
            )
            with traffic:
                for number in range(first, min(first + PIECE, CHANGES)):
                    change = Change(cluster, draw)
                    print(f"seed {SEED} {engine} change {number}: {change}", file=sys.stderr)
                    began = time.monotonic()
                    change.run()
                    assert_settled(cluster, change.target)
                    took.append((time.monotonic() - began, str(change)))
                    disturbed[change.victim] += change.in_the_middle
                    print(f"  {took[-1][0]:.2f} s{'' if change.in_the_middle else ', was over'}", file=sys.stderr)
                    traffic.wait_progress(2)
            assert not traffic.errors, traffic.errors
            assert_linearizable(traffic, tmp_path)
    print(f"in the middle: {dict(disturbed)}; the longest: {sorted(took)[-5:]}", file=sys.stderr)
    assert disturbed.total() >= CHANGES // 3
