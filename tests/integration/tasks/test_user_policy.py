"""A user's balancing policy in its real process, asked by a dispatcher without sockets."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from tests.polling import until
from tests.unit.tasks.dispatcher_bench import LONG, A, Bench
from zcluster import events
from zcluster.admin import directory
from zcluster.config import make_settings
from zcluster.errors import InvalidInput
from zcluster.tasks.balancing import check_policy
from zcluster.tasks.router import user_policy
from zcluster.tasks.router.placement import WorkerIndex
from zcluster.tasks.router.user_policy import ANSWER_S, IMPORT_S, UserPolicy
from zcluster.transport.reactor import Reactor

POLICIES = """
import json, os, time
import msgspec

def last(task, workers):
    with open("seen.json", "w") as file:
        json.dump([msgspec.structs.asdict(record) for record in (task, *workers)], file)
    return workers[-1]

faults = iter([lambda: 1 / 0, lambda: "w1", lambda: None, exit])
def faulty(task, workers):
    return next(faults, lambda: workers[0])()

def hangs(task, workers):
    time.sleep(1000)

def dies(task, workers):
    os._exit(1)

def lonely(task):
    pass
"""


class DiskAtOnce:
    def start(self, job: Callable[[], object]) -> None:
        job()


class Router(Bench):
    """Two workers and a client."""

    def __init__(self, policy: str, place: Path) -> None:
        super().__init__(queue_max=1000)
        spec = directory.create("c", make_settings(balance=policy))
        self.spec = msgspec.structs.replace(spec, balance_paths=(str(place),))
        self.reactor = Reactor()
        self.policy = UserPolicy(self.spec, self.d, self.reactor, DiskAtOnce())
        self.client()
        self.worker(1)
        self.worker(2)

    def reply(self) -> None:
        """Wait for the next message from the policy's process, and act on it."""
        assert self.reactor.wait(60)
        self.policy.turn(is_tick=False)
        self.take()

    def held(self) -> list[list[int]]:
        return [[task.number for task in worker.assigned] for worker in self.d.workers.values()]

    def run_until(self, queued: int) -> None:
        while self.d.queued > queued:
            self.reply()


Start = Callable[[str], Router]


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    (tmp_path / "mine.py").write_text(POLICIES)
    return tmp_path


@pytest.fixture
def start(place: Path) -> Iterator[Start]:
    routers: list[Router] = []

    def start(policy: str) -> Router:
        routers.append(Router(policy, place))
        return routers[-1]

    yield start
    for router in routers:
        router.policy.close()
        router.reactor.close()


def test_choice_is_final_and_sees_all_workers(start: Start, place: Path) -> None:
    router = start("mine:last")
    router.submit(1, 2, 3)
    router.run_until(0)
    router.now += 10 * WorkerIndex.STUCK_NS
    assert not router.take().workers, "nothing is recalled for the idle worker"
    assert router.held() == [[], [1, 2, 3]]
    router.done(2, 1)
    router.submit(4)
    router.run_until(0)
    assert json.loads((place / "seen.json").read_text()) == [
        {"function": "m:f", "expected_s": LONG / 1e9, "priority": 0, "attempt": 1, "queued": 1},
        {"name": "w1", "node": "w1", "load": 0, "expected_s": 0.0, "done": 0, "last_function": ""},
        {"name": "w2", "node": "w2", "load": 2, "expected_s": 0.002, "done": 1, "last_function": "m:f"},
    ]

    router.submit(5, 6)
    router.d.canceller.cancel(A, [5])
    router.lost(2, None)  # while the answer, which names this worker for the cancelled task, is on its way
    router.run_until(3)
    assert router.held() == [[2]], "the others stay in the queue until a worker is idle"
    assert router.policy.describe() == {"active": True, "failures": 0, "error": None}


def test_bad_answers_fall_back_for_their_task(start: Start, capfd: pytest.CaptureFixture[str]) -> None:
    router = start("mine:faulty")
    errors = []
    for number in range(1, 6):
        router.submit(number)
        router.run_until(0)
        errors.append(router.policy.describe()["error"])
        router.done(1, number)
    assert errors[0].startswith("ZeroDivisionError: division by zero (") and "mine.py, line 10" in errors[0]
    assert errors[1:3] == [
        f"it returned {it}, which is not one of the workers that it was given" for it in ("'w1'", None)
    ]
    assert router.policy.describe() == {"active": True, "failures": 4, "error": errors[3]}
    assert [(event["event"], event["reason"]) for event in events.read(router.spec.path)] == [
        ("balance_failed", errors[0])
    ]
    assert capfd.readouterr().err.count("Traceback") == 1


@pytest.mark.parametrize(
    ("policy", "error"),
    [("mine:hangs", "a call took more than 5 s"), ("mine:dies", "its process has died"), ("gone:f", "no module gone")],
)
def test_broken_policy_is_replaced(start: Start, policy: str, error: str) -> None:
    router = start(policy)
    router.submit(1, 2)
    router.reply()

    def is_replaced() -> bool:
        router.policy.turn(is_tick=False)
        return not router.policy.describe()["active"]

    for _ in range(ANSWER_S + 1 if policy == "mine:hangs" else 0):
        assert not is_replaced()
        router.policy.turn(is_tick=True)
    until(is_replaced)
    router.take()
    assert router.held() == [[1], [2]]
    (event,) = events.read(router.spec.path)
    assert error in event["reason"] and not event["active"]


def test_policy_whose_process_cannot_start_is_replaced(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_policy, "PolicyProcess", Mock(side_effect=OSError("too many processes")))
    router = start("mine:last")
    for _ in range(IMPORT_S + 1):
        router.policy.turn(is_tick=True)
    router.submit(1, 2)
    assert router.held() == [[1], [2]]
    error = "its process cannot be started: too many processes"
    assert router.policy.describe() == {"active": False, "failures": 1, "error": error}


def test_chosen_worker_holds_a_bounded_number_of_tasks(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_policy, "WAITING_MAX", 1)
    router = start("mine:last")
    router.submit(1, 2)
    router.run_until(1)
    router.reply()
    assert router.held() == [[], [1]]
    router.done(2, 1)
    assert router.held() == [[], [2]]


@pytest.mark.parametrize(
    ("policy", "error"),
    [
        ("mine:lonely", r"two arguments: def lonely\(task, workers\)"),
        ("mine:absent", "mine.py has no function absent"),
        ("script:f", "starts a cluster when it is imported"),
    ],
)
def test_check_explains(place: Path, policy: str, error: str) -> None:
    (place / "script.py").write_text("import zcluster\nzcluster.LocalCluster(balance='script:f')\n")
    with pytest.raises(InvalidInput, match=error):
        check_policy(policy, [str(place)])


@pytest.mark.parametrize("policy", ["fastest", "a:", ":b", "a b:c", "a.py:f", "__main__:f", min, None, ["a:b"]])
def test_malformed_setting(policy: object) -> None:
    with pytest.raises(InvalidInput, match="balance"):
        make_settings(balance=policy)


def test_paths_outlast_a_start_from_elsewhere(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(place)
    spec = directory.prepare_start(directory.create("c", make_settings()), {"balance": "mine:last"})
    assert spec.balance_paths[0] == str(place)
    monkeypatch.chdir("/")
    assert directory.prepare_start(spec, {}).balance_paths == spec.balance_paths
    assert str(place) in directory.prepare_start(spec, {"balance": "mine:last"}).balance_paths
    assert directory.prepare_start(spec, {"balance": "random"}).balance_paths == ()
