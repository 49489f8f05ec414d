"""The answer of a node to `inspect`, for the tests of its output."""

from __future__ import annotations

from tests.unit.cli.conftest import a_node
from zcluster.admin.status.inspection import CheckpointFile, DataFiles, Follower, Inspection, LogFiles, Members, Vote
from zcluster.admin.status.records import WorkerStatus
from zcluster.admin.status.replies import NodeReply

SLOW = {
    "kind": "slow",
    "direction": "out",
    "peer": "n1",
    "delay_ms": 50,
    "loss": 0,
    "duplicate": 0,
    "seconds_left": None,
}
REPLY = NodeReply.read(
    {
        "role": "leader",
        "term": 2,
        "leader": 3,
        "commit_index": 18204,
        "last_applied": 18204,
        "last_index": 18204,
        "configuration_index": 7,
        "faults": [SLOW],
    }
)
INSPECTED = Inspection(
    node=a_node("n3", role="leader", restarts=1, reply=REPLY),
    engine="raft",
    durability="fsync",
    directory="/data/n3",
    incarnation=4,
    leader_name="n3",
    vote=Vote(2, "n3"),
    members=Members(["n2", "n3"], ["n4"]),
    followers=[Follower("n4", 18200, voter=False)],
    workers=[WorkerStatus(name=f"n3.w{number}", pid=8 + number, node="n3") for number in range(1, 6)],
    data=DataFiles(log=LogFiles(2, 2048, 17001, 18204), checkpoints=[CheckpointFile(18000, 2, 1024, 70, None)]),
)
