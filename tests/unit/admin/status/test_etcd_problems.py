"""The warnings about an etcd that fills up."""

from __future__ import annotations

import pytest

from zcluster.admin.status.shared_data import SharedData, explain_shared_data


@pytest.mark.parametrize(
    ("size_bytes", "compacted", "codes", "steps"),
    [
        (None, None, ["etcd_size_unknown"], []),
        (24, False, [], []),
        (25, False, ["etcd_keeps_history"], ["compact_etcd"]),
        (79, True, [], []),
        (80, True, ["etcd_near_full"], ["shrink_etcd"]),
        (101, False, ["etcd_full"], ["compact_etcd", "shrink_etcd"]),
    ],
)
def test_warnings_follow_the_size(
    size_bytes: int | None, compacted: bool | None, codes: list[str], steps: list[str]
) -> None:
    problems, fixes = explain_shared_data(SharedData(size_bytes=size_bytes, quota_bytes=100, compacted=compacted))
    assert [problem.code for problem in problems] == codes
    assert [fix.first for fix in fixes] == steps
