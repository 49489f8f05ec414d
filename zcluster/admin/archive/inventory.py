"""What a cluster's directory knows of each object in its history, so that a listing is enough to find most damage.

The file has one line of JSON for each object, and a later line replaces an earlier one. It is not synced: an object
without a line is only read back sooner.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base.types import Index
from zcluster.system.run_files import append_to_log, write_file

UNREAD: Final = -1


class Known(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One log or base.

    Attributes:
        last_index, digest: of a log, once it was written or read here.
        stamp: see `Listed`; empty until the first listing.
        read_at: the ledger's `running_ms` when it was last read back.
        is_damaged: it failed its check then.
    """

    name: str
    size_bytes: int
    last_index: Index = 0
    digest: str = ""
    stamp: str = ""
    read_at: int = UNREAD
    is_damaged: bool = False


_encode_lines = msgspec.json.Encoder().encode_lines
_decode = msgspec.json.Decoder(Known).decode


class Inventory:
    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self) -> dict[str, Known]:
        objects = {}
        with suppress(OSError), open(self._path, "rb") as lines:
            for line in lines:
                with suppress(ValueError):  # torn by a kill, a full disk or a power cut
                    known = _decode(line)
                    objects[known.name] = known
        return objects

    def add(self, objects: Iterable[Known]) -> None:
        append_to_log(self._path, _encode_lines(objects))

    def replace(self, objects: Iterable[Known]) -> None:
        with suppress(OSError):
            write_file(self._path, _encode_lines(objects))
