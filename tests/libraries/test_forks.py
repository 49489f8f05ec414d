"""A module that uses PyTorch at its top level can be deployed."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z_json

WAIT_S = 300
WARMED_UP = """
import os, torch, zcluster

torch.set_num_threads(2)
model = torch.nn.Linear(512, 512).eval()
model(torch.ones(256, 512))
importer = os.getpid()

@zcluster.service()
class Model:
    def predict(self, rows):
        return list(model(torch.ones(rows, 512)).shape), importer == os.getpid()
"""


def test_a_model_that_is_warmed_up_at_import_is_loaded_in_each_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("warmed_up.py").write_text(WARMED_UP)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        z_json("-c", str(cluster.directory), "deploy", "warmed_up", "--timeout", f"{WAIT_S}s")
        assert client.service("Model").predict(256).result(WAIT_S) == ([256, 512], True)
