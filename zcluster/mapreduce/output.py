"""The output directory of a run, which appears whole or not at all.

Tasks write their part files to a hidden directory on the same file system. The files of the accepted attempts are
collected in one directory there, which is then renamed.
"""

import errno
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zcluster import config
from zcluster.errors import Conflict
from zcluster.mapreduce import files
from zcluster.mapreduce.scratch import Scratch

SUCCESS: Final = "_SUCCESS"


class Output:
    """An output directory that does not exist yet.

    Raises:
        Conflict: The directory exists.
        StorageError: The staging directory cannot be created.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        if os.path.lexists(path):
            raise self._exists()
        self.staging = Scratch(next(parent for parent in path.parents if os.path.lexists(parent)))

    def commit(self, parts: Sequence[Path], suffix: str) -> None:
        """Publish these synced files as part-00000 and so on, followed by `suffix`.

        Raises:
            Conflict: The output directory has appeared in the meantime, and is not empty.
            StorageError: The files cannot be moved or synced.
        """
        whole = self.staging.path / "whole"
        with files.reporting("create", self.path):
            whole.mkdir()
            for number, part in enumerate(parts):
                part.rename(whole / f"part-{number:05d}{suffix}")
            (whole / SUCCESS).touch()
            config.sync_directory(whole)
            self.path.parent.mkdir(parents=True, exist_ok=True)
            try:
                whole.rename(self.path)  # replaces nothing but an empty directory
            except OSError as error:
                if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
                    raise self._exists() from None
                raise
            config.sync_parents(self.path)

    def _exists(self) -> Conflict:
        return Conflict(f"the output directory {self.path} already exists; remove it or choose another")
