"""A run of the benchmarks records its source, so that a release can be compared with it."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from benchmarks import __main__ as command

pytestmark = pytest.mark.medium


def test_only_a_change_of_the_package_is_another_source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def commit() -> None:
        for words in (["add", "."], ["-c", "user.name=a", "-c", "user.email=a@b", "commit", "-qm", "Change"]):
            subprocess.run(["git", "-C", tmp_path, *words], check=True)

    monkeypatch.setattr(command, "ROOT", tmp_path)
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    source = tmp_path / "zcluster" / "api.py"
    source.parent.mkdir()
    source.write_text("first")
    commit()
    tree = command.source_tree()

    (tmp_path / "README.md").write_text("figures")
    commit()
    assert not command.differs_from(tree)
    source.write_text("second")
    assert command.differs_from(tree)
    commit()
    assert command.differs_from(tree)
