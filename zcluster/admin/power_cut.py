"""Imitate a power failure of one cluster: freeze the replicas, kill everything, lock, and cut each log.

An interruption leaves nodes that are paused, killed or cut. `up` copes with any mixture of these.
"""

import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from zcluster import config, events
from zcluster.admin.access import Access
from zcluster.errors import Conflict, NotRunning, NotSupported, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.storage.disk import PosixDisk, storage_error
from zcluster.storage.power_cut import cut_log
from zcluster.storage.record import cluster_digest
from zcluster.storage.recover import IDENTITY, LOCK, WAL
from zcluster.storage.wal import read_watermark
from zcluster.storage.witness import WITNESSES
from zcluster.system import fence, outsiders, run_files
from zcluster.system import process as system
from zcluster.system.cleanup import end_processes
from zcluster.system.control import collect_supervisors

DEATH_S: Final = 30.0
"""A killed process keeps its locks until its last sync has returned."""


def check_power_cut(cluster: Access, owner: str | None = None) -> None:
    """Refuse a cluster whose power cannot be cut from here. `owner` is that of the caller's `LocalCluster`."""
    fence.check(cluster.directory)
    system.require_real_files()
    outsiders.require_owner(cluster.directory, "cut its power")
    cluster.control.refuse_old_release()
    command = config.command(cluster.directory)
    if cluster.spec.shares_data:
        raise NotSupported(
            f"the data of {cluster.name!r} is on a server, whose power zcluster cannot cut; use a cluster without --kv"
        )
    if not cluster.running:
        raise NotRunning(f"cluster {cluster.name!r} is not running; start it: {command} up")
    if owner != system.owner_text() and (cluster.directory / "run" / "owner").exists():
        raise Conflict(f"cluster {cluster.name!r} belongs to a program; call power_cut() of its LocalCluster there")


def power_cut(cluster: Access, owner: str | None = None) -> dict[str, int]:
    """Cut the power, and return the bytes that each node's log has lost."""
    directory, disk = cluster.directory, PosixDisk()
    check_power_cut(cluster, owner)
    with ExitStack() as held:
        held.callback(run_files.unlock, run_files.lock(directory / run_files.CREATION_LOCK, wait=True))  # starts wait
        _freeze_replicas(cluster)
        events.record(directory, "power_cut")
        held.callback(run_files.unlock, _kill_and_lock(directory, directory / "lock"))
        spec = cluster.spec
        nodes = [node for node in spec.nodes if (spec.data_directory(node.name) / IDENTITY).exists()]
        for node in nodes:  # all of them first: after a reboot, no replica expects that a leader has survived
            held.callback(run_files.unlock, _kill_and_lock(directory, spec.data_directory(node.name) / LOCK))
        collect_supervisors()
        run_files.remove_traces(directory, spec.socket_directory, everything=False, kept=".pipe")  # recordings go on
        if spec.ephemeral and owner is not None:  # it ends with its program, whichever command starts it again
            run_files.write_file(directory / "run" / "owner", owner.encode())
        digest = cluster_digest(spec.cluster_id)
        lost = dict.fromkeys(cluster.staying, 0)
        for node in nodes:
            wal = spec.data_directory(node.name) / WAL
            try:
                witnessed = read_watermark(disk, directory / WITNESSES, digest, str(node.replica_id))
                lost[node.name] = cut_log(disk, wal, digest, system.boot_id(), witnessed)
            except OSError as error:
                raise storage_error("cut", wal, error) from error
        return lost


def _freeze_replicas(cluster: Access) -> None:
    """A replica that saw its leader die would vote, and so sync its whole log."""
    found = [system.Process.adopt(each) for each in cluster.control.processes().values() if each.kind == "replica"]
    for replica in filter(None, found):
        replica.signal(signal.SIGSTOP)
        replica.close()


def _kill_and_lock(directory: Path, lock: Path) -> int:
    """Kill the cluster's processes until none holds `lock`, and return it for `run_files.unlock`."""
    give_up = monotonic() + DEATH_S
    while monotonic() < give_up:
        end_processes(directory)
        try:
            return run_files.lock(lock)
        except Conflict:
            time.sleep(0.02)
    raise Timeout(
        f"the processes were killed, but no log was cut, because {lock} is still held; "
        f"start again: {config.command(directory)} up"
    )
