"""The commands that undo a mistake and check an archive, beside a running cluster."""

from __future__ import annotations

import json
import shlex
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.cli.commands import WATCHDOG_S, in_process, z
from tests.unit.admin.archive.generated import Generated
from zcluster.base import wire
from zcluster.cli.shared.app import App
from zcluster.gateway import tokens


def run(*words: str, code: int = 0) -> dict[str, Any]:
    done = in_process("--json", *words)
    assert done.returncode == code, done.stdout
    return dict(json.loads(done.stdout))


def check_keys(client: zcluster.Client, place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kv = client.kv
    for name in "abc":
        kv.put(f"users/{name}", b"old", ttl=3600 if name == "a" else None)
    kv.delete_prefix("users/")
    kv.put("users/b", b"wrong")
    kv.put("users/new", b"new")
    give_up = time.monotonic() + WATCHDOG_S
    while len(changes := run("archive", "--changes", "users/")["changes"]) < 8:
        assert time.monotonic() < give_up
    restore = ["restore", place, "--index", str(changes[3]["index"] - 1), "--keys"]

    refused = in_process(*restore, "users/")
    assert refused.returncode == 2 and "To overwrite: 1 key\n  users/b\n" in refused.stdout
    for words in (["users/", "--nodes", "1"], ["zcluster/jobs/"], [""], ["\udcff"]):
        run("--yes", *restore, *words, code=2)
    run("--yes", *restore, "nothing/", code=9)
    assert kv.list("users/") == {"users/b": b"wrong", "users/new": b"new"}

    with monkeypatch.context() as patch:
        patch.setattr(App, "confirm", lambda app, question: kv.put("users/c", b"meanwhile"))
        first = run("--yes", *restore, "users/", code=6)
    found = [first[field] for field in ("created", "overwritten", "conflicts", "newer")]
    assert found == [["users/a"], ["users/b"], ["users/c"], ["users/new"]]
    assert run("--yes", *restore, "users/")["overwritten"] == ["users/c"]
    assert run(*restore, "users/")["unchanged"] == 3
    assert kv.list("users/") == {"users/a": b"old", "users/b": b"old", "users/c": b"old", "users/new": b"new"}
    assert 3000 < kv.ttl("users/a") <= 3600

    kv.delete_prefix("users/")
    kv.put("users/b", b"later")
    with monkeypatch.context() as patch:
        patch.setattr(App, "confirm", lambda app, question: kv.put("users/c", b"meanwhile"))
        assert run("--yes", *restore, "users/", "--only-missing")["kept"] == ["users/b", "users/c"]
    assert kv.list("users/") == {"users/a": b"old", "users/b": b"later", "users/c": b"meanwhile"}
    run("restore", place, "--only-missing", code=2)
    advice = run("restore", place, "--keys=users/", "--only-missing", "--at=2027-01-05T14:03", code=2)
    assert "--only-missing" in advice["error"]["message"]


def test_undo_and_verification_beside_a_running_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = str(tmp_path / "archive")
    z("up", "-n", "1", "-w", "0", "--archive", place)
    try:
        give_up = time.monotonic() + WATCHDOG_S
        while in_process("archive", "--verify").returncode:
            assert time.monotonic() < give_up
            time.sleep(0.2)
        with zcluster.connect() as client:
            tokens.add(client.kv, "leaked", read=["kv/"])
            run("backup", str(tmp_path / "backup"))
            tokens.remove(client.kv, "leaked")
            check_keys(client, place, monkeypatch)
        copy = z("-c", "copy", "--json", "restore", str(tmp_path / "backup"))
        assert json.loads(copy.stdout)["removed_tokens"] == ["leaked"]
        assert "leaked" not in z("-c", "copy", "tokens", "list").stdout

        run("pause", "archiver")
        assert "paused" in run("-c", "other", "archive", place, "--verify", code=8)["problems"][0]
        shutil.copytree(place, tmp_path / "offsite")
        assert run("archive", str(tmp_path / "offsite"), "--verify")["verified"]
        run("resume", "archiver")
        z("config", "set", "archive", "")
        assert "switched off" in run("archive", place, "--verify", code=8)["problems"][0]
    finally:
        z("--yes", "down", "--all")
    assert run("archive", place, "--verify")["verified"]
    assert "is stopped" in run("--yes", "restore", place, "--keys", "users/", code=3)["error"]["message"]


def test_up_says_once_how_to_restore_a_backup_that_it_finds(tmp_path: Path) -> None:
    archive = Generated(tmp_path / "Ada's archive", 0)
    archive.base()
    archive.commands([wire.OP_PUT, "invoice", b"paid"])
    up = ["up", "-n", "1", "-w", "0", "--archive", str(archive.root)]
    try:
        (command,) = [line for line in z(*up).stderr.splitlines() if "--history" in line]
        assert "holds a backup" not in z(*up).stderr
        z(*shlex.split(command[command.index("-c ") :]), "-n", "1", "-w", "0")
        assert z("-c", "restored", "get", "invoice").stdout.strip() == "paid"
    finally:
        z("--yes", "down", "--all")
