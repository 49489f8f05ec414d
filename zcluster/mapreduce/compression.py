"""Recognize gzip, bzip2 and xz files, and decompress all of a file or fail.

A file may consist of several streams, as `pbzip2` and `cat` make them. `bz2.open` and `lzma.open` take a later stream
that they cannot begin to decode for the end of the file, so those two formats are read here with their decompressors.
"""

import importlib
import re
import zlib
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, Final

from zcluster.errors import InvalidInput

SUFFIXES: Final = (".gz", ".bz2", ".xz")
_SIGNATURES: Final = re.compile(rb"(?P<gzip>\x1f\x8b)|(?P<bz2>BZh[1-9](?:1AY&SY|\x17rE8P\x90))|(?P<lzma>\xfd7zXZ\0)")


def compression_of(head: bytes) -> str:
    """Return the name of the module that reads a file with these first bytes; empty if it is not compressed."""
    signature = _SIGNATURES.match(head)
    return (signature and signature.lastgroup) or ""


def decompress(file: BinaryIO, path: str, compression: str, chunk_bytes: int) -> Iterator[bytes]:
    """Yield the content of a file in chunks of at least `chunk_bytes`, but for the last.

    Raises:
        InvalidInput: The file is truncated or damaged, or this Python lacks the module for its format.
    """
    try:
        module = importlib.import_module(compression)
    except ImportError:
        raise InvalidInput(f"cannot read {path}: this Python has no {compression} module") from None
    try:
        if compression == "gzip":
            with module.open(file) as stream:
                yield from iter(lambda: stream.read(chunk_bytes), b"")
        elif compression == "bz2":
            yield from _read_streams(file, module.BZ2Decompressor, chunk_bytes, may_be_padded=False)
        else:
            yield from _read_streams(
                file, lambda: module.LZMADecompressor(module.FORMAT_XZ), chunk_bytes, may_be_padded=True
            )
    except EOFError:
        raise InvalidInput(f"{path} is truncated: its compressed data end too early") from None
    except (OSError, zlib.error, getattr(module, "LZMAError", OSError)) as error:
        raise InvalidInput(f"{path} is damaged and cannot be decompressed: {error}") from None


def _read_streams(
    file: BinaryIO, new_decompressor: Callable[[], Any], chunk_bytes: int, may_be_padded: bool
) -> Iterator[bytes]:
    """Decompress one stream after another. In xz, groups of four zero bytes may follow a stream (its format, §2.2)."""
    content = bytearray()
    data = file.read(chunk_bytes)
    while data:
        decompressor = new_decompressor()
        while not decompressor.eof:
            if decompressor.needs_input and not (data := data or file.read(chunk_bytes)):
                raise EOFError
            content += decompressor.decompress(data, chunk_bytes)
            data = b""
            if len(content) >= chunk_bytes:
                yield bytes(content)
                content.clear()
        data = decompressor.unused_data or file.read(chunk_bytes)
        padding_bytes = 0
        while may_be_padded and data.startswith(b"\0"):
            rest = data.lstrip(b"\0")
            padding_bytes += len(data) - len(rest)
            data = rest or file.read(chunk_bytes)
        if padding_bytes % 4:
            raise OSError("stray zero bytes follow a stream")
    if content:
        yield bytes(content)
