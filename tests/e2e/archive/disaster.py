"""The loss of a machine: writes go on while the archiver, the leader and the target fail, and then all is deleted.

Objects are lost and damaged on the way.
The same story runs against a directory (`test_disaster`) and against S3 (tests/libraries/test_archive.py).
"""

from __future__ import annotations

import random
import shutil
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from pathlib import Path

import zcluster
from tests.depth import deep
from tests.e2e.archive.model import TIMEOUT_S, State, Step, Writer, archived_state, now_ms, served_state
from tests.e2e.cli.commands import z
from tests.polling import until
from zcluster import config
from zcluster.admin import lifecycle
from zcluster.admin.archive.directory import MARKER
from zcluster.admin.archive.format import base_name, head_name, log_name
from zcluster.admin.archive.history import Moment
from zcluster.admin.archive.reading import read_histories
from zcluster.admin.archive.target import open_target
from zcluster.admin.backups.archive_base import take_base
from zcluster.admin.cluster import Cluster
from zcluster.errors import DamagedBackup
from zcluster.system import archive_progress
from zcluster.system.cleanup import end_processes

PROMISED_MS = 10_000
PROMISE_ATTEMPTS = 4

Outage = Callable[[], AbstractContextManager[None]]


@contextmanager
def unmounted(directory: Path) -> Iterator[None]:
    aside = directory.rename(directory.with_name("unmounted"))
    directory.mkdir()  # the mount point
    yield
    assert not (directory / MARKER).exists(), "the mount point was taken for the archive"
    shutil.rmtree(directory)  # a write that was under way may have ended here
    aside.rename(directory)


@contextmanager
def running(name: str, **settings: object) -> Iterator[Cluster]:
    try:
        yield lifecycle.up(name, {"workers": 0, **settings}, TIMEOUT_S, measured=False)[0]
    finally:
        lifecycle.down(name, 0, purge=True, accept_loss=True)


def progress_of(cluster: Cluster) -> archive_progress.ArchiveProgress:
    target = cluster.spec.settings.archive
    return archive_progress.read(cluster.directory, target) or archive_progress.ArchiveProgress(target=target)


def wait_archived(cluster: Cluster) -> None:
    """Wait until the archiver reports all writes up to now."""
    wanted_ms = now_ms()
    until(lambda: progress_of(cluster).complete_ms > wanted_ms and not progress_of(cluster).error, TIMEOUT_S)


def archived_until_ms(address: str) -> int:
    """Return the last restorable time. No fault may have split the history. Only a lost object may leave a gap."""
    (history,) = read_histories(open_target(address))
    assert len(history.ranges()) <= 1 + len(history.head.losses)
    return history.ranges()[-1].last_ms


def damage_object(address: str, kind: str, how: str) -> None:
    """Delete, truncate or flip the "head", or the newest "log" or "base" that the head names."""
    target = open_target(address)
    (history,) = read_histories(target)
    name = head_name(history.name)
    if kind == "base":
        name = base_name(history.name, history.head.bases[-1])
    elif kind == "log":
        name = log_name(history.name, max(log for log in history.logs if log <= history.head.chains[-1].last_index))
    data = b"".join(target.read(name))
    middle = len(data) // 2
    if how == "delete":
        target.delete(name)
    else:
        rest = bytes([data[middle] ^ 1]) + data[middle + 1 :] if how == "flip" else b""
        target.replace(name, data[:middle] + rest)


def lose_object(chooser: random.Random, scratch: Path, cluster: Cluster, writer: Writer) -> None:
    """Damage an object. A restore fails or is right, and a new base makes the archive whole."""
    address = cluster.spec.settings.archive
    wait_archived(cluster)
    damage_object(
        address, chooser.choice(["log", "log", "base", "head"]), chooser.choice(["delete", "truncate", "flip"])
    )
    with suppress(DamagedBackup), warnings.catch_warnings(action="ignore"):
        restored = archived_state(Moment(address), scratch)
        writer.wait_steps(1)
        assert restored in [State({}, {}, {}), *(step.state for step in writer.steps)]
    take_base(cluster, timeout=TIMEOUT_S)
    assert z("archive", address, "--verify").returncode == 0


def kill_archiver(cluster: Cluster, writer: Writer) -> None:
    until(lambda: cluster.identity("archiver"))
    cluster.kill("archiver")


def kill_leader(cluster: Cluster, writer: Writer) -> None:
    leader = cluster.wait_leader(TIMEOUT_S)
    leader.kill()
    writer.wait_steps(10)
    leader.start()
    cluster.wait(leader.name, TIMEOUT_S)


def lose_target(outage: Outage, cluster: Cluster, writer: Writer) -> None:
    """Keep the target away until an upload has failed. Then kill those that remember what is missing."""
    with outage():
        until(lambda: progress_of(cluster).error, TIMEOUT_S)
        archive = cluster.status()["archive"]
        assert archive["lag_seconds"] > 0
        assert cluster.spec.settings.archive in archive["error"]
        kill_archiver(cluster, writer)
        kill_leader(cluster, writer)
    wait_archived(cluster)


def check_promise(cluster: Cluster, writer: Writer) -> Step:
    """Time the write that has just missed an upload, and so waits longest. Return it once the target has it.

    A busy machine can only add to this time, so the best attempt counts. A slow archiver is slow in each.
    """
    address = cluster.spec.settings.archive
    delays_ms = []
    for _ in range(PROMISE_ATTEMPTS):
        archived_ms = archived_until_ms(address)
        writer.wait_steps(2)
        missed = next(step for step in writer.steps if step.began_ms > archived_ms)
        until(lambda missed=missed: archived_until_ms(address) >= missed.acknowledged_ms, TIMEOUT_S)
        delays_ms.append(now_ms() - missed.acknowledged_ms)
        if delays_ms[-1] <= PROMISED_MS:
            return missed
    raise AssertionError(f"writes reached the archive only after {delays_ms} ms")


def check_restore_command(address: str, step: Step) -> None:
    at = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=step.acknowledged_ms)
    try:
        z("-c", "copy", "restore", address, "-n", "1", "--at", at.astimezone(timezone(timedelta(hours=1))).isoformat())
        with zcluster.connect("copy") as client:
            assert served_state(client) == step.state
        assert not config.load_spec(config.cluster_directory("copy")).settings.archive
    finally:
        lifecycle.down("copy", 0, purge=True)


def survive_disaster(cluster: Cluster, outage: Outage, seed: int, scratch: Path) -> None:
    """Run the story. A copy of the cluster's last files stays in `scratch`, under the name `lost`."""
    chooser = random.Random(seed)
    address = cluster.spec.settings.archive
    faults = [kill_archiver, kill_archiver, kill_leader, partial(lose_target, outage)]
    chooser.shuffle(faults)
    faults.insert(chooser.randrange(len(faults)), partial(lose_object, chooser, scratch))
    wait_archived(cluster)
    with cluster.connect() as client:
        writer = Writer(client, seed)
        with writer.running():
            for fault in faults:
                writer.wait_steps(chooser.randrange(5, 60))
                fault(cluster, writer)
            wait_archived(cluster)
            promised = check_promise(cluster, writer)
            writer.wait_steps(chooser.randrange(20))
    end_processes(cluster.directory)
    shutil.copytree(cluster.directory, scratch / "lost")
    lifecycle.down(cluster.name, 0, purge=True, accept_loss=True)

    last_ms = archived_until_ms(address)
    archived = [step for step in writer.steps if step.acknowledged_ms <= last_ms]
    spans = read_histories(open_target(address))[0].ranges()
    restorable = [
        step for step in archived if any(one.first_ms <= step.acknowledged_ms <= one.last_ms for one in spans)
    ]
    assert promised in restorable
    for step in chooser.sample(restorable, min(deep(30), len(restorable))):
        restored = archived_state(Moment(address, at_ms=step.acknowledged_ms), scratch)
        assert restored == step.state, f"seed {seed}: another state after write {writer.steps.index(step)}"
    candidates = writer.steps[len(archived) - 1 :][:2]  # the last entry may have been acknowledged after its time
    assert archived_state(Moment(address), scratch) in [step.state for step in candidates]
    check_restore_command(address, promised)
