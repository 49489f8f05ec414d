"""A client discards its cached values whenever the change table's file is replaced."""

from __future__ import annotations

import msgspec
import pytest

from zcluster.base import wire
from zcluster.config import Settings
from zcluster.sim.world.generation import spec_of
from zcluster.transport.cached_reads import table_file
from zcluster.transport.cached_reads.reader import TableReader
from zcluster.transport.cached_reads.writer import TableWriter

GET = (wire.OP_GET, "key")


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_starting_replica_ends_all_copies(tmp_path, is_deleted):
    (tmp_path / "run").mkdir()
    spec = msgspec.structs.replace(spec_of("cluster", (1,), Settings(nodes=1)), directory=str(tmp_path))
    TableWriter(spec, "n1", print).column().raise_keys(["key"], 40)
    reader = TableReader(tmp_path)
    reader.prepare(GET, spec.cluster_id)(b"old")
    assert reader.find(GET).result == b"old"

    if is_deleted:
        (tmp_path / table_file.relative_path(spec.cluster_id)).unlink()
    restarted = TableWriter(spec, "n1", print)
    restarted.column().raise_keys(["key"], 6)  # its data were put back from an older state
    assert reader.find(GET) is None

    reader.prepare(GET, spec.cluster_id)(b"new")
    assert reader.find(GET).result == b"new"
