"""After faults and the loss of the whole cluster, an archive in a directory restores every moment."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tests.depth import SEED, deep
from tests.e2e.archive.disaster import running, survive_disaster, unmounted


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(1)))
def test_every_restored_moment_equals_the_model(tmp_path: Path, seed: int) -> None:
    archive = tmp_path / "archive"
    engine = "raft" if seed % 2 else "paxos"
    with running("shop", engine=engine, archive=archive, stream_segment_bytes=2048, checkpoint_bytes=16_384) as cluster:
        survive_disaster(cluster, partial(unmounted, archive), seed, tmp_path)
