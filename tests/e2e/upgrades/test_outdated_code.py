"""After an upgrade in place, the status warns of the old processes until its fix has replaced them."""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster.admin import lifecycle
from zcluster.version import OLDEST_BESIDE

OLDER = """
import os, zcluster
if os.path.exists({marker!r}):
    zcluster.__version__ = {version!r}
"""


def test_restart_ends_the_warning_about_older_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    marker = tmp_path / "older"
    marker.touch()
    (tmp_path / "sitecustomize.py").write_text(OLDER.format(marker=str(marker), version=OLDEST_BESIDE))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    try:
        cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 1}, 60)
        marker.unlink()
        status = cluster.status()
        assert (status["state"], status["outdated"]) == (
            "healthy",
            dict.fromkeys(["supervisor", "n1", "router", "n1.w1"], OLDEST_BESIDE),
        )
        assert [(fix["verb"], fix["args"]) for fix in status["fix_details"]] == [("restart", [])]
        assert cluster.restart() == ["n1"]
        cluster.wait_healthy(60)
        assert cluster.status()["outdated"] == {}
    finally:
        lifecycle.down("default", purge=True)
