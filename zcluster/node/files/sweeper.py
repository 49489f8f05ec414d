"""Delete the files that nothing refers to, and request new checkpoints if only old ones keep a file. Pure.

A node keeps two checkpoints. So if the newest checkpoint refers to a dropped file, the file can be deleted only after
two more checkpoints have been written. A *sweep* is one pass that deletes unused files. Sweeps are repeated only until
no unused file is left, so an idle node does not wake up to sweep.
"""

from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final

from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.errors import StorageError
from zcluster.node.files.local import LocalFiles
from zcluster.storage.files import Swept

SOON: Final[Nanoseconds] = 300 * MS
LATER: Final[Nanoseconds] = 3000 * MS
"""The delay of a sweep while unused files cannot be deleted yet.

It also applies after a start, when an interrupted transfer may be about to continue.
"""


class Sweeper:
    """Deletes unused files in passes called sweeps. `due` is the time of the next sweep."""

    def __init__(self, local: LocalFiles, checkpoints: Path) -> None:
        self.due: Nanoseconds = NEVER
        self._local = local
        self._checkpoints = checkpoints
        self._sweeping = False

    def sweep_within(self, delay: Nanoseconds) -> None:
        self.due = min(self.due, self._local.loop.now() + delay)

    def checkpoint_added(self) -> None:
        """Sweep soon if a sweep is planned or running, because the new checkpoint may have released files."""
        if self.due != NEVER or self._sweeping:
            self.sweep_within(SOON)

    def sweep(self, now: Nanoseconds, received: Iterable[OwnedFile]) -> None:
        """Begin a sweep. `received` are the files of a checkpoint that is not installed yet."""
        local, replica = self._local, self._local.replica
        self.due = now + LATER
        # A replica under repair will need its files again once it has regained its state.
        if self._sweeping or replica.core.status().repair:
            return
        # Without a checkpoint the state may be incomplete too, so request a checkpoint first.
        if not replica.checkpoints.index:
            replica.checkpoints.release(0, now)
            return
        self.due, self._sweeping = NEVER, True
        named = set(local.named())
        in_transit = {*replica.captured_files, *local.loop.files_in_transfer(), *received}
        job = partial(local.directory.sweep, named | in_transit, self._checkpoints)
        local.writer.submit(job, partial(self._swept, spared=not in_transit <= named))

    def _swept(self, swept: Swept | StorageError, *, spared: bool) -> None:
        """Plan another sweep if unused files are left, and request a checkpoint if only old checkpoints keep them.

        `spared` says that files to which the state does not refer were kept for a checkpoint or a transfer.
        """
        self._sweeping = False
        if isinstance(swept, StorageError) or spared or swept.left:
            self.sweep_within(LATER)
        if not isinstance(swept, StorageError) and swept.checkpointed_bytes:
            self._local.replica.checkpoints.release(swept.checkpointed_bytes, self._local.loop.now())
