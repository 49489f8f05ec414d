"""The processes of actors: how they start, die, restart and end, and what their names promise."""

from __future__ import annotations

import gc
import os
import random
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest

import zcluster
from tests.depth import SEED, deep
from tests.e2e.actors.hosted import Box, Fragile, Ledger, Parent, Stubborn, Tidy, make_box
from tests.polling import until
from zcluster.actors import control
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.transport.liveness import start_ticks

WAIT_S = 60
ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        yield client
        for record in control.list_actors(cluster.spec):
            control.end(cluster.spec, record.id)


def record_of(cluster: zcluster.LocalCluster, actor: Any, after: int = 0) -> ActorRecord:
    return control.locate(cluster.spec, actor.__actor__.id, after, WAIT_S)


def is_gone(pid: int) -> bool:
    return start_ticks(pid) is None


def start_program(cluster: zcluster.LocalCluster, path: Path, source: str) -> subprocess.Popen[str]:
    path.write_text(f"import zcluster\nclient = zcluster.connect({str(cluster.directory)!r})\n{source}")
    return subprocess.Popen(
        [sys.executable, path.name],
        cwd=path.parent,
        env=os.environ | {"PYTHONPATH": str(ROOT), "FLAVOUR": "plum"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


# -- starting ---------------------------------------------------------------------------------------------------------
SCRIPT = """
import atexit, logging, os, sys
logging.basicConfig(stream=sys.stdout, format="logged %(message)s")
RATE = 3
class Pricer:
    def __init__(self):
        print("constructed in", os.path.basename(os.getcwd()), os.environ["FLAVOUR"])
        atexit.register(print, "cleaned up")
    def price(self, count):
        logging.warning("asked")
        return count * RATE
pricer = client.actor(Pricer)
sys.stdout.write(f"{pricer.price(2).result()}\\n")
"""


def test_an_actor_of_a_script_has_its_setting_and_cleans_up_at_its_exit(cluster, tmp_path: Path) -> None:
    output, _ = start_program(cluster, tmp_path / "script.py", SCRIPT).communicate(timeout=WAIT_S)
    assert sorted(output.splitlines()) == ["6", "cleaned up", f"constructed in {tmp_path.name} plum", "logged asked"]


def test_actors_take_no_task_slot_and_can_use_the_cluster(client) -> None:
    parent, *boxes = client.actor(Parent), client.actor(Box, 1), client.actor(Box, value=2)
    assert parent.power(5).result(WAIT_S) == 32
    assert client.submit(lambda: [box.get().result() for box in boxes]).result(WAIT_S) == [1, 2]
    child = parent.get().result(WAIT_S)
    child_pid = child.pid().result(WAIT_S)
    os.kill(parent.pid().result(WAIT_S), signal.SIGKILL)
    until(lambda: is_gone(child_pid))
    with pytest.raises(zcluster.ActorDied, match=r"its creator, process \d+, has exited"):
        child.get().result(WAIT_S)


def test_the_exception_of_a_constructor_reaches_the_caller_and_is_final(client, tmp_path: Path) -> None:
    with pytest.raises(zcluster.ActorDied, match="its constructor raised KeyError") as raised:
        client.options(restarts=3, name="model").actor(Fragile, tmp_path / "notes", "raise").get().result(WAIT_S)
    assert isinstance(raised.value.__cause__, KeyError)
    assert (tmp_path / "notes").read_text() == "constructed\n"
    assert client.options(name="model").actor(Box, 1).get().result(WAIT_S) == 1


def test_bad_requests_say_what_to_do(client) -> None:
    class Local: ...

    with pytest.raises(zcluster.InvalidInput, match="Define it at the top level of a module"):
        client.options(name="model").actor(Local)
    with pytest.raises(zcluster.InvalidInput, match="shorter than 200"):
        client.options(name="m" * 300).actor(Box)
    with pytest.raises(zcluster.InvalidInput, match="valid Unicode"):
        client.options(name="\udc80").actor(Box)
    with pytest.raises(ZeroDivisionError):
        client.actor(Box, client.submit(divmod, 1, 0))
    with pytest.raises(zcluster.Unpicklable, match=r"argument 1 \(generator\) of the actor Box"):
        client.actor(Box, (number for number in ()))
    assert client.actors.list() == []


# -- dying and restarting ---------------------------------------------------------------------------------------------
def test_a_death_is_explained_and_takes_the_children_along(client) -> None:
    box = client.actor(Box)
    child = box.start_child().result(WAIT_S)
    for call in (box.crash, box.get):
        with pytest.raises(zcluster.ActorDied, match=r"its process on n1\.w\d died \(SIGSEGV\)"):
            call().result(WAIT_S)
    until(lambda: is_gone(child))


def test_a_restart_has_the_original_arguments_until_none_is_left(client) -> None:
    large = bytes(300_000)
    box = client.options(restarts=1).actor(Box, [large, client.submit(bytes, len(large))])
    box.put("changed").result(WAIT_S)
    with pytest.raises(zcluster.ActorDied, match="exit code 3"):
        box.exit(3).result(WAIT_S)
    assert box.get().result(WAIT_S) == [large, large]
    with pytest.raises(zcluster.ActorDied, match=r"exit code 4.*1 of 1"):
        box.exit(4).result(WAIT_S)


def test_a_constructor_that_always_dies_is_given_up(client, tmp_path: Path) -> None:
    with pytest.raises(zcluster.ActorDied, match="exit code 0"):
        client.options(restarts=2).actor(Fragile, tmp_path / "notes", "exit").get().result(WAIT_S)
    assert (tmp_path / "notes").read_text() == "constructed\n" * 3


def test_pausing_its_worker_pauses_an_actor(cluster, client) -> None:
    box = client.actor(Box, 1)
    record = record_of(cluster, box)
    cluster.pause(record.worker)
    try:
        until(lambda: psutil.Process(record.pid).status() == psutil.STATUS_STOPPED)
        others = [client.actor(Box, 2), client.actor(Box, 2)]
        assert [other.get().result(WAIT_S) for other in others] == [2, 2]
        answer = box.get()
    finally:
        cluster.resume(record.worker)
    assert answer.result(WAIT_S) == 1


@pytest.mark.deep
def test_a_worker_that_restarts_in_order_ends_or_moves_its_actors(cluster, client, tmp_path: Path) -> None:
    tidy, other, moving = client.actor(Tidy, tmp_path), client.actor(Box), client.options(restarts=1).actor(Box, 1)
    worker = record_of(cluster, tidy).worker
    assert record_of(cluster, moving).worker == worker != record_of(cluster, other).worker
    cluster.stop(worker)
    assert (tmp_path / "atexit").exists()
    with pytest.raises(zcluster.ActorDied, match=f"its worker {worker} was stopped"):
        tidy.get().result(WAIT_S)
    assert record_of(cluster, moving, after=1).deaths == 0
    cluster.start(worker)
    cluster.wait_healthy(WAIT_S)


# -- ending -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("how", ["end", "drop", "close"])
def test_an_actor_cleans_up_when_it_ends(cluster, tmp_path: Path, how: str) -> None:
    with cluster.connect() as client:
        tidy = client.actor(Tidy, tmp_path)
        pid = tidy.pid().result(WAIT_S)
        if how == "end":
            assert client.actors.end(tidy)
        elif how == "drop":
            del tidy
            until(lambda: is_gone(pid))
        else:
            client.close()
        assert is_gone(pid)
        assert (tmp_path / "atexit").exists() and (tmp_path / "del").exists()
        assert (tmp_path / "buffered").read_text() == "flushed"


@pytest.mark.deep
def test_an_actor_that_does_not_exit_is_killed(client, tmp_path: Path) -> None:
    stubborn = client.actor(Stubborn)
    pid, call = stubborn.pid().result(WAIT_S), stubborn.hang(tmp_path / "begun")
    until((tmp_path / "begun").exists)
    client.actors.end(stubborn)
    until(lambda: is_gone(pid))
    assert isinstance(call.exception(WAIT_S), zcluster.ActorDied)


@pytest.mark.medium
def test_an_actor_whose_handle_went_to_a_task_lives_until_its_client_is_closed(cluster) -> None:
    with cluster.connect() as client:
        given, kept_here = client.actor(Box, 7), client.actor(Box, 8)
        given_pid = client.submit(lambda box: box.pid().result(), given).result(WAIT_S)
        other_pid = kept_here.pid().result(WAIT_S)
        del given
        gc.collect()
        del kept_here
        until(lambda: is_gone(other_pid))
        assert [(actor.pid, actor.state) for actor in client.actors.list()] == [(given_pid, "running")]
    assert is_gone(given_pid)


@pytest.mark.medium
def test_a_task_can_return_the_handle_of_its_actor(cluster, client) -> None:
    box = client.submit(make_box, 7).result(WAIT_S)
    assert record_of(cluster, box).creator.pid == os.getpid()
    assert client.actor(Box, 8).get().result(WAIT_S) == 8  # time for the task's own handle to be dropped
    assert box.get().result(WAIT_S) == 7


# -- names ------------------------------------------------------------------------------------------------------------
CREATOR = """
from tests.e2e.actors.hosted import Box
named, unnamed = client.options(name="model", restarts=1).actor(Box, "original"), client.actor(Box)
print(named.pid().result(), unnamed.pid().result(), flush=True)
input()
"""


def test_only_a_named_actor_outlives_its_creator_and_the_router_harms_none(cluster, client, tmp_path: Path) -> None:
    with start_program(cluster, tmp_path / "creator.py", CREATOR) as creator:
        named_pid, unnamed_pid = map(int, creator.stdout.readline().split())
        cluster.routers[0].pause()
        creator.kill()
    cluster.routers[0].kill()  # so only its successor can notice the creator's death
    until(lambda: is_gone(unnamed_pid))
    model = client.options(name="model").actor(Box, "ignored")
    assert model.pid().result(WAIT_S) == named_pid
    with pytest.raises(zcluster.Conflict, match=r"is a tests\.e2e\.actors\.hosted:Box, not a .*:Parent"):
        client.options(name="model").actor(Parent)
    cluster.kill(record_of(cluster, model).worker)
    assert "was killed" in record_of(cluster, model, after=1).cause
    assert client.actors.get("model").get().result(WAIT_S) == "original"
    assert client.actors.end("model")
    assert client.options(name="model").actor(Box, "new").get().result(WAIT_S) == "new"
    cluster.wait_healthy(WAIT_S)


def test_clients_that_create_one_name_at_once_get_one_actor(cluster, client) -> None:
    def create(number: int) -> int:
        with cluster.connect() as own:
            return own.options(name="shared").actor(Box, number).pid().result(WAIT_S)

    with ThreadPoolExecutor(4) as threads:
        assert len(set(threads.map(create, range(4)))) == 1
    until(lambda: not list((cluster.directory / "run" / "actors").glob("*.recipe")))


# -- whole clusters ---------------------------------------------------------------------------------------------------
def test_only_a_named_actor_with_restarts_outlasts_a_stop_and_no_workers_means_no_actors(tmp_path: Path) -> None:
    with zcluster.LocalCluster(nodes=1, workers=1, data_dir=tmp_path / "data") as cluster, cluster.connect() as client:
        tidy = client.options(name="tidy").actor(Tidy, tmp_path)
        pid = tidy.pid().result(WAIT_S)
        cluster.scale_workers(0)
        assert (tmp_path / "atexit").exists() and is_gone(pid)
        with pytest.raises(zcluster.Conflict, match=r"has no workers.* scale --workers 1"):
            client.actor(Box)
        cluster.scale_workers(1)
        box = client.options(name="box", restarts=5).actor(Box)
        plain = client.options(name="plain").actor(Box)
        pid = box.pid().result(WAIT_S)
        cluster.close()
        assert is_gone(pid)
        assert not list((cluster.directory / "run").iterdir())
        with pytest.raises(zcluster.ActorDied, match="no longer exists"):
            plain.get().result(WAIT_S)
        with pytest.raises(zcluster.ActorDied, match="'box' has stopped with its cluster, and comes back with it"):
            box.get().result(WAIT_S)
    with zcluster.LocalCluster(nodes=1, workers=1, data_dir=tmp_path / "data") as cluster, cluster.connect() as client:
        assert box.pid().result(WAIT_S) != pid
        assert client.actors.get("box") == box
        assert [actor.name for actor in client.actors.list()] == ["box"]
        with pytest.raises(zcluster.ActorDied, match="Only a service"):
            plain.get().result(WAIT_S)
        client.actors.end(box)
        assert not list((cluster.directory / "actors").iterdir())


def create_greeter(cluster: zcluster.LocalCluster, directory: Path, preamble: str = "") -> Path:
    """Let another program create the actor "greeter", and return the file of the installed package that it needs."""
    library = directory / "site-packages" / "wording.py"
    library.parent.mkdir()
    library.touch()
    (directory / "greeter.py").write_text(
        "import click\nclass Greeter:\n"
        "    def __init__(self, word): import wording; self.word = word\n"
        "    def greet(self): return click.unstyle(self.word)\n"
    )
    source = (
        f"import sys, greeter\nsys.path.append({str(library.parent)!r})\n{preamble}\n"
        "client.options(name='greeter', restarts=2).actor(greeter.Greeter, 'hello').greet().result()\n"
    )
    with start_program(cluster, directory / "create.py", source) as program:
        assert program.communicate(timeout=WAIT_S)[0] == ""
    return library


def test_a_named_actor_outlives_the_environment_of_its_creator(cluster, client, tmp_path: Path) -> None:
    packages = sysconfig.get_path("purelib")
    link = tmp_path / "old" / "site-packages"
    link.parent.mkdir()
    link.symlink_to(packages)
    create_greeter(cluster, tmp_path, f"sys.path[sys.path.index({packages!r})] = {str(link)!r}")
    link.unlink()
    cluster.restart()
    assert client.actors.get("greeter").greet().result(WAIT_S) == "hello"


def test_an_import_error_does_not_delete_the_arguments_of_a_named_actor(cluster, client, tmp_path: Path) -> None:
    library = create_greeter(cluster, tmp_path)
    greeter = client.actors.get("greeter")

    def break_import() -> None:
        library.unlink()
        os.kill(record_of(cluster, greeter).pid, signal.SIGKILL)
        until(lambda: control.list_dormant(cluster.spec))

    break_import()
    with pytest.raises(zcluster.UnknownActor, match=r"wording.* restart router"):
        client.actors.get("greeter")
    with pytest.raises(zcluster.ActorDied, match="arguments are kept"):
        greeter.greet().result(WAIT_S)
    library.touch()
    cluster.restart("router")
    until(client.actors.list)
    assert greeter.greet().result(WAIT_S) == "hello"
    assert record_of(cluster, greeter).deaths == 0

    break_import()
    assert client.actors.end("greeter")
    assert not list((cluster.directory / "actors").iterdir())


@pytest.mark.medium(guide="actors-and-services.md")
def test_under_random_kills_every_call_ends_and_none_runs_twice(cluster, client, tmp_path: Path) -> None:
    choose = random.Random(SEED)
    paths = [tmp_path / "first", tmp_path / "second"]
    ledgers = [client.options(restarts=10_000).actor(Ledger, path) for path in paths]
    calls: list[list[Any]] = [[], []]
    victims = ["actor", "actor", "worker", "router"] * deep(1)
    choose.shuffle(victims)
    for victim in victims:
        record = record_of(cluster, choose.choice(ledgers))
        for ledger, own in zip(ledgers, calls, strict=True):
            own += [ledger.note(number) for number in range(len(own), len(own) + 40)]
        calls[0][-choose.randint(25, 40)].exception(WAIT_S)
        if victim == "actor" and not is_gone(record.pid):
            os.kill(record.pid, signal.SIGKILL)
        elif victim != "actor":
            cluster.kill(record.worker if victim == "worker" else "router")
        if victim != "router":
            control.locate(cluster.spec, record.id, record.incarnation, WAIT_S)
        else:
            cluster.wait_healthy(WAIT_S)
    for path, ledger, own in zip(paths, ledgers, calls, strict=True):
        errors = [call.exception(WAIT_S) for call in own]
        assert all(error is None or isinstance(error, zcluster.ActorDied) for error in errors), errors
        noted = list(map(int, path.read_text().split()))
        assert noted == sorted(set(noted))
        assert {call.result() for call, error in zip(own, errors, strict=True) if error is None} <= set(noted)
        assert ledger.note(-1).result(WAIT_S) == -1
    cluster.wait_healthy(WAIT_S)
