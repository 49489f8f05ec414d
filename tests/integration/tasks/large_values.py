"""A value that is passed in a shared file, and the directory of those files."""

from __future__ import annotations

import glob
import pickle
from pathlib import Path
from typing import Any

from tests.integration.tasks.processes import Processes
from zcluster.config import shared_directories


class Block:
    """Pickles as an array does."""

    def __init__(self, data: Any) -> None:
        self.data = data

    def __reduce_ex__(self, _: Any) -> tuple[type[Block], tuple[pickle.PickleBuffer]]:
        return Block, (pickle.PickleBuffer(self.data),)


def change(block: Block) -> tuple[bytes, Block]:
    """Overwrite the block's first bytes. Return their old value and the block."""
    before = bytes(block.data[:3])
    block.data[:3] = b"abc"
    return before, block


def shared_directory(processes: Processes) -> Path:
    places = [Path(place) for place in shared_directories(processes.spec.directory, processes.spec.socket_directory)]
    return next(filter(Path.exists, places), places[0])


def matching(directory: Path, pattern: str) -> list[Path]:
    """Do `directory.glob(pattern)`, which on Python 3.11 fails if the router removes a subdirectory meanwhile."""
    return [directory / name for name in glob.glob(pattern, root_dir=directory, include_hidden=True)]
