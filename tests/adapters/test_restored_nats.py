"""Readers, groups and objects notice that NATS has gone back to an older copy of its store directory."""

from __future__ import annotations

import asyncio
import shutil
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.nats_servers import NatsServers
from zcluster.objects import Replicated

pytestmark = pytest.mark.skipif(bool(missing("nats")), reason=missing("nats") or "")


class Scene:
    """A stream with the offsets 0 to 5, of which the copy has 0 and 1."""

    def __init__(self, cluster: Path, servers: NatsServers, directory: Path) -> None:
        self._cluster, self._servers, self._directory = cluster, servers, directory
        self.name = uuid.uuid4().hex
        self.append(b"kept", 2)
        self.save()
        self.append(b"lost", 4)

    def connect(self) -> zcluster.Client:
        return zcluster.connect(self._cluster, streams=self._servers.address)

    def append(self, value: bytes, count: int) -> None:
        with self.connect() as client:
            for _ in range(count):
                client.stream(self.name).append(value, timeout=60)

    def save(self) -> None:
        self._servers.stop(0)
        shutil.copytree(self._directory / "data-0", self._directory / "copy", dirs_exist_ok=True)
        self._servers.start()

    def restore(self, new_records: int) -> None:
        self._servers.kill()
        shutil.rmtree(self._directory / "data-0")
        shutil.copytree(self._directory / "copy", self._directory / "data-0")
        self._servers.start()
        self.append(b"new", new_records)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Path]:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        yield cluster.directory


@pytest.fixture
def scene(cluster: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Scene]:
    monkeypatch.setattr("zcluster.adapters.nats.history.LAG_S", 0.1)
    with NatsServers(tmp_path) as servers:
        yield Scene(cluster, servers, tmp_path)


def consume(group: zcluster.Group, count: int) -> list[bytes]:
    values: list[bytes] = []
    while len(values) < count:
        batch = group.next(timeout=60)
        values += [record.value for record in batch]
        batch.commit()
    return values


@pytest.mark.parametrize("new_records", [1, 4, 7])
def test_reader_does_not_pass_new_records(scene: Scene, new_records: int) -> None:
    with scene.connect() as client:
        reader, at_end = client.stream(scene.name).read(follow=True), client.stream(scene.name).read(6, follow=True)
        assert [reader.next(60).offset for _ in range(6)] == list(range(6))
        with pytest.raises(zcluster.Timeout):
            at_end.next(0)
        scene.restore(new_records)
        for each in (reader, at_end):
            with pytest.raises(zcluster.Compacted):
                each.next(60)
        assert [record.value for record in client.stream(scene.name).read(2)] == [b"new"] * new_records


def test_async_reader_notices_it_and_other_streams_go_on(scene: Scene) -> None:
    async def main() -> None:
        await client.aio.stream("other").append(b"first")
        scene.save()
        scene.append(b"lost", 1)
        reader, other = (client.aio.stream(name).read(follow=True) for name in (scene.name, "other"))
        assert [(await reader.next(60)).offset for _ in range(7)] == list(range(7))
        assert (await other.next(60)).value == b"first"
        scene.restore(3)
        with pytest.raises(zcluster.Compacted):
            await reader.next(60)
        await client.aio.stream("other").append(b"second")
        assert (await other.next(60)).value == b"second"

    with scene.connect() as client:
        asyncio.run(main())


def test_running_group_names_the_offset_to_go_on_from(scene: Scene) -> None:
    with scene.connect() as client, client.stream(scene.name).group("billing", partitions=2) as group:
        consume(group, 6)
        scene.restore(7)
        for _ in range(2):
            with pytest.raises(zcluster.Compacted, match=r"seek\(2\)"):
                group.next(timeout=60)
        group.seek(2)
        assert consume(group, 7) == [b"new"] * 7


@pytest.mark.parametrize("how", ["consumed", "sought", "repartitioned"])
def test_stopped_group_notices_it_before_and_after_the_stream_has_grown(scene: Scene, how: str) -> None:
    with scene.connect() as client:
        with client.stream(scene.name).group("billing") as group:
            group.seek("end") if how == "sought" else consume(group, 6)
        if how == "repartitioned":
            client.stream(scene.name).group("billing", partitions=3).close()
    scene.restore(1)
    with scene.connect() as client, client.stream(scene.name).group("billing") as group:
        for _ in range(2):
            with pytest.raises(zcluster.Compacted, match=r"seek\(2\)"):
                group.next(timeout=60)
            scene.append(b"new", 6)


def test_group_that_has_committed_no_lost_record_goes_on(scene: Scene) -> None:
    with scene.connect() as client, client.stream(scene.name).group("billing", batch_size=2) as group:
        assert consume(group, 2) == [b"kept"] * 2
    scene.restore(7)
    with scene.connect() as client, client.stream(scene.name).group("billing") as group:
        assert consume(group, 7) == [b"new"] * 7


class Tally:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def test_object_refuses_to_build_on_lost_calls(scene: Scene) -> None:
    with scene.connect() as client:
        tally = Replicated(client, scene.name, Tally)
        tally.add()
        scene.save()
        assert [tally.add(), tally.add()] == [2, 3]
        scene.restore(0)
        with pytest.raises(zcluster.Unknown, match="new handle"):
            tally.add()
        assert Replicated(client, scene.name, Tally).add() == 3


def test_new_leader_that_still_applies_its_log_has_lost_nothing(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    from zcluster.adapters.nats.streams import JetStream

    monkeypatch.setattr("zcluster.adapters.nats.history.LAG_S", 60)
    describe, stale = JetStream._describe, []

    async def describe_with_lag(*arguments: Any) -> Any:
        return stale.pop() if stale else await describe(*arguments)

    async def describe_and_keep(*arguments: Any) -> Any:
        old[:] = [await describe(*arguments)]
        return old[0]

    old: list[Any] = []
    with scene.connect() as client:
        stream = client.stream(scene.name)
        monkeypatch.setattr(JetStream, "_describe", describe_and_keep)
        stream.info()
        monkeypatch.setattr(JetStream, "_describe", describe_with_lag)
        stream.append(b"committed")
        reader = stream.read(follow=True)
        assert [reader.next(60).offset for _ in range(7)] == list(range(7))
        stream.append(b"next")
        stale += 3 * old
        assert (reader.next(60).value, stale) == (b"next", [])
