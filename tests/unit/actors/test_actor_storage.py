"""The router stores an actor's files before it tells a worker, and removes the files that are no longer needed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from tests.unit.held_disk import HeldDisk
from zcluster import config
from zcluster.tasks import protocol as p
from zcluster.tasks.actor_hosting import router as actors
from zcluster.tasks.actor_hosting.files import ActorFiles
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.hosting import Placement, ProcessId
from zcluster.transport.liveness import start_ticks

HERE = ProcessId(os.getpid(), start_ticks(os.getpid()) or 0)


def wanted(actor_id: str) -> ActorRecord:
    return ActorRecord(id=actor_id, class_name="models:Model", creator=HERE)


@pytest.fixture
def backend(tmp_path: Path) -> Any:
    (tmp_path / "run" / "actors").mkdir(parents=True)
    peer = SimpleNamespace(process=HERE, name="n1.w1", identity=b"w", is_stopped=lambda: False)
    dispatcher = SimpleNamespace(workers={1: SimpleNamespace(leaving=False)})
    paths = {"spec.path": tmp_path, "spec.socket_directory": tmp_path}
    return Mock(peers={1: peer}, dispatcher=dispatcher, disks=SimpleNamespace(actors=HeldDisk()), **paths)


def turn(router: actors.Actors, now: int) -> None:
    """Run the router's turns at one moment, until the disk has nothing left to do."""
    router.turn(now)
    while router._thread.jobs:
        router._thread.deliver()
        router.turn(now)


@pytest.fixture
def router(backend: Any) -> Iterator[actors.Actors]:
    router = actors.Actors(backend)
    yield router
    router.close()


def test_on_a_full_disk_a_worker_hears_of_an_actor_only_when_it_is_stored(router, backend, monkeypatch) -> None:
    router.create(wanted("a"))
    with monkeypatch.context() as full:
        full.setattr(ActorFiles, "write", Mock(side_effect=OSError(28, "No space left on device")))
        turn(router, 0)
    backend.send.assert_not_called()
    assert router.due == actors.RETRY_NS
    turn(router, router.due)
    backend.send.assert_called_once_with(b"w", [p.pack(p.HOST, [Placement("a", 1)])])


@pytest.mark.parametrize("meanwhile", ["nothing", "the sync fails", "it is ended"])
def test_a_stalled_sync_holds_up_actors_and_not_the_router(router, backend, tmp_path, monkeypatch, meanwhile) -> None:
    writes, write = [], config.write_durably

    def counted(*arguments):
        writes.append(arguments)
        if meanwhile == "the sync fails" and len(writes) == 1:
            raise OSError(5, "Input/output error")
        write(*arguments)

    monkeypatch.setattr(config, "write_durably", counted)
    is_ended = meanwhile == "it is ended"
    router.create(replace(wanted("a"), name="model", restarts=1))
    router.turn(0)
    if is_ended:
        router.end("a", "it was ended")
    router.turn(router.due)
    assert (ActorFiles(tmp_path).read("a"), backend.send.called) == (None, False)

    turn(router, 0)
    turn(router, router.due)
    backend.send.assert_called_once_with(b"w", [p.pack(p.HOST, [Placement("a", 1, end=is_ended)])])
    assert (tmp_path / "actors" / "a.json").exists() == (not is_ended)
    assert len(writes) == (2 if meanwhile == "the sync fails" else 1)


def test_old_records_and_unclaimed_recipes_are_removed(router, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(actors, "DEAD_KEPT", 1)
    directory = tmp_path / "run" / "actors"
    for actor_id in ("first", "second", "living", "unclaimed", "new"):
        (directory / f"{actor_id}.recipe").touch()
        if actor_id != "new":
            os.utime(directory / f"{actor_id}.recipe", (0, 0))
    for actor_id in ("first", "second", "living"):
        router.create(wanted(actor_id))
    router.end("first", "it was ended")
    router.end("second", "it was ended")
    router.create(wanted("second"))  # a repeated request does not bring it back, before or after it is stored
    turn(router, 0)
    router.create(wanted("second"))
    turn(router, 0)
    assert sorted(os.listdir(directory)) == ["living.json", "living.recipe", "new.recipe", "second.json"]
    assert not ActorFiles(tmp_path).read("second").alive


# -- after the cluster was stopped ------------------------------------------------------------------------------------
KEPT_SAMPLE = """{"python": "%s", "protocol": %d, "record": {"id": "a", "name": "model", "class_name": "models:Model",
"methods": ["predict"], "creator": {"pid": 7, "ticks": 1, "namespace": ""}, "created_at": 1.0, "restarts": 3,
"deaths": 1, "state": "running", "incarnation": 2, "worker": "n1.w1",
"worker_process": {"pid": 8, "ticks": 1, "namespace": ""}, "pid": 9, "cause": "", "exception": ""}}"""


def start_with_kept(backend: Any, text: str) -> ActorRecord | None:
    """Start a router where a stopped cluster has left this file, and return the actor's record."""
    kept = backend.spec.path / "actors"
    kept.mkdir()
    (kept / "a.recipe").write_bytes(b"the recipe")
    (kept / "a.json").write_text(text)
    actors.Actors(backend).close()
    return ActorFiles(backend.spec.path).read("a")


@pytest.mark.parametrize("protocol", [5, p.PROTOCOL])
def test_kept_actor_goes_on_with_its_next_incarnation_and_uses_up_no_restart(backend, protocol) -> None:
    record = start_with_kept(backend, KEPT_SAMPLE % (p.PYTHON, protocol))
    assert f'"protocol":{protocol},' in (backend.spec.path / "actors" / "a.json").read_text()
    assert (record.state, record.incarnation, record.deaths, record.worker_process) == ("restarting", 3, 1, None)
    assert ActorFiles(backend.spec.path).recipe_path("a").read_bytes() == b"the recipe"


@pytest.mark.parametrize("versions", [("2.7", p.PROTOCOL), (p.PYTHON, 4), (p.PYTHON, p.PROTOCOL + 1)])
def test_kept_actor_of_another_version_is_dead_and_says_why(backend, versions) -> None:
    record = start_with_kept(backend, KEPT_SAMPLE % versions)
    assert record.state == "dead"
    assert "another version" in record.cause
    actors.Actors(backend).close()
    assert ActorFiles(backend.spec.path).read("a").dormant
    assert (backend.spec.path / "actors" / "a.recipe").read_bytes() == b"the recipe"


def test_running_actor_is_dormant_under_a_router_of_another_python_and_returns_with_its_own(backend, monkeypatch):
    start_with_kept(backend, KEPT_SAMPLE % (p.PYTHON, p.PROTOCOL))
    with monkeypatch.context() as patch:
        patch.setattr("zcluster.tasks.actor_hosting.kept.PYTHON", "3.99")
        actors.Actors(backend).close()
    record = ActorFiles(backend.spec.path).read("a")
    assert (record.state, record.dormant) == ("dead", True) and "another version" in record.cause
    actors.Actors(backend).close()
    assert ActorFiles(backend.spec.path).read("a").state == "restarting"


@pytest.mark.parametrize("is_replaced", [False, True])
def test_dormant_actor_loses_its_files_when_it_is_ended_or_replaced(backend, is_replaced) -> None:
    start_with_kept(backend, KEPT_SAMPLE % ("2.7", p.PROTOCOL))
    router = actors.Actors(backend)
    if is_replaced:
        router.create(replace(wanted("b"), name="model"))
    else:
        router.end("a", "it was ended")
    router.close()
    backend.disks.actors.close()
    assert not ActorFiles(backend.spec.path).read("a").dormant
    assert not list((backend.spec.path / "actors").iterdir())


def test_damaged_kept_actor_is_reported_and_removed(backend, capsys) -> None:
    assert start_with_kept(backend, "") is None
    assert "does not come back" in capsys.readouterr().err
    assert not list((backend.spec.path / "actors").iterdir())
