"""A client's consumer groups learn of the appends that the cluster has refused."""

import pytest

import zcluster
from tests.unit.client.fake_cluster import FakeCluster
from zcluster.errors import NoQuorum


def test_refused_append_is_counted_where_the_clients_consumer_groups_look() -> None:
    with FakeCluster() as cluster:
        spec = cluster.spec
    with zcluster.Client(spec) as client:
        backend_of_a_group = client.stream("input").backend
        with pytest.raises(NoQuorum):
            client.stream("output").append(b"record", timeout=0.01)
        assert backend_of_a_group.refusals == 1
