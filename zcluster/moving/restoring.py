"""`restore` and `check`: open a backup, and hand it to the `Move` for the target's address."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

from zcluster.adapters import ADAPTERS, check_stream_address, holds_streams, needs
from zcluster.admin.restoring.restore import received
from zcluster.base.text.addresses import STORE_PREFIXES
from zcluster.client.requests import timeout_ns
from zcluster.config import Settings
from zcluster.errors import DamagedBackup, Error, InvalidInput
from zcluster.moving.contents import Progress, SavedStream, contents_of
from zcluster.moving.to_etcd import EtcdMove
from zcluster.node.backup import SeedState, from_backup
from zcluster.storage.backup_file import Manifest, open_backup
from zcluster.storage.disk import PosixDisk

Source = str | os.PathLike[str] | BinaryIO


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


class Checked(NamedTuple):
    """The result of `check`.

    Attributes:
        outcome: The result that `restore` would have.
        refusals: The errors that stand in its way. `restore` would raise the first.
    """

    outcome: Restored
    refusals: list[Error]


class Move(Protocol):
    """The move of one backup to one target. Call the methods in this order; a check leaves out `run`."""

    key_count: int
    streams: list[SavedStream]

    def refusals(self) -> Iterator[Error]:
        """Yield the reasons why the target cannot take the backup. This changes nothing."""

    def run(self) -> None:
        """Copy the data that the target lacks, and verify it."""

    def changes(self) -> Iterator[str]:
        """Yield a sentence or two for each way in which the copy differs from the original."""


def _silent(work: str, done: int, total: int) -> None:
    pass


def restore(
    source: Source,
    kv: str,
    *,
    streams: str | None = None,
    timeout: float = 30.0,
    progress: Progress = _silent,
    accept_loss: bool = False,
) -> Restored:
    """Copy a backup into an empty schema of PostgreSQL, or an empty etcd and NATS, and verify the copy.

    After an interruption, call it again. It never replaces data, and a refusal leaves the servers empty. The keys must
    fit into this process's memory. To move from an archive, restore that and take a backup first.

    Deployments, settings and named actors do not move, and neither do leases and their keys. On etcd and NATS:

    * A key's remaining time becomes its ttl, rounded up to whole seconds and to at least 2. Pass the original ttl to
      `renew`.
    * NATS reserves a stream's `max_bytes`, and counts about 150 bytes more for each record. A limit that the present
      records would exceed is raised.
    * On NATS 2.9, each trimmed record takes as long as a copied one.
    * Dead letters can be read afterwards, but not replayed.
    * The user of etcd needs permissions for the program's keys and for those under `zcluster/`. Only the keys that the
      user may read are looked at.

    Args:
        source: The backup's path, or a file that is open for reading.
        kv: The address of PostgreSQL or etcd.
        streams: The address of NATS. With etcd, it is needed if the backup has streams or replicated objects.
        timeout: The seconds that each request may take.
        progress: Gets the name of the present work, the amount done and the amount in all.
        accept_loss: Give up the records that are past their `max_age` by now, which PostgreSQL removes at once.

    Raises:
        Conflict: The target has other data, or has been used since an earlier call. Or records would be lost.
        TooLarge: A value or a record exceeds a limit of the servers.
        LimitReached: The servers have too little room.
        NotSupported: A key has a name that etcd cannot take, or an adapter's packages are not installed.
        DamagedBackup: The file is not an intact backup.
        InvalidInput: An address is malformed or missing, a login is refused, or the user lacks a permission.
        NotRunning: No server answers at an address.
    """
    with _prepare(source, kv, streams, timeout, progress, accept_loss) as (manifest, move):
        for refusal in move.refusals():
            raise refusal
        move.run()
        return _outcome(manifest, move)


def check(
    source: Source,
    kv: str,
    *,
    streams: str | None = None,
    timeout: float = 30.0,
    progress: Progress = _silent,
    accept_loss: bool = False,
) -> Checked:
    """Tell what `restore` would change and refuse, and change nothing. The arguments are those of `restore`.

    Raises:
        DamagedBackup: The file is not an intact backup.
        InvalidInput: An address is malformed or missing, or a login is refused.
        NotSupported: An adapter's packages are not installed.
        NotRunning: No server answers at an address.
    """
    with _prepare(source, kv, streams, timeout, progress, accept_loss) as (manifest, move):
        refusals = list(move.refusals())
        return Checked(_outcome(manifest, move), refusals)


def _outcome(manifest: Manifest, move: Move) -> Restored:
    records = sum(stream.head.end - stream.head.first for stream in move.streams)
    return Restored(manifest, move.key_count, len(move.streams), records, list(move.changes()))


@contextmanager
def _prepare(
    source: Source, kv: str, streams: str | None, timeout: float, progress: Progress, accept_loss: bool
) -> Iterator[tuple[Manifest, Move]]:
    if not isinstance(kv, str) or not kv.startswith(STORE_PREFIXES):
        examples = f"{ADAPTERS['postgresql'].example} or {ADAPTERS['etcd'].example}"
        raise InvalidInput(f"a backup's keys can move only to etcd or PostgreSQL, with an address like {examples}")
    if streams is not None:
        check_stream_address(streams, kv)
    timeout_ns(timeout)
    with ExitStack() as stack:
        manifest, state = _open(source, stack, progress)
        if holds_streams(kv):
            with needs(ADAPTERS["postgresql"]):
                from zcluster.moving.to_postgres import PostgresMove
            yield manifest, PostgresMove(manifest, state, kv, timeout, progress, accept_loss)
        else:
            yield manifest, EtcdMove(stack, manifest, contents_of(state, manifest), (kv, streams), timeout, progress)


def _open(source: Source, stack: ExitStack, progress: Progress) -> tuple[Manifest, SeedState]:
    def reading(done: int, size: int) -> None:
        progress("reading the backup's bytes", done, size)

    file = Path(source) if isinstance(source, str | os.PathLike) else source
    path = stack.enter_context(received(file, Path(tempfile.gettempdir()), lambda _, done, size: reading(done, size)))
    backup = stack.enter_context(open_backup(PosixDisk(), path, reading))
    try:
        return backup.manifest, from_backup(backup, Settings())
    except ValueError as error:
        raise DamagedBackup(f"{path}: {error}; use another backup") from None
