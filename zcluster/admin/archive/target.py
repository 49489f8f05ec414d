"""The place where an archive keeps its objects: a directory, or a prefix in an S3 bucket."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from zcluster.admin.archive.directory import DirectoryTarget
from zcluster.admin.archive.format import Listed
from zcluster.admin.archive.s3 import S3Target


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

    def objects(self, folder: str, after: str = "") -> dict[str, Listed]:
        """Describe the objects directly in `folder`, by the last parts of their names, which sort after `after`."""

    def delete(self, name: str) -> None:
        """Remove an object, if it exists."""


def as_archive(source: str | os.PathLike[str]) -> str | None:
    """Return the address if the source of a restore is an archive, or None if it is a backup file.

    >>> as_archive(Path("s3://bucket/shop"))
    's3://bucket/shop'
    """
    text = os.fspath(source)
    path = os.path.expanduser(text)
    if os.path.exists(path):
        return os.path.abspath(path) if os.path.isdir(path) else None
    if text.startswith("s3:/"):  # a Path keeps only one of the slashes
        return "s3://" + text.removeprefix("s3:").lstrip("/")
    return None


def open_target(address: str, *, needs_marker: bool = False) -> Target:
    """Return the target at an address, without touching it. `needs_marker`: see `directory`.

    Raises:
        InvalidInput: The address is malformed, or S3's library or credentials are missing.
    """
    if "://" in address:
        return S3Target(address)
    return DirectoryTarget(Path(address).expanduser().absolute(), needs_marker=needs_marker)
