"""Processor quotas of cgroups, on made-up files."""

from pathlib import Path

import pytest

from zcluster.system import processors
from zcluster.system.processors import cgroup_quotas, usable_processors


def quotas(root: Path, membership: str, mount: str, files: dict[str, str]) -> list[int]:
    mount_root, kind = mount.split()
    mountinfo = f"33 32 0:30 {mount_root} {root}/fs rw shared:1 - {kind} {kind} rw\n1 0 0:1 / / rw - ext4 /dev/a rw\n"
    for name, text in {"cgroup": f"4:memory:/other\n{membership}\n", "mountinfo": mountinfo, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return list(cgroup_quotas(root))


def test_version_2_counts_the_quotas_of_ancestors(tmp_path: Path) -> None:
    files = {"fs/pod/app/cpu.max": "max 100000\n", "fs/pod/cpu.max": "150000 100000\n"}
    assert quotas(tmp_path, "0::/pod/app", "/ cgroup2", files) == [2]


@pytest.mark.parametrize(("quota", "expected"), [("50000", [1]), ("-1", []), ("nonsense", [])])
def test_version_1_in_a_container_that_mounts_its_own_group(tmp_path: Path, quota: str, expected: list[int]) -> None:
    files = {"fs/cpu.cfs_quota_us": quota, "fs/cpu.cfs_period_us": "100000"}
    assert quotas(tmp_path, "2:cpu,cpuacct:/docker/a1", "/docker/a1 cgroup", files) == expected


def test_no_cgroups_mean_no_quota(tmp_path: Path) -> None:
    assert list(cgroup_quotas(tmp_path)) == []


@pytest.mark.parametrize(("quota", "expected"), [(3, 3), (9, 5)])
def test_the_lower_of_affinity_and_quota_counts(monkeypatch: pytest.MonkeyPatch, quota: int, expected: int) -> None:
    monkeypatch.setattr("os.process_cpu_count", lambda: 5)
    monkeypatch.setattr(processors, "cgroup_quotas", lambda _: [quota])
    assert usable_processors() == expected
