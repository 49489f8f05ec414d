"""The steps of a restore into etcd and NATS.

    check the file, the target and its limits -> mark etcd -> create the streams -> copy and verify the records
    -> copy and verify the keys -> set the retention -> mark the restore as finished

Keys and retention come last, so that little expires before the data can be used.
"""

from __future__ import annotations

import os
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, NamedTuple

from msgspec.structs import replace

from zcluster.adapters import ADAPTERS, check_stream_address, needs
from zcluster.admin.restore import received
from zcluster.client.requests import timeout_ns
from zcluster.errors import Conflict, DamagedBackup, Error, InvalidInput, LimitReached
from zcluster.moving import differences
from zcluster.moving.contents import Contents, Progress, read_contents
from zcluster.moving.mark import Mark
from zcluster.storage.backup_file import Manifest, open_backup
from zcluster.storage.disk import PosixDisk
from zcluster.text.formatting import plural

if TYPE_CHECKING:
    from zcluster.moving.keys import KeyCopy
    from zcluster.moving.streams import StreamCopy


class Restored(NamedTuple):
    """The result of `restore`.

    Attributes:
        manifest: The description of the backup.
        keys, streams, records: How many the target has got, including zcluster's own.
        changes: A sentence or two for each way in which the data differs from the original.
    """

    manifest: Manifest
    keys: int
    streams: int
    records: int
    changes: list[str]


def restore(
    source: str | os.PathLike[str] | BinaryIO,
    kv: str,
    *,
    streams: str | None = None,
    timeout: float = 30.0,
    progress: Progress = lambda work, done, total: None,
) -> Restored:
    """Copy a backup into an empty etcd and NATS, and verify the copy. After an interruption, call it again.

    Args:
        source: The backup's path, or a file that is open for reading.
        kv: The address of etcd.
        streams: The address of NATS. It is needed if the backup has streams or replicated objects.
        timeout: The seconds that each request may take.
        progress: Gets the name of the present work, the amount done and the amount in all.

    Raises:
        Conflict: The target has other data, or has been used since an earlier call.
        TooLarge: A value or a record exceeds a limit of the servers.
        LimitReached: The servers have too little room.
        NotSupported: A key has a name that etcd cannot take, or an adapter's packages are not installed.
        DamagedBackup: The file is not an intact backup.
        InvalidInput: An address is malformed or missing, or a login is refused.
        NotRunning: No server answers at an address.
    """
    if not isinstance(kv, str) or not kv.startswith("etcd://"):
        raise InvalidInput(f"a backup's keys can move only to etcd, with an address like {ADAPTERS['etcd'].example}")
    if streams is not None:
        check_stream_address(streams)
    timeout_ns(timeout)
    with ExitStack() as stack:
        manifest, contents = _open(source, stack, progress)
        if contents.streams and streams is None:
            raise InvalidInput(
                f"the backup has {plural(len(contents.streams), 'stream')}, such as {contents.streams[0].head.name!r}, "
                f"which etcd cannot hold; add --streams {ADAPTERS['nats'].example} (in Python, streams=)"
            )
        with needs(ADAPTERS["etcd"]):
            from zcluster.moving.keys import KeyCopy
        key_copy = stack.enter_context(closing(KeyCopy(kv, contents.pairs, timeout, progress)))
        stream_copy = None
        if streams is not None:
            with needs(ADAPTERS["nats"]):
                from zcluster.moving.streams import StreamCopy
            stream_copy = stack.enter_context(closing(StreamCopy(streams, contents.streams, timeout, progress)))
        _move(manifest.blake2b, key_copy, stream_copy)
        changes = list(differences.of_keys(contents, manifest.revision, key_copy.revision()))
        if key_copy.is_quota_unknown:
            changes.append("etcd did not tell its quota. Check that it has room left: etcdctl endpoint status")
        if stream_copy is not None:
            changes += differences.of_streams(contents, stream_copy.retentions)
    records = sum(stream.head.end - stream.head.first for stream in contents.streams)
    return Restored(manifest, len(contents.pairs), len(contents.streams), records, changes)


def _open(source: str | os.PathLike[str] | BinaryIO, stack: ExitStack, progress: Progress) -> tuple[Manifest, Contents]:
    def reading(done: int, size: int) -> None:
        progress("reading the backup's bytes", done, size)

    file = Path(source) if isinstance(source, str | os.PathLike) else source
    path = stack.enter_context(received(file, Path(tempfile.gettempdir()), lambda _, done, size: reading(done, size)))
    backup = stack.enter_context(open_backup(PosixDisk(), path, reading))
    try:
        return backup.manifest, read_contents(backup)
    except ValueError as error:
        raise DamagedBackup(f"{path}: {error}; use another backup") from None


def _move(backup: str, keys: KeyCopy, streams: StreamCopy | None) -> None:
    earlier = keys.earlier_mark(backup)
    mark = earlier or Mark(backup, int(time.time()))
    keys.verify(mark)
    keys.check_limits(mark)
    if streams is not None:
        if earlier is None:
            streams.require_empty()
        else:
            streams.verify(whole=mark.is_finished or mark.keys > 0)
        streams.check_limits()
    if mark.is_finished:
        return
    if earlier is None:
        _begin(mark, keys, streams)
    try:
        _finish(mark, keys, streams)
    except Conflict:
        raise
    except Error as error:
        error.args = (f"{error}. The restore has not finished; run it again to go on",)
        raise


def _begin(mark: Mark, keys: KeyCopy, streams: StreamCopy | None) -> None:
    """Mark an empty target, and reserve room for the streams. If NATS refuses, leave the target empty."""
    keys.advance(None, mark)
    if streams is not None:
        try:
            streams.create()
        except (LimitReached, InvalidInput):
            streams.undo_create()
            keys.advance(mark, None)
            raise


def _finish(mark: Mark, keys: KeyCopy, streams: StreamCopy | None) -> None:
    if streams is not None and not mark.keys:
        streams.create()
        streams.copy()
        streams.verify(whole=True)
    mark = keys.copy(mark)
    keys.verify(mark)
    if streams is not None:
        streams.set_retentions()
    keys.advance(mark, replace(mark, is_finished=True))
