"""`python -m zcluster.node CLUSTER_DIRECTORY NODE [--create]`: one replica process.

`base.exit_codes` lists its exit codes.
"""

import gc

if __name__ == "__main__":
    gc.disable()  # until `prepare` is done: imports make no garbage, but collections cost a tenth of their time

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from zcluster.base import wire
from zcluster.base.exit_codes import EXIT_CANNOT_WRITE, EXIT_DATA_REFUSED, EXIT_DISK_FAILED
from zcluster.base.problems import DISK_FULL
from zcluster.base.types import Nanoseconds
from zcluster.config import ClusterSpec, load_spec
from zcluster.errors import StorageError
from zcluster.host import platform
from zcluster.host.platform import Wakeup
from zcluster.host.platform.clock_identity import clock_id
from zcluster.node import start
from zcluster.node.histories import Diverged
from zcluster.node.memory import default_quota
from zcluster.node.memory_exit import MemoryExit, lacks_memory
from zcluster.node.observe import log
from zcluster.node.replica import NameOf, Replica
from zcluster.node.server import Server
from zcluster.storage.disk import Disk, PosixDisk, is_full
from zcluster.storage.writer import Writer
from zcluster.system import log_streams
from zcluster.system.entry import check_arguments, show_name
from zcluster.transport import marks
from zcluster.transport.limits import raise_open_files
from zcluster.transport.links import Envelope
from zcluster.transport.liveness import exit_with_owner, start_ticks

SWITCH_INTERVAL_S = 0.0001  # a thread that returns from a disk operation must get the GIL back at once


def main(arguments: list[str]) -> int:
    directory, node = arguments[0], arguments[1]
    error_file = Path(directory) / "run" / f"{node}.error"
    serving = False
    memory_exit = MemoryExit(error_file)
    memory_exit.cover_threads()
    try:
        spec = load_spec(directory)
        error_file.unlink(missing_ok=True)
        server = prepare(spec, node, create="--create" in arguments[2:])
        serving = True
        server.run()
    except Exception as error:
        if lacks_memory(error):
            memory_exit.exit()
        full = is_full(error)
        text = f"{DISK_FULL if full else type(error).__name__}: {error}"  # see `base.problems.Failure`
        log(node, text)
        if not full and not isinstance(error, StorageError):
            raise
        try:
            error_file.write_text(text + "\n", "utf-8")
        except OSError:
            pass
        if full:
            return EXIT_CANNOT_WRITE
        if isinstance(error, Diverged):
            return EXIT_DATA_REFUSED
        # Refused data raise a subclass of StorageError. A plain StorageError, or any other StorageError while serving,
        # means that a disk operation has failed.
        return EXIT_DISK_FAILED if serving or type(error) is StorageError else EXIT_DATA_REFUSED
    return 0


def prepare(spec: ClusterSpec, node: str, *, create: bool) -> Server:
    """Open the store, take a new incarnation, restore the state machine, build the core.

    Raises:
        StorageError: The data directory is unusable or refused, or the disk has failed.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # A helper thread allocates the values of a received checkpoint, and the loop's thread frees them as their keys are
    # overwritten. If each thread had its own malloc arena, the loop's thread could not reuse the freed memory.
    platform.share_heap()
    raise_open_files()
    exit_with_owner()
    marks.hold(spec.path)
    disk: Disk = PosixDisk()
    boot_id = platform.boot_id()
    limits = start.core_settings(spec)
    witness = start.witness_for(spec, node, lambda name: disk)
    store = start.open_node_store(
        disk, spec, node, create=create, boot_id=boot_id, memory_bytes_max=limits.memory_bytes_max, witness=witness
    )
    recovered, locked_at = store.recovered, time.monotonic_ns()
    start.check_usable(store, spec, node)
    wakeup = Wakeup()
    writer = Writer(store.wal, spec.settings.durability, wakeup.set)
    incarnation = start.take_incarnation(writer, wakeup.wait, recovered)
    wakeup.clear()
    new_machine = partial(start.new_machine, spec)
    start.drop_covered(recovered, limits.retained_bytes_max)
    gc.disable()  # collections would take a quarter of the time that restoring a large checkpoint needs
    machine = start.restore_machine(disk, new_machine(), recovered)

    def make_replica(verify_death: Callable[[int, int], bool], name_of: NameOf, now: Nanoseconds) -> Replica:
        return start.new_replica(
            spec,
            store,
            machine,
            incarnation,
            verify_death,
            now,
            name_of=name_of,
            locked_at=locked_at,
            default_quota=default_quota,
        )

    me = _own_envelope(spec, store.identity.replica_id, incarnation, recovered.loss_term)
    server = Server(
        spec,
        node,
        disk=disk,
        store=store,
        writer=writer,
        wakeup=wakeup,
        me=me,
        make_replica=make_replica,
        new_machine=new_machine,
    )
    _resume_garbage_collection()
    log(node, f"incarnation {incarnation} started, pid {me.pid}, log up to {start.last_index(recovered)}")
    recovered.entries.clear()  # the core has these entries, and decides how long they stay in memory
    return server


def _own_envelope(spec: ClusterSpec, replica_id: int, incarnation: int, loss_term: int) -> Envelope:
    pid = os.getpid()
    return Envelope(
        protocol=wire.PROTOCOL,
        cluster_id=spec.cluster_id,
        sender=replica_id,
        incarnation=incarnation,
        receiver=0,
        pid=pid,
        start_ticks=start_ticks(pid) or 0,
        version=wire.VERSION,
        clock=clock_id(),
        loss_term=loss_term,
    )


def _resume_garbage_collection() -> None:
    """Free the garbage from start-up, and exempt all remaining objects from later collections."""
    platform.trim_heap(keep_buffers=True)
    gc.collect()
    gc.freeze()
    gc.enable()
    gc.set_threshold(50_000, 20, 50)


if __name__ == "__main__":
    check_arguments(sys.argv[1:], "zcluster.node CLUSTER_DIRECTORY NODE [--create]")
    show_name(sys.argv[2])
    log_streams.follow_renames(sys.argv[1], sys.argv[2])
    sys.exit(main(sys.argv[1:]))
