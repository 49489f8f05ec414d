"""Loops of calls and of small maps use loans. No call of a `Pool` runs twice there either, whichever process dies."""

from __future__ import annotations

import multiprocessing
import os
import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count, product
from pathlib import Path

import psutil
import pytest

from tests.depth import SEED, deep
from tests.e2e.conftest import private_home  # noqa: F401
from tests.generated.runs import ledger
from tests.generated.tasks.pool.faulty import gated_call, uneven_call
from tests.generated.tasks.pool.loops import KINDS
from tests.generated.tasks.pool.observing import attempt
from tests.polling import eventually, until
from tests.skips import linux_only
from zcluster import LocalCluster, Pool, WorkerDied
from zcluster.tasks import protocol as p

ROOT = Path(__file__).parents[4]
HOUR_NS = 3600 * 10**9
WAIT_S = 60
STEP_CALLS = {"apply": 1, "map": 8}


def run_program(seed, kind, place):
    """Return how many maps of the program began with a loan."""
    command = [sys.executable, "-P", "-m", "tests.generated.tasks.pool.loops", str(seed), kind, str(place)]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert (done.returncode, done.stderr.strip()) == (0, ""), " ".join(command)
    return int(done.stdout)


@pytest.mark.medium(only=["0-fork-2", "0-fork-1"])
@pytest.mark.parametrize(("kind", "workers"), [*product(KINDS, [2]), ("fork", 1), ("fork", 4), ("executor", 1)])
@pytest.mark.parametrize("number", range(deep(1)))
def test_quick_and_slow_maps_of_one_function_keep_their_chunks_and_run_each_call_once(number, kind, workers):
    run_program(SEED * 1000 + number, kind, workers)


class Loop:
    """Repeats `apply` or `map`, with new numbers for the calls."""

    def __init__(self, pool, method, path):
        self.link = pool._feeder.backend._sender.link
        self._pool = pool
        self._method = method
        self._numbers = count()
        self._function = partial(gated_call, str(path))

    def draw(self):
        return [next(self._numbers) for _ in range(STEP_CALLS[self._method])]

    def step(self, numbers, gated=None):
        items = [(number, number == gated) for number in numbers]
        if self._method == "map":
            return self._pool.map(self._function, items)
        return [self._pool.apply(gated_call, (*self._function.args, *items))]

    def borrow(self):
        """Go on until some steps in a row have bypassed the router. The router may be about to see a death."""
        for trial in eventually():
            with trial:
                assert not isinstance(attempt(self.step, self.draw()), WorkerDied)
                routed = self.link.sender._submitted
                for _ in range(4):
                    assert not isinstance(attempt(self.step, self.draw()), WorkerDied)
                assert self.link.sender._submitted == routed and self.link.sender.loans.by_worker

    def register(self):
        with self.link.channel.lock:
            self.link.sender.loans.register(list(self.link.sender.loans.in_flight))
            self.link.flush()


def withhold_answers(loop, patch):
    """Keep the direct answers from a link, as if it were slow to read them. Return the list that gets them."""
    link, withheld = loop.link, []

    def on_message(key, frames, now):
        if frames[0][0] == p.ANSWER:
            withheld.append(frames)
        else:
            link._on_message(key, frames, now)

    patch.setattr(link.channel, "_on_message", on_message)
    return withheld


def signal_all(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def kill_and_await_successors(cluster, victim, runners):
    handles = {"runner": [], "worker": cluster.workers, "router": cluster.routers}[victim]
    pids = [handle.pid for handle in handles] or runners
    signal_all(pids, signal.SIGKILL)
    until(lambda: not any(map(psutil.pid_exists, pids)))
    cluster.wait_healthy(WAIT_S)


def strike_one_step(cluster, loop, path, victim, moment):
    """Kill at a moment of a loaned step, and register its tasks only afterwards. Return its numbers and its outcome."""
    runners = [pid for pid in {run.pid for run in ledger.read_runs(path)} if psutil.pid_exists(pid)]
    numbers, gate = loop.draw(), Path(f"{path}.open")
    gated = numbers[len(numbers) // 4] if moment == "during" else None
    gate.unlink(missing_ok=True)
    with ThreadPoolExecutor(1) as thread, pytest.MonkeyPatch.context() as patch:
        for name in ("loan.REGISTER_NS", "loan.REGISTER_CHUNK_NS"):
            patch.setattr(f"zcluster.tasks.client.{name}", HOUR_NS)
        withheld = [] if moment == "during" else withhold_answers(loop, patch)
        signal_all(runners if moment == "before" else [], signal.SIGSTOP)
        outcome = thread.submit(attempt, loop.step, numbers, gated)
        try:
            if moment == "before":
                until(lambda: loop.link.calls)
            elif moment == "during":
                until(lambda: any(run.call == gated for run in ledger.read_runs(path)))
            else:
                until(lambda: withheld or outcome.done())
            kill_and_await_successors(cluster, victim, runners)
        finally:
            signal_all(runners, signal.SIGCONT)
            gate.touch()
            until(lambda: loop.register() or outcome.done())
    with loop.link.channel.lock:
        loop.link.sender.loans.register_overdue(0)  # forgets the distant deadline
    return numbers, outcome.result()


@linux_only("loans")
@pytest.mark.medium(only=["runner-map", "runner-apply"])
@pytest.mark.parametrize("method", STEP_CALLS)
@pytest.mark.parametrize("victim", ["runner", "worker", "router"])
def test_no_call_runs_twice_after_a_kill_before_during_or_just_after_its_answer(tmp_path, victim, method):
    path = tmp_path / "ledger"
    path.touch()
    returned = []
    spawn = multiprocessing.get_context("spawn")
    with LocalCluster(nodes=1, workers=2) as cluster, Pool(cluster=cluster.directory, context=spawn) as pool:
        loop = Loop(pool, method, path)
        for moment in ("before", "during", "after"):
            loop.borrow()
            numbers, outcome = strike_one_step(cluster, loop, path, victim, moment)
            assert outcome == numbers or isinstance(outcome, WorkerDied)
            returned += numbers if outcome == numbers else []
        loop.borrow()
        pool.close()
        pool.join()
    started = [run.call for run in ledger.read_runs(path)]
    assert sorted(started) == sorted(set(started))
    assert set(started) >= set(returned)


def run_uneven_loop(pool, path, numbers, rng):
    """Make a loop of calls, of which a few take longer. Return the numbers of those that have returned."""
    delays = rng.choices([0, 0.0005, 0.003, 0.025], [200, 8, 2, 1], k=rng.choice([20, 60, 150]))
    results = {
        number: pool.apply_async(uneven_call, (path, number, delay_s))
        for delay_s, number in zip(delays, numbers, strict=False)
    }
    outcomes = {number: attempt(result.get, WAIT_S) for number, result in results.items()}
    assert not [one for number, one in outcomes.items() if one != number and not isinstance(one, WorkerDied)]
    return [number for number, one in outcomes.items() if one == number]


@pytest.mark.parametrize("number", range(deep(1)))
def test_no_call_of_uneven_loops_runs_twice_under_kills(tmp_path, number):
    rng = random.Random(f"{SEED} {number}")
    path, numbers, returned = str(tmp_path / "ledger"), count(), []
    Path(path).touch()
    spawn = multiprocessing.get_context("spawn")
    with LocalCluster(nodes=1, workers=2) as cluster, Pool(cluster=cluster.directory, context=spawn) as pool:
        for victim in rng.sample(["runner", "worker", "router"], 8, counts=[6, 1, 1]):
            for trial in eventually():
                with trial:
                    returned += run_uneven_loop(pool, path, numbers, rng)
                    assert len({run.worker for run in ledger.read_runs(path)}) == 2
            handles = {"runner": [], "worker": cluster.workers, "router": cluster.routers}[victim]
            runners = {run.worker: run.pid for run in ledger.read_runs(path)}.values()
            pid = rng.choice([handle.pid for handle in handles] or list(runners))
            killer = threading.Timer(rng.uniform(0, 0.004), signal_all, ([pid], signal.SIGKILL))
            killer.start()
            while killer.is_alive():
                returned += run_uneven_loop(pool, path, numbers, rng)
            until(lambda pid=pid: not psutil.pid_exists(pid))
            cluster.wait_healthy(WAIT_S)
    started = [run.call for run in ledger.read_runs(path)]
    assert sorted(started) == sorted(set(started))
    assert set(started) >= set(returned)
