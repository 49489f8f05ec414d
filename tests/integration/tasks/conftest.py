"""A router and workers that tests share, and a directory for their sockets."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.tasks.processes import Processes


@pytest.fixture(scope="session")
def short_directory() -> Iterator[str]:
    """For sockets: the path of an ipc socket holds 107 bytes, pytest's directories are longer."""
    path = tempfile.mkdtemp(prefix="zct-")
    for name in "1mqpdsjxkrabewlo":  # one a test that has processes of its own
        (Path(path) / name).mkdir()
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, short_directory: str) -> Iterator[Processes]:
    """Two workers that the tests which break nothing share."""
    with Processes(tmp_path_factory.mktemp("shared") / "c", short_directory) as processes:
        processes.wait_status(lambda s: len(s["workers"]) == 2)
        yield processes
