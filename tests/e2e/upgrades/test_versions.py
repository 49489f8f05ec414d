"""Nodes of old and new versions work side by side, and new code opens the data that old code has stored.

`tests/data/version-N.tar.gz`: a stopped node with the data of cluster version N, some of them after its checkpoint.
In version 6, limits change in the checkpoint and in the log, which also has writes that they refused. Version 7
continues that sample. Version 8 adds a stream with one setback of the clock in the checkpoint, and one in the log.
Version 9 was copied twice, so it has one jump in the checkpoint and one in the log, each with a record after it.

`tests/data/buffered.tar.gz`: three stopped Paxos nodes of release 0.8.0 with their witnesses. Their logs have several
segments of buffered writes, and marks that name the highest earlier index.

`tests/data/salvaged.tar.gz`: a killed node of release 0.8.0, whose log begins with a filler in place of damaged frames.
Its last ten keys are in that log alone.

`tests/data/killed.tar.gz`: three killed nodes of release 0.9.0, with its new settings and the inodes in its witnesses.

`tests/data/diverged.tar.gz`: three stopped nodes whose checkpoints have histories. n3 has stopped for its own.

`tests/data/power-cut.tar.gz` continues that sample: n3 was wiped, and the cluster then lost its power. It has the event
log, a named registration, an absent member of a group, and a backup whose checkpoint has a history.

`tests/data/lost-writes.tar.gz`: three nodes of release 0.12.0 after a power cut that dropped a write, with the file
`losses`. A group with `retry="split"` has halved its 16 records twice, and its member died with the first four.

`tests/data/restored.tar.gz`: two stopped nodes of release 0.13.0, restored under another name, so with `archive.off`.
The clock of the restore was a century ahead, which pauses the `max_age` of 10 s for that long. Its events are those
of an isolation, a drop and a staged scenario.
"""

from __future__ import annotations

import shutil
import tarfile
from datetime import UTC, datetime
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.e2e.node_programs import OLDER
from tests.polling import until
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import down, up
from zcluster.admin.restoring import recover
from zcluster.base import wire
from zcluster.errors import Degraded, NotSupported
from zcluster.streams.groups.layout import Keys
from zcluster.system import control

DATA = Path(__file__).parents[2] / "data"
DAY_S = 24 * 3600
CLAIMS = "zcluster/service-claim/"


def unpack(name: str, home: Path) -> None:
    with tarfile.open(DATA / f"{name}.tar.gz") as archive:
        archive.extraction_filter = tarfile.data_filter
        archive.extractall(home)


@pytest.mark.parametrize("version", range(1, wire.VERSION + 1))
@pytest.mark.medium(only=["1"], guide="operations.md")
def test_stored_data_open_whole_and_go_on(version: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    name = f"version-{version}"
    unpack(name, tmp_path)
    expected = {f"k{i:02}": b"%d" % i for i in range(1, 20)}
    expected |= {"k01": b"one", "bytes": bytes(range(256)), "log": b"one;two;", "n": b"41"}
    if version > 1:
        expected |= {"n": b"42", "m": b"-7"}
    if version > 2:
        expected |= {"month": b"30 days", "leased": b"yes", "both": b"1"}
    if version > 3:
        expected |= {"visits": b"2", "renewed": b"kept"}
    if version > 5:
        expected |= {"short": bytes(2000), "third": b"ttl", "fourth": b"ttl"}
    if version > 6:
        expected |= {"seventh": b"in the log"}
    for number in range(2):  # the second time from what the new code has written
        up(name, {})
        try:
            with zcluster.connect(name) as client:
                assert client.kv.list("") == expected
                assert client.spec.settings.queue_order == "arrival"
                if version > 2:
                    assert client.kv.get("month", meta=True) == (b"30 days", 27)
                    assert client.kv.ttl("month") == pytest.approx(30 * DAY_S, abs=600)
                if version > 3:
                    assert [client.kv.ttl(key) / DAY_S for key in ("visits", "renewed")] == pytest.approx(
                        [20, 10], abs=0.01
                    )
                    with client.kv.watch("gone/", since=0, previous=True) as changes:
                        assert [next(changes).previous for _ in range(4)] == [None, None, b"a", b"b"]
                    with pytest.raises(zcluster.LimitReached, match="quota"):
                        client.kv.put("large", bytes(1 << 20))
                if version > 4:
                    check_stored_streams(client)
                if version > 5:
                    with pytest.raises(zcluster.LimitReached, match="ttl_keys_max"):
                        client.kv.put("fifth", b"", ttl=60)
                if version > 7:
                    check_stored_setbacks(client)
                if version > 8:
                    check_stored_jumps(client)
                expected["n"] = b"%d" % client.kv.increment("n", number)
        finally:
            down(name)


def test_stored_buffered_cluster_opens_whole_and_keeps_its_settings(private_home: Path) -> None:
    unpack("buffered", private_home)
    expected = {f"k{i:02}": b"%02d" % i * 1000 for i in range(100)}
    for _ in range(2):  # the second time from what the new code has written
        cluster, _ = up("buffered", {}, 120)
        try:
            with cluster.connect() as client:
                settings = client.spec.settings
                assert (settings.durability, settings.queue_order) == ("buffered:20ms", "turns")
                assert client.kv.list("") == expected
                expected["n"] = b"%d" % client.kv.increment("n")
            assert cluster.verify()["equal"]
        finally:
            down("buffered")


def test_stored_salvaged_log_opens_whole(private_home: Path) -> None:
    unpack("salvaged", private_home)
    damaged_files = set(private_home.rglob("*.damaged"))
    cluster, _ = up("salvaged", {}, 120)
    try:
        with cluster.connect() as client:
            assert client.kv.list("") == {f"k{i:02}": b"value %02d" % i for i in range(20)}
            assert client.kv.increment("n") == 1
    finally:
        down("salvaged")
    assert set(private_home.rglob("*.damaged")) == damaged_files, "the filler was taken for damage"


def test_stored_killed_cluster_opens_whole_and_keeps_its_settings(private_home: Path) -> None:
    unpack("killed", private_home)
    cluster, _ = up("killed", {}, 120)
    try:
        with cluster.connect() as client:
            settings = client.spec.settings
            assert (settings.oom_score_adj, settings.abandoned_tasks) == (500, "spare")
            assert client.kv.list("", timeout=120) == {f"k{i:02}": b"value %02d" % i for i in range(20)}
            assert client.kv.increment("n", timeout=120) == 1
    finally:
        down("killed")


def test_stored_diverged_cluster_keeps_both_histories(private_home: Path) -> None:
    unpack("diverged", private_home)
    try:
        with pytest.raises(Degraded, match="n3: Diverged"):
            up("diverged", {}, 120)
        with zcluster.connect("diverged") as client:
            assert client.kv.list("", timeout=120) == {"common": b"1", "new": b"3"}
        down("diverged")
        recovered, _, _ = recover.force_new(Cluster(private_home / "diverged"), "n3", 120)
        with recovered.connect() as client:
            assert client.kv.list("", timeout=120) == {"common": b"1", "old": b"2"}
    finally:
        down("diverged")


def test_stored_cluster_without_power_opens_whole(private_home: Path) -> None:
    unpack("power-cut", private_home)
    cluster, _ = up("diverged", {}, 120)
    try:
        with cluster.connect() as client:
            stored = client.kv.list("", timeout=120)
            assert users_keys(stored) == {"common": b"1", "new": b"3", "after": b"the wipe", "last": b"in the log"}
            (group,) = client.stream("orders").groups()
            assert (group.name, group.lag) == ("billing", 0)
            assert Keys("orders", "billing").absent(5364213024529443637) in stored

            with client.register("web", "127.0.0.1:8000", name="a"):  # it takes its turn in the stored claim
                holders = [value for key, value in client.kv.list(CLAIMS).items() if key.endswith("/holder")]
                assert len(holders) == 1 and holders[0] not in stored.values()
            assert client.kv.list(f"{CLAIMS}574541c8ca3d0865a546a171d9d09a9f/open/35c287ece62529e0")
        assert {"history_differs", "history_diverged", "power_cut"} <= {event["event"] for event in cluster.events()}
        assert cluster.verify()["equal"]
    finally:
        down("diverged")


def test_stored_cluster_that_lost_a_write_continues_its_split_batch(private_home: Path) -> None:
    unpack("lost-writes", private_home)
    cluster, _ = up("lossy", {}, 120)
    try:
        with cluster.connect() as client:
            assert users_keys(client.kv.list("", timeout=120)) == {"kept": b"1"}
            with client.stream("orders").group("billing", retry="split") as group:
                batches = []
                while group.lag():
                    batch = group.next(120)
                    batches.append([record.offset for record in batch])
                    batch.commit()
        assert batches == [[0, 1], [2, 3], [4, 5, 6, 7], list(range(8, 16))]
    finally:
        down("lossy")


def test_stored_files_of_a_wiped_node_and_a_backup_with_a_history_open(private_home: Path) -> None:
    unpack("power-cut", private_home)
    copy = shutil.copytree(private_home / "diverged" / "data" / "n3" / "diverged-3", private_home / "copy")
    try:
        recovered, _, _ = recover.force_new(Cluster(copy), "n3", 120)
        with recovered.connect() as client:
            assert client.kv.list("", timeout=120) == {"common": b"1", "old": b"2"}
        z("-c", "restored", "restore", str(private_home / "history.backup"), "--nodes", "1")
        with zcluster.connect("restored") as client:
            assert users_keys(client.kv.list("", timeout=120)) == {"common": b"1", "new": b"3", "after": b"the wipe"}
            assert [record.value for record in client.stream("orders").read()] == [b"one", b"two"]
    finally:
        z("down", "--all")


def test_stored_restored_cluster_keeps_its_old_records_and_takes_no_archive(
    private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    unpack("restored", private_home)
    monkeypatch.setenv("ZCLUSTER_ARCHIVE", str(tmp_path / "archive"))
    try:
        z("-c", "restored", "up", "--wait", "2m")
        with zcluster.connect("restored") as client:
            assert client.spec.settings.archive == ""
            brief = client.stream("brief")
            brief.configure(max_age=1)
            brief.append(b"")
            until(lambda: brief.info().first == 1)  # so the retention has run
            assert [record.value for record in client.stream("orders").read()] == [b"one", b"two"]
        shown = z("-c", "restored", "events", "-n", "1000").stdout
        for text in ("elections are held", "n1 -> n2: drops all", "n1 -> n2: allows all", "cut off", "for 60 s"):
            assert text in shown
    finally:
        down("restored")


def users_keys(stored: dict[str, bytes]) -> dict[str, bytes]:
    return {key: value for key, value in stored.items() if not key.startswith("zcluster/")}


def check_stored_streams(client: zcluster.Client) -> None:
    """The sample's records lie in stream segments, in its checkpoint and in its log."""
    (info,) = (info for info in client.streams() if info.name not in ("times", "jumps"))
    assert info._replace(size_bytes=0) == ("orders", 2, 5, 30, 0, 36_500 * DAY_S, 1 << 20, True)
    records = [(record.offset, record.key, record.value) for record in client.stream("orders").read()]
    assert records == [(i, f"k{i % 3}" if i % 2 else None, b"%d" % i * 20) for i in range(5, 30)]


def check_stored_setbacks(client: zcluster.Client) -> None:
    stream = client.stream("times")
    records = list(stream.read())
    assert [record.time.year for record in records] == [2116, 2026, 2106, 2026]
    assert list(stream.read(datetime(2100, 1, 1, tzinfo=UTC))) == [], "both times are known to be wrong"


def check_stored_jumps(client: zcluster.Client) -> None:
    """The sample's stream `jumps` holds the revision and a reader's position from before each record's append."""
    stream = client.stream("jumps")
    records = list(stream.read())
    assert len(records) == 2
    for record in records:
        revision, position = record.value.decode().split()
        assert next(stream.read(position)) == record
        with client.kv.watch("n", since=int(revision)) as changes:
            client.kv.increment("n", 0)
            assert changes.next(120).key == "n"
        with pytest.raises(zcluster.Compacted), client.kv.watch("n", since=int(revision) - 1) as changes:
            changes.next(120)
    with pytest.raises(zcluster.Compacted):
        next(stream.read(position.rpartition(":")[0] + ":1"))


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep(keep=["paxos"])
def test_upgrade_node_by_node(engine: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Under writes; the states are equal at each step, and old code cannot come back."""
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (OLDER,)})
    with zcluster.LocalCluster(nodes=3, workers=0, engine=engine) as cluster, cluster.connect() as client:
        old = list(cluster.nodes)
        while old:
            with pytest.raises(NotSupported, match=" ".join(old)):
                client.kv.increment("n")
            client.kv.append("log", b"x")
            (cluster.directory / f"{old[0]}.new").touch()
            cluster.restart(old.pop(0))
            assert cluster.verify()["equal"]
        assert client.kv.increment("n") == 1
        assert client.kv.get("log") == b"xxx" and cluster.verify()["equal"]

        (cluster.directory / "n1.new").unlink()
        with pytest.raises(zcluster.Timeout, match=r"n1 failed to restart: .*upgrade.* logs n1"):
            cluster.restart("n1", timeout=5)
        assert cluster.status()["nodes"][0]["failure_code"] == "FormatTooNew"
        assert client.kv.increment("n") == 2


LATE = """
import sys
from zcluster.node.__main__ import main
from zcluster.node.replica import Replica

real, tried = Replica._raise_version, []

def late(replica, now, wall_ms):
    tried.append(now)
    if now - tried[0] > 10**9:
        real(replica, now, wall_ms)

Replica._raise_version = late
sys.exit(main(sys.argv[1:]))
"""
"""A replica that, as a leader, takes a second to hear what the others know."""


def test_first_values_of_a_new_cluster_keep_their_revisions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "late.py").write_text(LATE)
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (str(tmp_path / "late.py"),)})
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        assert [client.kv.put(key, b"") for key in "ab"] == [1, 2]
        assert [client.kv.get(key, meta=True).revision for key in "ab"] == [1, 2]
