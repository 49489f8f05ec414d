"""`recover` names the node that keeps the most acknowledged writes, and says truly what may be lost."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zcluster.admin.restoring import recover
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, Configuration, Entry, SnapshotMeta, WriteBatch
from zcluster.config import FORMAT, ClusterSpec, NodeSpec, Settings
from zcluster.consensus.quorum import make_ballot
from zcluster.node.start import new_machine, open_node_store
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.disk import PosixDisk
from zcluster.storage.writer import InlineWriter


def spec_of(home: Path, nodes: int, engine: str = "paxos") -> ClusterSpec:
    return ClusterSpec(
        format=FORMAT,
        name="c",
        cluster_id="c-1",
        settings=Settings(engine=engine, nodes=nodes, segment_bytes=1 << 16),
        nodes=tuple(NodeSpec(f"n{i}", i) for i in range(1, nodes + 1)),
        socket_directory="/nowhere",
        directory=str(home / "c"),
    )


def payload(value: str) -> bytes:
    return wire.encode_payload(0, 1_700_000_000_000 + ord(value), [])


def write(spec: ClusterSpec, node: str, slots: str) -> None:
    """Create a node's data. A slot is a value and its ballot ("a1"), a hole ("-"), or a checkpoint ("#1").

    A value with a checkpoint at its slot is "a1#".
    """
    disk = PosixDisk()
    store = open_node_store(disk, spec, node, create=True, boot_id="b")
    writer = InlineWriter(store.wal, "fsync", lambda: None)
    for index, slot in enumerate(slots.split(), 1):
        if slot[0].isalpha():
            entry = Entry(index, make_ballot(int(slot[1]), 1), KIND_FRAMES, payload(slot[0]))
            writer.submit(WriteBatch(seq=index, entries=(entry,)))
        if "#" in slot:
            meta = SnapshotMeta(index, make_ballot(int(slot[1]), 1), Configuration((1,)))
            checkpoint = CheckpointWriter(disk, store.checkpoints, meta, spec.cluster_id)
            for chunk in new_machine(spec).capture().chunks():
                checkpoint.write(chunk)
            checkpoint.finish()
    writer.close(clean=True)
    store.close()


def survey(spec: ClusterSpec) -> dict[str, recover.Finding]:
    cluster: Any = SimpleNamespace(spec=spec, running=False)
    return recover.survey(cluster)


def damage(spec: ClusterSpec, value: str) -> None:
    for path in (spec.data_directory("n1") / "wal").iterdir():
        path.write_bytes(path.read_bytes().replace(payload(value), payload("z")))


@pytest.mark.parametrize(
    ("worse", "better"),
    [
        pytest.param("a1 x1 y1 z1", "a1 b2 c2", id="values that lost"),
        pytest.param("a2 b2", "a1 b1 c1", id="values that were proposed again"),
        pytest.param("a1 b2 y1 z1", "a1 b2 c2", id="ballots fall"),
        pytest.param("a1 x1 c2 d2", "a1 b2 c2", id="ballots rise over a value that lost"),
        pytest.param("a1 - c2 d2", "a1 b1", id="a hole"),
        pytest.param("a1 x1 y1 z1", "- - #2", id="a checkpoint"),
        pytest.param("a2 b2#", "a1 b1 c1", id="a checkpoint of values that were proposed again"),
    ],
)
def test_paxos_nodes_are_ranked_by_the_values_that_may_be_chosen(tmp_path: Path, worse: str, better: str) -> None:
    spec = spec_of(tmp_path, 5)
    write(spec, "n1", worse)
    write(spec, "n2", better)
    found = survey(spec)
    assert recover.advise(found, spec).endswith("--force-new n2")
    assert "instead" in " ".join(recover.explain(found, "n1", spec.settings))
    assert "instead" not in " ".join(recover.explain(found, "n2", spec.settings))


@pytest.mark.parametrize("was_opened", [False, True])
def test_cut_log_is_said_to_lose_acknowledged_writes(tmp_path: Path, was_opened: bool) -> None:
    spec = spec_of(tmp_path, 1, "raft")
    write(spec, "n1", "a1 b1 c1")
    damage(spec, "b")
    if was_opened:
        store = open_node_store(PosixDisk(), spec, "n1", create=False, boot_id="b")
        store.wal.close()
        store.close()
    text = " ".join(recover.explain(survey(spec), "n1", spec.settings))
    assert "Writes after entry 1 may be LOST, even acknowledged ones" in text
    assert "all its data" not in text and "had reached it are kept" not in text


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_damage_that_the_checkpoint_covers_is_no_loss(tmp_path: Path, engine: str) -> None:
    spec = spec_of(tmp_path, 1, engine)
    write(spec, "n1", "a1 b1 c1 d1# e1")
    damage(spec, "b")
    found = survey(spec)
    assert (found["n1"].state, found["n1"].index, bool(found["n1"].problem)) == ("sound", 5, True)
    assert "LOST" not in " ".join(recover.explain(found, "n1", spec.settings))
    assert recover.advise(found, spec).endswith(" up")
