"""Write a backup: one file with every write that a running cluster has acknowledged.

    a read barrier: index I covers every acknowledged write
    -> one node, a follower if there is one, writes a checkpoint at I or later, while it keeps serving
    -> the checkpoint and the files that it names are copied behind a manifest (`node.backup`, `storage.backup_file`)

`restore` creates a cluster from a backup.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import msgspec

import zcluster
from zcluster import config, events
from zcluster.admin import redeploy
from zcluster.admin.access import Access
from zcluster.admin.operations import ask_leader, resolve
from zcluster.base import wire
from zcluster.base.types import Index
from zcluster.errors import Degraded, InvalidInput, NotSupported, Timeout
from zcluster.node.backup import BARRIER, manifest_of, open_for_backup
from zcluster.platform.clock import monotonic
from zcluster.storage import backup_file
from zcluster.storage.backup_file import Manifest, Progress
from zcluster.storage.disk import PosixDisk
from zcluster.system import guests
from zcluster.system.ask import ask


def backup(
    access: Access,
    target: Path | BinaryIO,
    *,
    node: str | None = None,
    force: bool = False,
    timeout: float = 30.0,
    progress: Progress = lambda done, size: None,
) -> Manifest:
    """Write a backup that holds every write acknowledged before the call; see `Cluster.backup`.

    Args:
        target: the path of a new file, or a stream such as a pipe that is open for writing.
    """
    guests.require_files(access.directory, "back it up")
    if access.spec.shares_data:
        raise NotSupported(
            f"cluster {access.spec.name!r} keeps its data in etcd and NATS, so a backup of its nodes would lack that "
            "data. Back up those systems, with `etcdctl snapshot save` and `nats account backup`"
        )
    if isinstance(target, Path):
        target = target.expanduser().absolute()
        if target.is_fifo():
            with open(target, "wb") as pipe:
                return backup(access, pipe, node=node, timeout=timeout, progress=progress)
        _check_free(target, force=force)
    if node is not None:
        node = resolve(access, node)[0]
        access.require_answering(node, "be backed up")
    began = monotonic()
    give_up = began + timeout
    covering = max(1, read_barrier(access, give_up))  # an empty log needs a checkpoint too
    source = _write_checkpoint(access, node, covering, give_up)
    disk = PosixDisk()
    with open_for_backup(disk, access.spec, source, covering, secrets.token_hex(8)) as (checkpoint, read_file):
        manifest = manifest_of(
            access.spec, source, checkpoint, zcluster=zcluster.__version__, created_ms=time.time_ns() // 1_000_000
        )
        manifest = msgspec.structs.replace(manifest, deployments=redeploy.for_manifest(access.directory))
        if isinstance(target, Path):
            written = backup_file.write_backup(
                disk, target, manifest, checkpoint, force=force, read_file=read_file, progress=progress
            )
        else:
            written = backup_file.stream_backup(
                partial(_send, target), manifest, checkpoint, read_file=read_file, progress=progress
            )
    seconds = round(monotonic() - began, 3)
    place = str(target) if isinstance(target, Path) else "a pipe"
    events.record(
        access.directory, "backup", source, file=place, keys=written.keys, index=written.index, seconds=seconds
    )
    return written


def _check_free(target: Path, *, force: bool) -> None:
    """Check that a backup may be written at this path, and remove what an interrupted backup has left there.

    Raises:
        InvalidInput: The path is a directory, or another kind of file than a regular one.
        Conflict: The file exists, and `force` is not set.
    """
    backup_file.remove_leftovers(PosixDisk(), target)
    if target.is_dir():
        raise InvalidInput(f"{target} is a directory; name a file")
    if target.exists() and not target.is_file():  # to replace a device by a file would harm the whole machine
        raise InvalidInput(f"{target} is not a regular file; name another one")
    if not force and target.exists():
        raise backup_file.refusal(target)


def _send(stream: BinaryIO, data: bytes) -> None:
    stream.write(data)
    stream.flush()


def read_barrier(access: Access, give_up: float) -> Index:
    """Return an index at or after every write that was acknowledged before the call.

    Raises:
        NoQuorum: No majority of the nodes is reachable.
        Timeout: No leader has answered by the monotonic time `give_up`.
    """
    consequence = "a backup might lack acknowledged writes"
    return int(ask_leader(access, wire.READ, BARRIER, give_up, consequence=consequence)[0][0])


def _write_checkpoint(access: Access, node: str | None, covering: Index, give_up: float) -> str:
    """Have one node write a checkpoint that covers an index.

    Returns:
        The node's name.
    """
    still = access.still_answering()
    if node is not None:
        candidates = [node]
    else:  # prefer the last follower, since commits wait for the first; use the leader only if there is none
        leader = access.leader_name()
        candidates = still()[::-1]
        candidates.sort(key=lambda name: name == leader)
    for left, name in zip(range(len(candidates), 0, -1), candidates, strict=True):
        wait_s = max(0.1, give_up - monotonic())
        working = _while_written(access.spec.data_directory(name) / "checkpoints", wait_s / left, still)
        question = wire.encode([covering])
        answers = ask(access.spec, [name], wire.CHECKPOINT, question, timeout_s=wait_s, still=working)
        kind, body = answers.get(name, (0, b""))
        if kind == wire.RESULT:
            return name
        if kind == wire.FAILED and left == 1:
            raise Degraded(f"{name}: {wire.decode(body)[1]}")
    raise Timeout(
        f"{' '.join(candidates) or 'no node'} wrote no checkpoint up to index {covering:,} in time; see: "
        f"{config.command(access.directory)} status"
    )


def _while_written(checkpoints: Path, patience_s: float, still: Callable[[], list[str]]) -> Callable[[], list[str]]:
    """Like `still`, but empty once the node has stopped writing for the time limit.

    A node that makes progress is not abandoned for another one, which would have to start over.
    """
    seen, changed_at = 0, monotonic()

    def working() -> list[str]:
        nonlocal seen, changed_at
        with suppress(OSError):  # the file has just been renamed
            size_bytes = sum(path.stat().st_size for path in checkpoints.iterdir())
            if size_bytes != seen:
                seen, changed_at = size_bytes, monotonic()
        return still() if monotonic() - changed_at < patience_s else []

    return working
