"""When memory or processes run out, users' code fails before the store does, and only as far as it must."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.skips import linux_only

SCORE = Path("/proc/self/oom_score_adj")
MODULE = """
import pathlib, zcluster

def score():
    return int(pathlib.Path("/proc/self/oom_score_adj").read_text())

AT_IMPORT = score()

@zcluster.job(overlap=2)
def scores() -> list[int]:
    return [AT_IMPORT, score()]
"""


class Reader:
    def score(self) -> int:
        return int(SCORE.read_text())


@linux_only("the OOM killer")
def test_only_users_code_is_offered_to_the_oom_killer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = Reader().score()
    (tmp_path / "scored.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    with zcluster.LocalCluster(nodes=1) as cluster, cluster.connect() as client:
        z("-c", str(cluster.directory), "deploy", "scored")
        assert client.jobs.enqueue("scored:scores").result(timeout=30) == [max(own, 500), 1000]
        assert int(client.submit(SCORE.read_text).result(30)) == 1000
        assert client.actor(Reader).score().result(30) == 1000
        for name in ("n1", "n1.w1", "router"):
            assert int(Path(f"/proc/{cluster.identity(name).pid}/oom_score_adj").read_text()) == own
    with zcluster.Executor(1) as executor:
        assert int(executor.submit(SCORE.read_text).result(30)) == own
    assert Reader().score() == own
