"""Run it with `python -m pytest`: the fixture comes with zcluster."""

import bank

from zcluster.testing import ClusterUnderTest


def test_no_money_is_lost_when_the_leader_dies(zcluster_cluster: ClusterUnderTest) -> None:
    with zcluster_cluster.connect() as client:
        client.kv.put("account/ada", b"100")
        client.kv.put("account/ben", b"0")

        payments = [client.submit(bank.pay, client, n, "account/ada", "account/ben", 10) for n in range(3)]
        while len(client.kv.list("payment/")) < 3:
            pass  # until all three are in progress, one on each node
        zcluster_cluster.kill("leader")
        client.gather(payments)

        assert bank.total(client) == 100
