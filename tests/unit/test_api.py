"""A cluster is selected by name, by path or through the environment."""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster.api import find_directory
from zcluster.errors import InvalidInput


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", "/home/me")
    for name in ("ZCLUSTER_NAME", "ZCLUSTER_DIRECTORY"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.mark.parametrize("given", ["one", "/some/place", "./place", "~/place"])
def test_environment_names_a_cluster(monkeypatch: pytest.MonkeyPatch, given: str) -> None:
    monkeypatch.setenv("ZCLUSTER_NAME", given)
    assert find_directory(None) == find_directory(given)


def test_names_and_paths_find_directories(home: Path) -> None:
    assert find_directory("one") == home / "one"
    assert find_directory("/some/place") == find_directory(Path("/some/place")) == Path("/some/place")
    assert find_directory("~/place") == Path("/home/me/place")
    assert find_directory(None) == home / "default"


def test_a_task_means_its_own_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_DIRECTORY", "/of/the/task")
    monkeypatch.setenv("ZCLUSTER_NAME", "/another")
    assert find_directory(None) == Path("/of/the/task")


def test_bad_name_in_environment_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_NAME", "no good")
    with pytest.raises(InvalidInput):
        find_directory(None)
