"""A cluster for which the system has too few threads is refused before anything starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster.admin import directory, lifecycle
from zcluster.config import make_settings
from zcluster.errors import LimitReached
from zcluster.host.platform import cgroups
from zcluster.system import thread_room


def test_up_names_the_limit_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    (tmp_path / "pids.max").write_text("30")
    (tmp_path / "pids.current").write_text("10")
    monkeypatch.setattr(cgroups, "cgroup_directories", lambda process, controller: [tmp_path])
    monkeypatch.setattr(thread_room, "count_startable_threads", lambda wanted: 20)
    stopped = directory.create("stopped", make_settings())
    for name in ("new", "stopped"):
        with pytest.raises(LimitReached, match=r"only 20 more: .*pids\.max .* is 30"):
            lifecycle.up(name, {})
    assert not (tmp_path / "home" / "new").exists()
    assert not Path(stopped.socket_directory).exists()
