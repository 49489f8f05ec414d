"""Writes on a disk whose syncs do not return."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import zcluster
from tests.e2e.judging import STEADY_MS, wait_synced
from tests.polling import Polling, until

GATED_SYNCS = """
import functools, os, pathlib, threading, time

def gated(sync, descriptor):
    gate = pathlib.Path(__file__).with_name("gate")
    is_node = any(thread.name == "zcluster-log-helper" for thread in threading.enumerate())
    while is_node and gate.exists():
        gate.with_name("reached").touch()
        time.sleep(0.02)
    sync(descriptor)

for name in {"fsync", "fdatasync"}.intersection(dir(os)):
    setattr(os, name, functools.partial(gated, getattr(os, name)))
"""


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.deep(keep=["1"])
@pytest.mark.small(only=["1"], guide="cluster.md")
def test_buffered_puts_go_on_then_wait_and_survive_kills(
    nodes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(GATED_SYNCS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with zcluster.LocalCluster(nodes=nodes, workers=0, durability="buffered") as cluster, cluster.connect() as client:
        client.kv.put("before", b"v")
        wait_synced(cluster)  # a slow sync of that put would use up the time for which later ones go on
        (tmp_path / "gate").touch()
        client.kv.put("first", b"v")
        until((tmp_path / "reached").exists)

        answered, polling = [], Polling()
        with pytest.raises(zcluster.Unknown):
            while True:
                client.kv.put(key := f"k{len(answered)}", b"v", timeout=1)
                answered.append(key)
                polling.pause("no put was held back")
        assert answered
        assert all(node.responsive for node in cluster.describe().nodes)

        for node in cluster.nodes.values():
            node.kill()
        (tmp_path / "gate").unlink()
        for node in cluster.nodes.values():
            node.start()
        assert all(client.kv.get(key, timeout=30) == b"v" for key in ["first", *answered])


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.small(only=["3"], guide="cluster.md")
def test_no_put_is_acknowledged_once_every_disk_stalls(
    nodes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A burst keeps the turns quick. It is repeated, because the last put may happen to get a whole turn."""
    (tmp_path / "sitecustomize.py").write_text(GATED_SYNCS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    cluster = zcluster.LocalCluster(nodes=nodes, workers=0, election_timeout_ms=STEADY_MS)
    with cluster, cluster.connect() as client:
        for _ in range(4):
            for number in range(50):
                client.kv.put("burst", b"%d" % number, timeout=30)
            (tmp_path / "gate").touch()
            try:
                with pytest.raises((zcluster.Unknown, zcluster.NoQuorum)):
                    client.kv.put("burst", b"unsynced", timeout=0.3)
                assert client.kv.get("burst", consistency="eventual", timeout=30) != b"unsynced"
            finally:
                (tmp_path / "gate").unlink()
