"""A replica gives out its committed entries, and keeps a bounded amount of them for the archive."""

from __future__ import annotations

import re
from contextlib import closing
from pathlib import Path

import pytest

import zcluster
from zcluster import config
from zcluster.admin.archive.source import Source
from zcluster.base import wire
from zcluster.node.log_export import HELD_SEGMENTS
from zcluster.system.ask import ask

SEGMENT_BYTES = 1 << 20


def write_segments(cluster: zcluster.LocalCluster, count: int) -> None:
    with cluster.connect() as client:
        for number in range(count):
            client.kv.put("key", b"value %d" % number + bytes(SEGMENT_BYTES - 1000))
            cluster.checkpoint()


def read_log(spec: config.ClusterSpec, first: int) -> bytes | None:
    data = b""
    with closing(Source(spec)) as source:
        while not (position := source.position()).term:
            pass
        while first <= position.index:
            entries = source.fetch(first, SEGMENT_BYTES, position.index)
            if entries is None:
                return None
            assert [entry.index for entry in entries] == list(range(first, first + len(entries)))
            data += b"".join(entry.data for entry in entries)
            first += len(entries)
    return data


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_unarchived_entries_outlast_checkpoints_and_restarts_up_to_a_bound(tmp_path: Path, engine) -> None:
    archive = str(tmp_path / "archive")
    with zcluster.LocalCluster(1, 0, engine, archive=archive, segment_bytes=SEGMENT_BYTES) as cluster:
        spec = config.load_spec(cluster.directory)
        cluster.pause("archiver")
        first = cluster.checkpoint()["n1"] + 1
        write_segments(cluster, HELD_SEGMENTS // 2)
        before = read_log(spec, first)
        numbers = set(map(int, re.findall(rb"value (\d+)", before)))  # a slow write is sent, and logged, again
        assert numbers == set(range(HELD_SEGMENTS // 2))

        cluster.restart("n1")
        assert read_log(spec, first).startswith(before)
        assert ask(spec, ["n1"], wire.ENTRIES, b"garbage", timeout_s=30)["n1"][0] == wire.FAILED

        write_segments(cluster, HELD_SEGMENTS)
        assert read_log(spec, first) is None
        cluster.resume("archiver")
