"""The commands `backup`, `restore`, `transfer` and `verify` work on a real cluster."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.e2e.judging import STEADY_MS


@pytest.fixture
def cluster(private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZCLUSTER_ELECTION_TIMEOUT_MS", f"{STEADY_MS}")
    yield z_json("up", "-w", "0")
    z("down", "--all", "--purge")
    assert os.listdir(private_home) == []


def test_backup_and_restore(cluster: dict[str, Any], tmp_path: Path) -> None:
    z("put", "k", "v")
    saved = z_json("backup", "monday.zb")
    assert (saved["keys"], saved["revision"], saved["backup_format"]) == (1, 1, 1)
    assert sorted(os.listdir(tmp_path)) == ["home", "monday.zb"], "no temporary file is left"
    assert "already exists" in z("backup", "monday.zb", code=6).stderr
    z("put", "k2", "v2")
    assert z_json("backup", "monday.zb", "--yes", "--node", "leader")["keys"] == 2
    assert "2 keys" in z("backup", "--verify", "monday.zb").stdout
    z("backup", "tuesday.zb", "--node", "n7", code=2)
    assert "already a cluster" in z("restore", "monday.zb", code=6).stderr
    restored = z_json("-c", "copy", "restore", "monday.zb", "-n", "1")
    assert (restored["ready"], len(restored["nodes"]), restored["restored"]["keys"]) == (True, 1, 2)
    assert z("-c", "copy", "get", "k2").stdout == "v2"
    whole = (tmp_path / "monday.zb").read_bytes()
    (tmp_path / "cut.zb").write_bytes(whole[:-1])
    assert "truncated" in z("-c", "third", "restore", "cut.zb", code=8).stderr
    z("backup", "--verify", "cut.zb", code=8)
    (tmp_path / "newer.zb").write_bytes(whole[:8] + b"\x09" + whole[9:])
    assert "newer" in z("-c", "third", "restore", "newer.zb", code=6).stderr
    z("-c", "third", "restore", "nowhere.zb", code=2)
    assert z("ls").stdout.count("running") == 2


def test_backup_through_pipes(cluster: dict[str, Any], tmp_path: Path) -> None:
    value = bytes(range(256)) * 4000
    subprocess.run([*COMMAND, "put", "k"], input=value, check=True, timeout=180)

    def piped(*arguments: str, code: int = 0, **options: Any) -> subprocess.CompletedProcess[bytes]:
        done = subprocess.run([*COMMAND, *arguments], capture_output=True, check=False, timeout=180, **options)
        assert done.returncode == code, done.stderr
        return done

    saved = piped("backup", "-", "--json")
    assert json.loads(saved.stderr)["keys"] == 1
    assert piped("backup", "--verify", "-", input=saved.stdout).stdout.startswith(b"the backup is intact: 1 key ")
    piped("-c", "copy", "restore", "-", "-n", "1", input=saved.stdout)
    assert piped("-c", "copy", "get", "k").stdout == value
    piped("-c", "third", "restore", "-", input=saved.stdout[:-1], code=8)
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with subprocess.Popen([*COMMAND, "backup", str(pipe)], stdout=subprocess.DEVNULL) as writer:
        assert piped("backup", "--verify", str(pipe)).returncode == 0
    assert writer.returncode == 0
    assert sorted(os.listdir(tmp_path)) == ["home", "pipe"]
    assert (
        b"is unusable"
        in subprocess.run(
            f"{' '.join(COMMAND)} backup - | head -c 9 >&2",
            shell=True,
            stderr=subprocess.PIPE,
            check=False,
            timeout=180,
        ).stderr
    )


def test_transfer_and_verify(cluster: dict[str, Any]) -> None:
    z("put", "k", "v")
    follower = next(node["name"] for node in cluster["nodes"] if node["name"] != cluster["leader"])
    assert z_json("transfer", follower)["leader"] == follower
    assert z_json("status")["leader"] == follower
    z("transfer", "n8", code=2)
    found = z_json("verify")
    assert (found["equal"], found["missing"], len(set(found["digests"].values()))) == (True, [], 1)
    assert "Verified: equal states of n1 n2 n3" in z("status").stdout
    z("stop", "n1")
    z("transfer", "n1", code=6)
    assert "n1 could not be compared" in z("verify", code=4).stderr
    assert "stop it first" in z("recover", "--force-new", "n1", "--yes", code=6).stderr
