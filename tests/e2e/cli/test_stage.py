"""Each control of a staged scenario is a command."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json


@pytest.mark.medium
def test_the_election_restriction_is_staged_with_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with zcluster.LocalCluster(workers=0, engine="raft", heartbeat_ms=20, data_dir=tmp_path / "kept") as cluster:
        monkeypatch.setenv("ZCLUSTER_NAME", str(cluster.directory))
        for command in ("stage campaign n1", "stage propose n1 x 1", "wait --for settled"):
            assert " stage hold-elections" in z(*command.split(), code=6).stderr
        assert z_json("stage", "hold-elections")["held"]
        z("transfer", "n1")
        assert z_json("stage", "drop", "leader", "n3", "--kinds", "AppendRequest")["senders"] == ["n1"]
        index = z_json("stage", "propose", "n1", "<x>", "-1")["index"]
        z("kill", "n1")
        z("wait", "--for", "settled")

        lost = z_json("stage", "campaign", "n3")
        assert (lost["won"], lost["votes"]) == (False, ["n3"])
        assert re.fullmatch(r"n2 has won term \d+; votes: n2 n3\n", z("stage", "campaign", "n2").stdout)

        shown = z("stage", "entries", "--from-index", str(index), "--svg", str(tmp_path / "logs.svg")).stdout
        assert re.sub(r"\[\d+", "[t", shown).splitlines()[1:4] == [
            "n1 down   [t <x>]",
            "n2 leader [t <x>] [t no-op]┃",
            "n3        [t <x>] [t no-op]┃",
        ]
        assert (tmp_path / "logs.svg").read_text().count(">&lt;x&gt;</text>") == 3
        assert z_json("stage", "entries", "n3")["entries"] == {"n3": cluster.entries("n3")}

        z("checkpoint", "--trim")
        trimmed = z_json("stage", "entries", "leader")
        assert (trimmed["entries"], trimmed["nodes"][0]["checkpoint_index"]) == ({"n2": []}, index + 1)
        assert z_json("stage", "allow", "all", "all")["receivers"] == ["n1", "n2", "n3"]

        for code, command in [
            (6, "propose n3 x 1"),
            (6, "campaign n1"),
            (2, "propose n2 \udcff 1"),
            (2, "campaign all"),
            (2, "entries router"),
            (2, "drop n1 n2 --kinds Nothing"),
            (2, "drop n2 n3 --kinds AppendRequest --from-index 99"),
            (2, "allow n1 n9"),
        ]:
            assert z("stage", *command.split(), code=code).stderr.startswith("error: ")

        cluster.down()
        assert [node["state"] for node in z_json("stage", "entries")["nodes"]] == ["down"] * 3
        z("stage", "hold-elections", code=3)
