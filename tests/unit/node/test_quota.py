"""A leader computes the quota, and writes it to the log when needed."""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster.machines.kv.quota import Quota
from zcluster.node import memory
from zcluster.node.kv.quota import CHECK_BYTES, CHECK_EVERY, QuotaCheck

GIB = 1 << 30


def test_quota_is_proposed_when_it_differs() -> None:
    memory_bytes = 900
    check = QuotaCheck(lambda replicas: memory_bytes // replicas)
    assert check.change(Quota(), 3, term=1, now=0) == 300
    assert check.change(Quota(), 3, term=1, now=1) is None, "it is under way"
    assert check.change(Quota(), 3, term=2, now=2) == 300, "it may have been lost"
    assert check.change(Quota(0, 300), 3, term=2, now=2 + CHECK_EVERY) is None
    memory_bytes = 600
    assert check.change(Quota(CHECK_BYTES, 300), 3, term=2, now=3 + CHECK_EVERY) == 200


@pytest.mark.parametrize(
    ("group", "mount", "files", "limits"),
    [
        ("0::/a/b", "/ {} rw - cgroup2 cgroup2 rw", {"a/b/memory.max": "max", "a/memory.max": "500"}, [500]),
        ("0::/", "/ {} rw shared:4 - cgroup2 none rw", {"memory.max": "700", "memory.high": "600"}, [700, 600]),
        ("4:memory:/docker/x", "/docker/x {} rw - cgroup cgroup rw,memory", {"memory.limit_in_bytes": "800"}, [800]),
        ("4:cpu:/a", "/ {} rw - cgroup cgroup rw,cpu", {"a/memory.limit_in_bytes": "800"}, []),
        ("nonsense", "/ {} rw - cgroup2 cgroup2 rw", {"memory.max": "1"}, []),
    ],
)
def test_limits_of_cgroups(tmp_path: Path, group: str, mount: str, files: dict[str, str], limits: list[int]) -> None:
    (tmp_path / "cgroup").write_text(f"{group}\n")
    (tmp_path / "mountinfo").write_text(f"30 25 0:26 {mount.format(tmp_path / 'sys')}\n")
    for name, text in files.items():
        path = tmp_path / "sys" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")
    assert memory.cgroup_limits(tmp_path) == limits


def test_replicas_share_the_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "cgroup_limits", lambda process: [GIB])
    assert [memory.default_quota(replicas) >> 20 for replicas in (1, 3, 9)] == [144, 30, 8]
