"""The reader's end of a recording of messages."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from zcluster.system.message_notes import Note


class Recording:
    def __init__(self, cluster_directory: Path) -> None:
        self.path = cluster_directory / "run" / "messages.test.pipe"
        self.path.parent.mkdir(exist_ok=True)
        os.mkfifo(self.path)
        self._pipe = os.open(self.path, os.O_RDWR | os.O_NONBLOCK)

    def take(self, *fields: str) -> list[tuple]:
        """Return `what` and these fields of each note since the last call."""
        try:
            lines = os.read(self._pipe, 1 << 20).splitlines()
        except BlockingIOError:
            return []
        notes = [msgspec.json.decode(line, type=Note) for line in lines]
        return [(note.what, *(getattr(note, field) for field in fields)) for note in notes]

    def close(self) -> None:
        os.close(self._pipe)
