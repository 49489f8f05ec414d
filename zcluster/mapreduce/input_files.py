"""Find input files, and read their bytes as they were when a job began.

An `InputFile` is a snapshot: the file's size and identity at one moment. Bytes that are appended later are not read, so
a growing log is a valid input, and a task that runs again reads the same bytes. Any other change is an error.
Lines and encodings do not live here: see `lines`.
"""

import fnmatch
import os
import re
import stat
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.errors import InvalidInput, TooLarge
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.compression import SUFFIXES, compression_of, decompress

CHUNK_BYTES: Final = 256 << 10
SAMPLE_BYTES: Final = 512
PATH_LENGTH_MAX: Final = 4096
PATTERN_LEVELS_MAX: Final = 100
HIDDEN: Final = (".", "_")
"""Prefixes of the names that a directory does not contribute, such as `_SUCCESS` and `.DS_Store`."""

_WILDCARD: Final = re.compile(r"[*?[]")
_REPEATED_ANY_DEPTH: Final = re.compile(r"(?<![^/])\*\*/(?=\*\*(?:/|$))")
_NEGATED_SET: Final = re.compile(r"\[\^(\]?+[^\]]*\])|\[!?+\]?+[^\]]*\]")
"""A set in brackets. The group matches after a ^, which negates the set in shells and Hadoop, but not in `fnmatch`."""
_BINARY: Final = re.compile(rb"(?!\xff\xfe|\xfe\xff)[^\0-\x08]*[\0-\x08]")
_OTHER_FORMATS: Final = {
    "zstd": rb"\x28\xb5\x2f\xfd",
    "lz4": rb"\x04\x22\x4d\x18",
    "lzo": rb"\x89LZO",
    "compress (.Z)": rb"\x1f\x9d",
    "zip": rb"PK\x03\x04",
    "7z": rb"7z\xbc\xaf",
    "tar": rb"(?s:.{257})ustar(?:\x0000|  \0)",
    "Parquet": rb"PAR1\x15",
    "Avro": rb"Obj\x01",
    "SequenceFile": rb"SEQ\x06",
}
_OTHER_SUFFIXES: Final = (".br", ".deflate", ".lz4", ".lzma", ".snappy")
"""Compressions that cannot be recognized by their first bytes."""


# -- finding ----------------------------------------------------------------------------------------------------------
def local_path(location: str) -> str:
    """Return the path of a path or a `file:` URI.

    Raises:
        InvalidInput: Raised for any other URI, and for a path that is too long.
    """
    if len(location) > PATH_LENGTH_MAX:
        raise TooLarge(f"a path has at most {PATH_LENGTH_MAX:,} characters, unlike {short_repr(location)}")
    if location.startswith(("file:///", "file://localhost/")):
        return "/" + location.split("/", 3)[3]
    if "://" in location:
        raise InvalidInput(f"{location} is not a local path; only this machine's files can be used")
    return location.removeprefix("file:") if location.startswith("file:/") else location


def find_files(pattern: str, *, hidden: tuple[str, ...] = (".",), required: bool = True) -> list[str]:
    """Return the absolute paths of the files that a path, a directory or a glob pattern stands for, in sorted order.

    A file that is also found through a symbolic link, such as `latest.log`, is returned once.

    Args:
        hidden: prefixes of the names that wildcards do not match.

    Raises:
        InvalidInput: If there is none and one is `required`, or if a directory cannot be listed.
    """
    if not pattern or "\0" in pattern:
        raise InvalidInput(f"{pattern!r} is not a path")
    path = Path(pattern if os.path.lexists(pattern) else os.path.expanduser(pattern)).absolute()
    if os.path.lexists(path):
        matches = [str(path)]
    else:  # the part of the pattern that exists is a name, even if it contains brackets
        root = next(parent for parent in path.parents if os.path.lexists(parent))
        parts = Path(_REPEATED_ANY_DEPTH.sub("", str(path.relative_to(root)))).parts
        if len(parts) > PATTERN_LEVELS_MAX:
            raise TooLarge(f"a pattern has at most {PATTERN_LEVELS_MAX} levels, unlike {short_repr(pattern)}")
        matches = sorted(_expand(str(root), parts, hidden, frozenset()))
    if not matches and required:
        problem = "no file matches" if _WILDCARD.search(pattern) else "there is no file or directory"
        raise InvalidInput(f"{problem} {path}")
    files: dict[str, str] = {}
    for match in matches:
        for file in _files_below(match, frozenset()):
            files.setdefault(os.path.realpath(file), file)
    if not files and required:
        raise InvalidInput(f"there are no files in {path}; names that begin with . or _ do not count")
    return list(files.values())


def _expand(path: str, parts: tuple[str, ...], hidden: tuple[str, ...], parents: frozenset[str]) -> Iterator[str]:
    """Yield what the parts of a pattern match below a path.

    `glob` will not do: it skips a directory that it cannot list in silence, and its `**` follows links in circles.
    """
    if not parts:
        if os.path.lexists(path):
            yield path
        return
    if not os.path.isdir(path):
        return
    part, rest = parts[0], parts[1:]
    names = [part]
    if _WILDCARD.search(part):
        skipped = tuple(prefix for prefix in hidden if not part.startswith(prefix))
        pattern = _NEGATED_SET.sub(lambda found: f"[!{found[1]}" if found[1] else found[0], part)
        with _reading(path):
            names = [name for name in fnmatch.filter(os.listdir(path), pattern) if not name.startswith(skipped)]
    if part == "**":
        real_path = os.path.realpath(path)
        if real_path in parents:  # a link to a directory above
            return
        yield from _expand(path, rest or ("*",), hidden, parents)
        rest, parents = parts, parents | {real_path}
    for name in names:
        yield from _expand(os.path.join(path, name), rest, hidden, parents)


def _files_below(path: str, parents: frozenset[str]) -> Iterator[str]:
    if not os.path.isdir(path):
        yield path
        return
    real_path = os.path.realpath(path)
    if real_path in parents:  # a link to a directory above
        return
    with _reading(path):
        names = sorted(os.listdir(path))
    for name in names:
        if not name.startswith(HIDDEN):
            yield from _files_below(os.path.join(path, name), parents | {real_path})


# -- reading ----------------------------------------------------------------------------------------------------------
class InputFile(NamedTuple):
    """A snapshot of a file.

    Attributes:
        checksum: of its first and last SAMPLE_BYTES. It tells an append from a rewrite.
        compression: the module that decompresses it; empty if it is not compressed.
        start: its first four bytes on disk.
    """

    path: str
    size: int
    modified_ns: int
    checksum: int
    compression: str
    start: bytes

    @property
    def suffix(self) -> str:
        """The last suffix of its name other than that of a compression, in lower case."""
        stem, suffix = os.path.splitext(self.path.lower())
        return os.path.splitext(stem)[1] if suffix in SUFFIXES else suffix

    def chunks(self, start: int, end: int) -> Iterator[bytes]:
        """Yield the bytes from `start` to `end`, or all decompressed bytes of a compressed file.

        Raises:
            InvalidInput: If the file has changed, is gone or is damaged.
        """
        with _reading(self.path), _open(self.path) as descriptor:
            self._check_unchanged(descriptor)
            if self.compression:
                yield from self._decompress(descriptor)
            else:
                for offset in range(start, end, CHUNK_BYTES):
                    wanted = min(CHUNK_BYTES, end - offset)
                    chunk = os.pread(descriptor, wanted, offset)
                    if len(chunk) < wanted:
                        raise self._changed()
                    yield chunk
            self._check_unchanged(descriptor)

    def _decompress(self, descriptor: int) -> Iterator[bytes]:
        with open(descriptor, "rb", closefd=False) as file:
            for number, chunk in enumerate(decompress(file, self.path, self.compression, CHUNK_BYTES)):
                if not number:
                    _refuse_other_formats(self.path, chunk)
                    if compression_of(chunk):
                        raise InvalidInput(f"{self.path} is compressed twice; decompress it once")
                yield chunk

    def _check_unchanged(self, descriptor: int) -> None:
        """Raise InvalidInput if the file has changed since the snapshot. An uncompressed file may have grown."""
        status = os.fstat(descriptor)
        if (status.st_size, status.st_mtime_ns) == (self.size, self.modified_ns):
            return
        if self.compression or status.st_size <= self.size or _checksum(descriptor, self.size) != self.checksum:
            raise self._changed()

    def _changed(self) -> InvalidInput:
        return InvalidInput(f"{self.path} was changed or replaced while it was being read; run again")


def snapshot(path: str) -> InputFile:
    """Record the present state of a file.

    Raises:
        InvalidInput: If it cannot be read or has an unsupported format.
    """
    with _reading(path), _open(path) as descriptor:
        head = os.pread(descriptor, SAMPLE_BYTES, 0)
        status = os.fstat(descriptor)
        if head and not status.st_size:
            raise InvalidInput(f"{path} does not report its size; copy it to a regular file first")
        _refuse_other_formats(path, head)
        compression = compression_of(head)
        if not compression and path.endswith(SUFFIXES) and _BINARY.match(head):
            raise InvalidInput(f"{path} is damaged: it begins neither as a compressed file nor as text")
        checksum = _checksum(descriptor, status.st_size)
        return InputFile(path, status.st_size, status.st_mtime_ns, checksum, compression, head[:4])


def _checksum(descriptor: int, size: int) -> int:
    length = min(size, SAMPLE_BYTES)
    return zlib.crc32(os.pread(descriptor, length, 0) + os.pread(descriptor, length, size - length))


def _refuse_other_formats(path: str, head: bytes) -> None:
    name = next((name for name, signature in _OTHER_FORMATS.items() if re.match(signature, head)), None)
    if name or path.endswith(_OTHER_SUFFIXES):
        raise InvalidInput(
            f"{path} has the {name or path.rpartition('.')[2]} format; "
            "unpack or convert it to text, plain or compressed with gzip, bzip2 or xz"
        )


@contextmanager
def _open(path: str) -> Iterator[int]:
    if not stat.S_ISREG(os.stat(path).st_mode):  # opening a pipe would wait for its writer
        raise InvalidInput(f"{path} is not a regular file, so tasks cannot read it; save its content to a file first")
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _reading(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from error
