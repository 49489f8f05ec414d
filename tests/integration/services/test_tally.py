"""A feature that lives in the tests works on a real cluster, with no change to zcluster's own files."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zcluster
from tests.integration.services import tally
from tests.integration.services.tally import ADD, SET_ALARM, TOTAL
from tests.polling import eventually
from zcluster.errors import FormatTooNew, InvalidInput
from zcluster.node import features
from zcluster.system import control

pytestmark = pytest.mark.medium

NODE = str(Path(__file__).with_name("tally_node.py"))
CALLERS, ADDS = 4, 50


def wait_for_total(client: zcluster.Client, name: str, total: int) -> None:
    for attempt in eventually():
        with attempt:
            assert client.kv.call(TOTAL, name) == total, f"{name} never reached {total}"


def add_while_the_leader_is_killed(cluster: zcluster.LocalCluster, client: zcluster.Client) -> list[int]:
    leader = cluster.wait_leader()

    def add(_: int) -> int:
        total = client.kv.call(ADD, "n", 1, timeout=60)
        if total == ADDS:
            leader.kill()
        return total

    with ThreadPoolExecutor(CALLERS) as threads:
        return sorted(threads.map(add, range(CALLERS * ADDS)))


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep(keep=["raft"])
def test_toy_feature_survives_what_the_store_survives(
    engine: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (NODE,)})
    backup, total = tmp_path / "backup", CALLERS * ADDS
    with zcluster.LocalCluster(nodes=3, workers=0, engine=engine) as cluster, cluster.connect() as client:
        client.kv.put("key", b"value")
        with pytest.raises(InvalidInput, match="arguments"):
            client.kv.call(ADD, "n", "one")

        client.kv.call(SET_ALARM, "rung", 500)
        assert add_while_the_leader_is_killed(cluster, client) == list(range(1, total + 1)), "each exactly once"
        wait_for_total(client, "rung", 1)

        cluster.start()
        cluster.wait_healthy(60)
        cluster.checkpoint()
        cluster.stop()
        cluster.start()
        assert client.kv.call(TOTAL, "n", timeout=60) == total

        cluster.wait_healthy(60)
        assert cluster.verify()["equal"]
        cluster.backup(backup)

    with pytest.raises(FormatTooNew, match="service 'tally'"):
        zcluster.LocalCluster(nodes=1, workers=0, restore=backup)

    monkeypatch.setattr(features, "MODULES", [tally.__name__])  # a restore builds its machine in this process
    restored = zcluster.LocalCluster(nodes=3, workers=0, engine=engine, restore=backup)
    with restored as cluster, cluster.connect() as client:
        assert [client.kv.call(ADD, "n", 1), client.kv.call(TOTAL, "rung")] == [total + 1, 1]
        assert client.kv.get("key") == b"value"

        # This log begins behind the backup, so a wiped node can catch up only from a checkpoint.
        cluster.stop("n1")
        cluster.wipe("n1")
        cluster.start("n1")
        cluster.wait_healthy(60)
        for attempt in eventually():
            with attempt:
                assert any(event["event"] == "checkpoint_received" for event in cluster.events())
        verdict = cluster.verify()
        assert verdict["equal"] and len(verdict["digests"]) == 3
        cluster.transfer("n1")
        client.kv.call(SET_ALARM, "rung", 1)  # the duty of n1 must see the service that came in the checkpoint
        wait_for_total(client, "rung", 2)
        assert client.kv.call(TOTAL, "n") == total + 1
