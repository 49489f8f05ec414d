"""Files that a replicated service owns: state that is too large for memory, and never changes. Pure.

    file = self.files.create("orders-0", [block, block, index])     # while applying an entry; keep `file` in the state
    self.files.drop(file)                                           # likewise
    service.files.keep(file)                                        # in `restored`, for each file that the state names

A service only says which files exist. The node writes them in the background, checks what it reads, repairs them from
peers and deletes them (`node.files`); checkpoints, transfers and backups include them.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from zcluster.base.checksum import crc32

LABEL: Final = r"[a-z0-9][a-z0-9_-]{0,99}"


class OwnedFile(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The identity of a file, which is the same on every replica.

    Size and checksum are part of it: after a power cut with weak durability, a label may come to mean other bytes.

    Attributes:
        label: Up to 100 of a-z, 0-9, "_" and "-". It begins the file's name, so it must not hold text from users.
        size_bytes, checksum: The length and the CRC-32 of the content.
    """

    label: Annotated[str, msgspec.Meta(pattern=rf"\A{LABEL}\Z")]
    size_bytes: Annotated[int, msgspec.Meta(ge=1, lt=1 << 40)]
    checksum: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


ReadAt = Callable[[int, int], bytes]
"""Takes an offset and a size within a file's content, and returns exactly those bytes, checked against checksums."""
ReadFile = Callable[[OwnedFile], ReadAt]
"""Returns the function that reads a file."""


class NewFile(NamedTuple):
    """A file that is still to be written. Its content is `parts`, one after the other."""

    file: OwnedFile
    parts: Sequence[bytes]


class FileSet:
    """The files that the state of one service names.

    Attributes:
        changed: Whether a file was created or dropped since the last `take_changes`.
    """

    def __init__(self) -> None:
        self.changed = False
        self._files: dict[OwnedFile, None] = {}
        self._created: list[NewFile] = []
        self._dropped: list[OwnedFile] = []

    def __iter__(self) -> Iterator[OwnedFile]:
        return iter(self._files)

    def __contains__(self, file: OwnedFile) -> bool:
        return file in self._files

    def __len__(self) -> int:
        return len(self._files)

    def create(self, label: str, parts: Sequence[bytes]) -> OwnedFile:
        """Add a file whose content is `parts`, which are not copied. It can be read at once."""
        checksum = 0
        for part in parts:
            checksum = crc32(part, checksum)
        file = OwnedFile(label, sum(map(len, parts)), checksum)
        assert re.fullmatch(LABEL, label) and file.size_bytes and file not in self._files, file
        self._files[file] = None
        self._created.append(NewFile(file, tuple(parts)))
        self.changed = True
        return file

    def keep(self, file: OwnedFile) -> None:
        """Add a file that a checkpoint names."""
        self._files[file] = None

    def drop(self, file: OwnedFile) -> None:
        """Give up a file. It is deleted once no checkpoint, transfer or backup needs it."""
        del self._files[file]
        self._dropped.append(file)
        self.changed = True

    def take_changes(self) -> FileChanges:
        """Return the files that were created and dropped since the last call."""
        changes = FileChanges(self._created, self._dropped)
        self._created, self._dropped, self.changed = [], [], False
        return changes


class FileChanges(NamedTuple):
    """The files that were created and dropped since the last `take_changes`. A file may be in both lists."""

    created: list[NewFile]
    dropped: list[OwnedFile]
