"""The tests start no more processes than a machine or container has room for."""

from types import SimpleNamespace

import pytest

from tests import parallel

GB = 1 << 30


@pytest.mark.parametrize(
    ("processors", "free_bytes", "limits", "expected"),
    [
        (2, 16 * GB, [], 4),
        (96, 512 * GB, [], 8),
        (96, 512 * GB, [64 * GB, 2 * GB], 2),
        (8, 4 * GB, [], 5),
        (8, GB // 4, [], 1),
    ],
)
def test_number_of_processes_respects_each_limit(processors, free_bytes, limits, expected, monkeypatch, pytestconfig):
    monkeypatch.setattr(parallel, "usable_processors", lambda: processors)
    monkeypatch.setattr(parallel, "cgroup_limits", lambda process: limits)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(available=free_bytes))
    monkeypatch.setattr(pytestconfig.option, "per_processor", 2)
    assert pytestconfig.hook.pytest_xdist_auto_num_workers(config=pytestconfig) == expected
