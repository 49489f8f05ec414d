"""Write a backup: one file with every write that a running cluster has acknowledged.

    a read barrier: index I covers every acknowledged write
    -> one node, a follower if there is one, writes a checkpoint at I or later, while it keeps serving
    -> the checkpoint and the files that it names are copied after a manifest (`node.backup`, `storage.backup_file`)

For data in PostgreSQL, `postgres_checkpoint` makes the checkpoint. `restore` creates a cluster from a backup.
"""

import math
import os
import secrets
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec

import zcluster
from zcluster import config, events
from zcluster.adapters import ADAPTERS, holds_streams, needs
from zcluster.admin.access import Access
from zcluster.admin.backups import redeploy
from zcluster.admin.operations import ask_leader, resolve
from zcluster.base import wire
from zcluster.base.owned_files import ReadFile
from zcluster.base.types import Index
from zcluster.client.requests import timeout_ns
from zcluster.config import ClusterSpec
from zcluster.errors import Degraded, InvalidInput, NotSupported, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.node.backup import BARRIER, manifest_of, open_for_backup
from zcluster.storage import backup_file
from zcluster.storage.backup_file import Manifest, Progress
from zcluster.storage.checkpoint import CheckpointReader
from zcluster.storage.disk import PosixDisk
from zcluster.system import outsiders
from zcluster.system.ask import ask
from zcluster.system.shared_data import read_addresses

PATIENCE_S: Final = 30.0
"""Without a timeout, a backup gives up after this time without progress."""


class Saved(NamedTuple):
    """The parts of a backup that is ready to be written."""

    manifest: Manifest
    checkpoint: CheckpointReader
    read_file: ReadFile


Warn = Callable[[str], None]
Reading = Callable[[str, int, int], None]
"""Called while PostgreSQL is read, with the name of the present work, the amount done and the amount in all."""


def backup(
    access: Access,
    target: Path | BinaryIO,
    *,
    node: str | None = None,
    force: bool = False,
    timeout: float | None = None,
    progress: Progress = lambda done, size: None,
    reading: Reading = lambda work, done, total: None,
    warn: Warn = warnings.warn,
) -> Manifest:
    """Write a backup that holds every write acknowledged before the call; see `Cluster.backup`.

    Args:
        target: the path of a new file, or a stream such as a pipe that is open for writing.
    """
    outsiders.require_files(access.directory, "back it up")
    address = read_addresses(access.spec).kv
    if address and not holds_streams(address):
        raise _refusal(f"cluster {access.spec.name!r} keeps its data in etcd and NATS, which a backup cannot read")
    if address and node is not None:
        raise InvalidInput(f"cluster {access.spec.name!r} keeps its data in PostgreSQL, not on a node; name no node")
    began, limit_s = monotonic(), PATIENCE_S if timeout is None else timeout
    with _opened(target, force=force) as opened:
        if address:
            source = _from_postgres(address, access.spec, opened, limit_s, reading, warn)
        else:
            source = _from_node(access, node, limit_s, counts_progress=timeout is not None)
        with source as saved:
            manifest = msgspec.structs.replace(saved.manifest, deployments=redeploy.for_manifest(access.directory))
            written = _write(saved._replace(manifest=manifest), opened, progress, force=force)
    seconds = round(monotonic() - began, 3)
    place = str(opened) if isinstance(opened, Path) else "a pipe"
    process = None if address else written.node
    events.record(
        access.directory, "backup", process, file=place, keys=written.keys, index=written.index, seconds=seconds
    )
    return written


def backup_address(
    kv: str,
    target: str | os.PathLike[str] | BinaryIO,
    *,
    force: bool = False,
    timeout: float = 30.0,
    progress: Reading = lambda work, done, total: None,
    warn: Warn = warnings.warn,
) -> Manifest:
    """Write a backup of one moment of the data in PostgreSQL, while other programs keep writing.

    Args:
        kv: The address of PostgreSQL.
        target: The path of a new file, or a file that is open for writing.
        force: Replace an existing file.
        timeout: The seconds that each request may take.
        progress: Gets the name of the present work, the amount done and the amount in all.
        warn: Gets a sentence for each part of the data that exceeds the highest limit of a cluster.

    Raises:
        Conflict: The file exists.
        InvalidInput: The address is malformed, the login is refused, or the schema does not exist.
        NotRunning: No server answers at the address.
        NotSupported: The address is that of etcd, or psycopg is not installed.
        Timeout: The server has stopped answering.
        StorageError: The file cannot be written, as on a full disk.
    """
    if isinstance(kv, str) and kv.startswith("etcd://"):
        raise _refusal("a backup cannot read etcd and NATS")
    if not holds_streams(kv):
        raise InvalidInput(f"a backup needs the address of PostgreSQL, such as {ADAPTERS['postgresql'].example}")
    with (
        _opened(Path(target) if isinstance(target, str | os.PathLike) else target, force=force) as opened,
        _from_postgres(kv, None, opened, timeout, progress, warn) as saved,
    ):
        return _write(saved, opened, partial(progress, "writing the backup's bytes"), force=force)


def _refusal(reason: str) -> NotSupported:
    return NotSupported(f"{reason}. Back up those systems, with `etcdctl snapshot save` and `nats account backup`")


@contextmanager
def _opened(target: Path | BinaryIO, *, force: bool) -> Iterator[Path | BinaryIO]:
    """Yield an open stream, or an absolute path that is free."""
    if isinstance(target, Path):
        target = target.expanduser().absolute()
        if target.is_fifo():
            with open(target, "wb") as pipe:
                yield pipe
            return
        _check_free(target, force=force)
    yield target


@contextmanager
def _from_node(access: Access, node: str | None, timeout: float, *, counts_progress: bool) -> Iterator[Saved]:
    if node is not None:
        node = resolve(access, node)[0]
        access.require_answering(node, "be backed up")
    give_up = monotonic() + timeout
    covering = max(1, read_barrier(access, give_up))  # an empty log needs a checkpoint too
    source = _write_checkpoint(access, node, covering, give_up, counts_progress=counts_progress)
    with open_for_backup(PosixDisk(), access.spec, source, covering, secrets.token_hex(8)) as (checkpoint, read_file):
        manifest = manifest_of(
            access.spec, source, checkpoint, zcluster=zcluster.__version__, created_ms=time.time_ns() // 1_000_000
        )
        yield Saved(manifest, checkpoint, read_file)


@contextmanager
def _from_postgres(
    address: str, host: ClusterSpec | None, target: Path | BinaryIO, timeout: float, reading: Reading, warn: Warn
) -> Iterator[Saved]:
    timeout_ns(timeout)
    with needs(ADAPTERS["postgresql"]):
        from zcluster.admin.backups.postgres_checkpoint import checkpoint_of
    scratch = target.parent if isinstance(target, Path) else Path(tempfile.gettempdir())
    with checkpoint_of(address, host, scratch, timeout, reading, warn) as parts:
        yield Saved(*parts)


def _write(saved: Saved, target: Path | BinaryIO, progress: Progress, *, force: bool) -> Manifest:
    manifest, checkpoint, read_file = saved
    if isinstance(target, Path):
        return backup_file.write_backup(
            PosixDisk(), target, manifest, checkpoint, force=force, read_file=read_file, progress=progress
        )
    return backup_file.stream_backup(
        partial(_send, target), manifest, checkpoint, read_file=read_file, progress=progress
    )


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


def _write_checkpoint(
    access: Access, node: str | None, covering: Index, give_up: float, *, counts_progress: bool
) -> str:
    """Have one node write a checkpoint that covers an index.

    Args:
        counts_progress: the time in which a checkpoint grows counts toward `give_up` too.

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
        began = monotonic()
        wait_s = max(0.1, give_up - began)
        working = _while_written(access.spec.data_directory(name) / "checkpoints", wait_s / left, still)
        question = wire.encode([covering])
        timeout_s = wait_s if counts_progress else math.inf
        answers = ask(access.spec, [name], wire.CHECKPOINT, question, timeout_s=timeout_s, still=working)
        if not counts_progress:
            give_up += max(0, monotonic() - began - wait_s / left)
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
