"""The place where an archive keeps its objects: a directory, or a prefix in an S3 bucket."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from zcluster.archive.directory import DirectoryTarget
from zcluster.archive.s3 import S3Target


class Target(Protocol):
    """Objects with names such as `a/b/c`. An object appears whole and durably, or not at all.

    Any thread may call any method. Each raises StorageError if the target fails or is absent.

    Attributes:
        address: the directory or the s3:// address, for messages.
    """

    address: str

    def create(self, name: str, content: bytes | Path) -> bool:
        """Store an object, from memory or from a file. Return False, and change nothing, if the name is taken."""

    def replace(self, name: str, content: bytes) -> None:
        """Store an object, whether or not the name is taken."""

    def read(self, name: str) -> Iterator[bytes]:
        """Yield an object's content in pieces. Raise FileNotFoundError if there is no such object."""

    def children(self, folder: str = "") -> list[str]:
        """Return the last parts of the names of the objects and folders directly in `folder`, sorted."""

    def delete(self, name: str) -> None:
        """Remove an object, if it exists."""


def open_target(address: str) -> Target:
    """Return the target at an address, without touching it.

    Raises:
        InvalidInput: The address is malformed, or S3's library or credentials are missing.
    """
    if "://" in address:
        return S3Target(address)
    return DirectoryTarget(Path(address).expanduser().absolute())
