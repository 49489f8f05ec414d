"""Every capacity is listed, warns from 80 %, and names the command that raises it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from zcluster.admin.status.capacities import describe_capacities, explain_capacities
from zcluster.admin.status.replies import NodeReply, RouterReply
from zcluster.base.problems import DATA_PROBLEMS, text
from zcluster.config import ClusterSpec, Settings, highest_value

CAPACITIES = {
    "store_bytes": "quota_bytes",
    "streams_bytes": "streams_bytes_max",
    "streams": "streams_max",
    "leases": "leases_max",
    "ttl_keys": "ttl_keys_max",
    "lease_keys": "lease_keys_max",
    "watches": "watchers_max",
    "stream_readers": "watchers_max",
    "sessions": "sessions_max",
    "queued_tasks": "queue_max",
}
LIMITS = dict.fromkeys(CAPACITIES.values(), 100)


def explain(name, used, *, limits=LIMITS, version=6):
    settings = Settings(**LIMITS)
    spec = ClusterSpec(format=1, name="c", cluster_id="id", settings=settings, nodes=(), socket_directory="")
    node = {"role": "leader", "term": 1, "leader": 1, "commit_index": 1, "last_applied": 1, "quota_bytes": 100}
    node |= {"streams_bytes_max": 100, "cluster_version": version, "limits": limits, name: used}
    if name == "ttl_keys":
        node["leases"] = used  # a node counts both together
    router = RouterReply(queued=node.get("queued_tasks", 0))
    capacities = describe_capacities(spec, {"n1": NodeReply.read(node)}, router)
    assert [capacity.name for capacity in capacities] == list(CAPACITIES)
    problems, fixes = explain_capacities(SimpleNamespace(capacities=capacities))
    return problems, [text(fix) for fix in fixes]


@pytest.mark.parametrize(("name", "setting"), CAPACITIES.items())
def test_a_capacity_warns_from_80_percent_and_degrades_when_it_refuses(name, setting):
    assert explain(name, 79) == ([], [])
    [problem], fixes = explain(name, 80)
    assert problem.code not in DATA_PROBLEMS and "80" in text(problem)
    assert fixes[-1].endswith(f"zcluster config set {setting} 200")
    [problem], _ = explain(name, 100)
    assert (problem.code in DATA_PROBLEMS) == (name not in ("sessions", "queued_tasks"))


def test_keys_with_a_ttl_have_no_limit_by_default():
    assert explain("ttl_keys", 10**7, limits=LIMITS | {"ttl_keys_max": 0}) == ([], [])


def test_older_nodes_that_bound_keys_with_a_ttl_are_told_to_restart():
    [problem], [fix] = explain("ttl_keys", 100, limits={}, version=5)
    assert problem.facts["setting"] == "leases_max" and fix.endswith("zcluster restart")


def test_no_fix_asks_for_more_than_a_setting_allows():
    most = highest_value("leases_max")
    assert explain("leases", most, limits=LIMITS | {"leases_max": most - 1})[1][0].endswith(f"leases_max {most}")
    assert explain("leases", most, limits=LIMITS | {"leases_max": most})[1] == []
