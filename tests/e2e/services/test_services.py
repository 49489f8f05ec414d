"""Deployed services, on one cluster that the tests share. Each test leaves the module `served` deployed."""

from __future__ import annotations

import asyncio
import itertools
import os
import pickle
import random
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zcluster
from tests.depth import PACE_S, SEED, deep
from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.e2e.supervisor.conftest import started_below
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.api import Client
from zcluster.base.types import SECOND
from zcluster.services import records
from zcluster.services.overview import ServiceInfo, describe_services
from zcluster.tasks import interrupt
from zcluster.tasks.actor_hosting.records import CLEANUP_NS

WAIT_S = 120


def deploy(version: str, code: int = 0) -> str:
    """Deploy a version. The directory is left with the deployed one, for the next start."""
    previous = Path("version").read_text()
    Path("version").write_text(version)
    command = [*COMMAND, "deploy", "served", "--timeout", f"{WAIT_S}s", "--grace", f"{WAIT_S}s"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stderr
    if code:
        Path("version").write_text(previous)
    return done.stderr


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    site = tmp_path_factory.mktemp("site")
    shutil.copy(Path(__file__).with_name("served.py"), site)
    (site / "version").write_text("first")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(site / "home"))
        patch.chdir(site)
        cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 1}, WAIT_S)
        deploy("first")
    yield site
    cluster.down(purge=True)
    assert started_below(site / "home") == []


@pytest.fixture
def client(site: Path, private_home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("ZCLUSTER_HOME", str(site / "home"))
    monkeypatch.chdir(site)
    with zcluster.connect() as connected:
        yield connected.options(timeout=WAIT_S)


def info(client: Client, name: str) -> ServiceInfo:
    found: list[ServiceInfo] = []
    until(lambda: found.extend(one for one in describe_services(client.kv) if one.name == name) or found)
    return found[0]


def model_with_two_replicas(client: Client) -> Any:
    model, pids = client.service("Model"), set()
    until(lambda: pids.add(model.identify().result(WAIT_S)[1]) or len(pids) == 2)
    return model


def lines(file: str) -> list[str]:
    return Path(file).read_text().splitlines() if os.path.exists(file) else []


def test_a_handle_works_in_threads_coroutines_tasks_jobs_and_services(client: Client) -> None:
    model, version = client.service("Model"), Path("version").read_text()

    async def in_a_coroutine() -> list[Any]:
        parser = client.aio.service("AsyncParser", timeout=WAIT_S)
        return [await parser.ping(), *[number async for number in parser.count(2)]]

    assert model.run(os.getcwd).result(WAIT_S) == os.getcwd()
    assert list(model.count(2)) == [(version, 0), (version, 1)]
    assert asyncio.run(in_a_coroutine()) == ["pong", 0, 1]
    assert client.submit(lambda handle: handle.identify().result()[0], model).result(WAIT_S) == version
    assert client.jobs.enqueue("served:ask").result(WAIT_S) == version
    assert client.service("elastic").version_of_model().result(WAIT_S) == version
    assert model.run(abs, client.service("Parser").double(-2)).result(WAIT_S) == 4
    assert pickle.loads(pickle.dumps(model)) == model


def test_wrong_names_get_clear_errors(client: Client) -> None:
    unknown = client.service("Modle").identify()
    with pytest.raises(AttributeError, match="identify"):
        client.service("Model").idnetify().result(WAIT_S)
    with pytest.raises(zcluster.UnknownService, match="Model"):
        unknown.result(WAIT_S)


@pytest.mark.parametrize("name", ["Parser", "AsyncParser"])
def test_batches_fill_and_a_bad_item_fails_alone(client: Client, name: str) -> None:
    parser = client.service(name)
    first, cancelled = parser.parse("1"), parser.parse("9")
    assert parser.ping().result(WAIT_S) == "pong"  # it passes the calls that wait for their batch
    until(cancelled.cancel)
    assert client.gather([first, parser.parse("f", 16), parser.parse("11", base=2)]) == [(1, 3), (15, 3), (3, 3)]

    good, bad, malformed = parser.parse("1"), parser.parse("x"), parser.parse("1", 2, 3)
    assert good.result(WAIT_S) == (1, 1)
    assert isinstance(bad.exception(WAIT_S), ValueError)
    assert isinstance(malformed.exception(WAIT_S), TypeError)

    for call in [parser.lose_one(1), parser.lose_one(2)]:
        with pytest.raises(zcluster.InvalidInput, match="1 result for a batch of 2"):
            call.result(WAIT_S)
    assert parser.double(4).result(WAIT_S) == 8
    until(lambda: info(client, name).errors == 4)
    assert info(client, name).calls >= 9


def test_the_call_command_respects_annotations_and_prints_results_and_items(client: Client) -> None:
    version = Path("version").read_text()
    assert z("call", "Model", "record", "1.50").stdout == "1.50\n"
    assert z_json("call", "Model", "record_all", "--keyword", "tokens=12345")["result"] == "12345"
    assert z("call", "Model", "count", "2").stdout == f'["{version}", 0]\n["{version}", 1]\n'
    assert "was not called: the argument 'end'" in z("call", "Model", "count", "many", code=10).stderr


def test_a_large_array_that_is_tried_again_is_as_its_caller_sent_it(client: Client) -> None:
    parser = client.service("Parser")
    good, bad = parser.halve(np.full(100_000, 8.0)), parser.halve("no array")
    assert good.result(WAIT_S) == 4
    assert isinstance(bad.exception(WAIT_S), TypeError)


def test_an_item_that_kills_its_replica_is_retried_without_its_neighbours(client: Client) -> None:
    parser = client.options(retries=1).service("Parser")
    first, bomb, last = [parser.explode(text) for text in ("a", "bomb", "b")]
    assert client.gather([first, last]) == ["a", "b"]
    error = bomb.exception(WAIT_S)
    assert isinstance(error, zcluster.ActorDied)
    assert "a replica of the service Parser" in str(error) and "actor" not in str(error)


def test_calls_behind_a_long_one_move_to_the_free_replica(client: Client) -> None:
    def note_once(token: str) -> str:
        Path(token).touch(exist_ok=False)
        return token

    model = model_with_two_replicas(client)
    long = model.hold("long")
    until(lambda: lines("long.begun"))
    tokens = [f"moved {number}" for number in range(8)]
    try:
        assert client.gather([model.run(note_once, token) for token in tokens]) == tokens
        assert not long.done()
    finally:
        Path("long").touch()
    long.result(WAIT_S)


def test_a_new_replica_takes_the_call_that_waits_in_the_first(client: Client) -> None:
    elastic = client.service("elastic")
    until(lambda: info(client, "elastic").replicas == 0)
    long, second = elastic.hold("grow"), elastic.run(zcluster.replica_number)
    try:
        assert second.result(WAIT_S) == 1
    finally:
        Path("grow").touch()
    long.result(WAIT_S)


def test_max_ongoing_limits_async_calls_and_generators(client: Client) -> None:
    limited = client.service("Limited")
    assert max(client.gather([limited.overlap() for _ in range(10)])) == 2
    first, second = limited.count(5_000), limited.count(5_000)
    assert (next(first), next(second)) == (0, 0)
    third = limited.overlap()
    assert not wait([third], 0.1).done
    first.close()
    assert third.result(WAIT_S) == 1
    second.close()
    with pytest.raises(zcluster.CallCycle, match="Limited"):
        limited.call_itself(2).result(WAIT_S)


def test_threads_limits_the_libraries_of_a_replica(client: Client) -> None:
    def blas_threads() -> set[int]:
        import threadpoolctl

        np.ones(1)
        return {pool["num_threads"] for pool in threadpoolctl.threadpool_info()}

    assert client.service("Limited").run(blas_threads).result(WAIT_S) == {1}


def test_calls_avoid_a_replica_that_another_program_keeps_busy(client: Client) -> None:
    model = model_with_two_replicas(client)
    holding = client.submit(lambda handle: handle.hold("busy").result(), model)
    until(lambda: lines("busy.begun"))
    pids = {model.identify().result(WAIT_S)[1] for _ in range(10)}
    Path("busy").touch()
    assert len(pids) == 1 and holding.result(WAIT_S) not in pids


@pytest.mark.parametrize("retries", [0, 1])
def test_a_killed_replica_fails_only_its_running_call(client: Client, retries: int) -> None:
    model_with_two_replicas(client)
    model, gate, restarts = client.options(retries=retries).service("Model"), f"kill{retries}", info(client, "Model")
    calls = [model.hold(gate) for _ in range(6)]
    until(lambda: len(lines(f"{gate}.begun")) == 2)
    os.kill(int(lines(f"{gate}.begun")[0]), signal.SIGKILL)
    until(lambda: info(client, "Model").restarts > restarts.restarts)
    Path(gate).touch()
    errors = [error for call in calls if (error := call.exception(WAIT_S)) is not None]
    assert [type(error) for error in errors] == [zcluster.ActorDied] * (1 - retries)
    assert len(lines(f"{gate}.begun")) == 6 + retries
    model_with_two_replicas(client)
    numbers = set()
    until(lambda: numbers.add(model.run(zcluster.replica_number).result(WAIT_S)) or len(numbers) == 2)
    assert numbers == {0, 1}


def test_a_call_that_began_before_its_cancel_is_retried_through_two_deaths(client: Client) -> None:
    model, pids = client.options(retries=1).service("Model"), set()
    until(lambda: pids.add(model.identify().result(WAIT_S)[1]) or len(pids) == 2)
    call = model.hold("late")
    until(lambda: lines("late.begun") and call.running())
    first = int(lines("late.begun")[0])
    (second,) = pids - {first}
    call.has_started = False  # as if the replica's report were still on its way
    assert not call.cancel()
    os.kill(second, signal.SIGSTOP)
    os.kill(first, signal.SIGKILL)
    until(lambda: call.retried)
    os.kill(second, signal.SIGKILL)
    Path("late").touch()
    assert call.result(WAIT_S) not in pids and len(lines("late.begun")) == 2
    deploy(Path("version").read_text())  # or these deaths would count towards the series of a later test
    until(lambda: not info(client, "Model").restarts)


def test_a_replica_that_its_worker_ends_finishes_the_running_call(client: Client) -> None:
    model = model_with_two_replicas(client)
    until(lambda: len(info(client, "Model").pids) == 2)
    before = info(client, "Model")
    assert model.run(signal.raise_signal, interrupt.SIGNAL).result(WAIT_S) is None
    until(lambda: len(pids := info(client, "Model").pids) == 2 and pids != before.pids)
    assert info(client, "Model").restarts == before.restarts


def test_a_stopping_worker_gives_calls_and_generators_the_grace_period(client: Client) -> None:
    model = model_with_two_replicas(client)
    items = iter(model.count(5000))
    next(items)
    held = model.hold("restart")
    until(lambda: lines("restart.begun"))
    with ThreadPoolExecutor() as pool:
        restart = pool.submit(z, "restart", "n1.w1")
        try:
            until(lambda: info(client, "Model").replicas == 0)
            later = model.identify()
            assert not wait([held], CLEANUP_NS / SECOND + 0.5).done  # a plain actor is killed by then
        finally:
            Path("restart").touch()
        assert held.result(WAIT_S) == int(lines("restart.begun")[0])
        assert len(list(items)) == 4999
        restart.result()
    assert later.result(WAIT_S)[1] != held.result()
    assert not info(client, "Model").problem


def test_a_call_that_exceeds_the_timeout_ends_with_its_replica(client: Client) -> None:
    with pytest.raises(zcluster.ActorDied, match="timeout=1 s"):
        client.service("Sleeper").sleep(WAIT_S).result(WAIT_S)
    assert client.options(retries=9).service("Sleeper").sleep(0).result(WAIT_S) is None


def test_replicas_follow_the_load_from_zero_up_to_the_limit_and_back(client: Client) -> None:
    elastic = client.service("elastic")
    elastic.identify().result(WAIT_S)
    until(lambda: info(client, "elastic").replicas == 0)
    calls = [elastic.hold("load") for _ in range(8)]
    until(lambda: len(set(lines("load.begun"))) == 2)
    with pytest.raises(zcluster.Busy, match="max_calls=8"):
        elastic.identify().result(WAIT_S)
    Path("load").touch()
    assert len(set(client.gather(calls))) == 2
    until(lambda: info(client, "elastic").replicas == 0)


@pytest.mark.medium(guide="actors-and-services.md")
def test_a_deploy_lets_calls_finish_and_a_broken_one_changes_nothing(client: Client) -> None:
    model, old = model_with_two_replicas(client), Path("version").read_text()
    errors = deploy("broken", code=2)
    assert 'raise LookupError("the weights are missing")' in errors
    assert "actor" not in errors.partition("Traceback")[0]
    assert model.identify().result(WAIT_S)[0] == old

    items = model.count(5_000)
    assert next(items) == (old, 0)
    holding = model.hold("deploy")
    until(lambda: lines("deploy.begun"))
    asking = model.ask_after("deploy", "elastic")
    until(lambda: len(lines("deploy.begun")) == 2)
    queued = [model.identify() for _ in range(6)]
    until(lambda: info(client, "elastic").replicas == 0)
    deploy("second")
    assert {version for version, _ in client.gather(queued)} == {"second"}
    assert {model.identify().result(WAIT_S)[0] for _ in range(4)} == {"second"}
    assert client.service("elastic").version_of_model().result(WAIT_S) == "second"
    Path("deploy").touch()
    assert holding.result(WAIT_S) not in info(client, "Model").pids
    assert asking.result(WAIT_S) == old  # from a replica that the old release has started for it
    assert list(items) == [(old, number) for number in range(1, 5_000)]
    until(lambda: len(client.kv.list(records.REPLICAS)) == len(describe_services(client.kv)))


def test_under_random_kills_and_deploys_no_call_is_lost_or_run_twice(client: Client) -> None:
    model, generator, is_over, killed = client.service("Model"), random.Random(SEED), threading.Event(), set()

    def keep_calling(method: str) -> dict[str, Any]:
        outcomes = {}
        for number in itertools.count(0, 4):
            calls = {(token := f"{method}-{number + n}"): getattr(model, method)(token) for n in range(4)}
            outcomes |= {token: call.exception(WAIT_S) or call.result() for token, call in calls.items()}
            if is_over.wait(PACE_S / 10):
                break
        return outcomes

    def kill_a_replica() -> None:
        until(lambda: set(info(client, "Model").pids) - killed)
        time.sleep(generator.random() / 5)
        for pid in generator.sample(sorted(pids := set(info(client, "Model").pids) - killed), min(1, len(pids))):
            killed.add(pid)
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    with ThreadPoolExecutor(2) as threads:
        callers = [threads.submit(keep_calling, method) for method in ("record", "record_all")]
        try:
            for round_ in range(deep(1)):
                for _ in range(3):
                    kill_a_replica()
                deploy(f"round {round_}")
                kill_a_replica()
        finally:
            is_over.set()
    outcomes = callers[0].result() | callers[1].result()
    begun = [line.split() for line in lines("begun") if line.startswith("record")]
    failed = {token for token, outcome in outcomes.items() if outcome != token}
    assert all(isinstance(outcomes[token], zcluster.ActorDied) for token in failed)
    assert len(failed) <= 3 * len(killed)  # a replica runs one call or one batch
    assert set(Counter(token for token, _ in begun).values()) == {1}
    assert {token for token, _ in begun} >= outcomes.keys() - failed
    assert {int(pid) for token, pid in begun if token in failed} <= killed


def test_a_handle_outlasts_down_and_up_and_a_constructor_that_fails_for_a_while(client: Client) -> None:
    model, impatient = client.service("Model"), client.service("Model", timeout=0.2)
    z("down")
    waiting = model.identify()
    assert isinstance(impatient.identify().exception(WAIT_S), zcluster.Timeout)
    Path("broken").touch()
    z("up")
    assert client.service("Parser").ping().result(WAIT_S) == "pong"
    until(lambda: "the weights are missing" in str(impatient.identify().exception(WAIT_S)))
    assert "the weights are missing" in info(client, "Model").problem
    Path("broken").unlink()
    assert waiting.result(WAIT_S)[0] == Path("version").read_text()
    until(lambda: not info(client, "Model").problem)
