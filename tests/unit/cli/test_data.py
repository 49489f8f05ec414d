"""The commands for keys and backups pass bytes through unchanged, and have an exit code for each outcome."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.cli.conftest import FakeCluster, Run, a_status
from zcluster.cli.data.get import parse_consistency
from zcluster.errors import InvalidInput, Timeout
from zcluster.storage.backup_file import Manifest


def test_put_get_roundtrip(run: Run, cluster: FakeCluster) -> None:
    assert run("put", "k", "värde").exit_code == 0
    assert run("get", "k").stdout_bytes == "värde".encode()
    raw = b"\x00\xff\r\n binary"
    assert run("put", "k", "-", input=raw).exit_code == 0
    assert run("get", "k").stdout_bytes == raw


@pytest.mark.parametrize("raw", [b"\x00\xff\r\n binary", bytes(range(256)) * 8192])
def test_put_reads_stdin(run: Run, cluster: FakeCluster, raw: bytes) -> None:
    assert run("put", "k", input=raw).exit_code == 0
    assert run("get", "k").stdout_bytes == raw


@pytest.mark.parametrize(("value", "code", "stored"), [((), 2, b"old"), (("-",), 0, b""), (("",), 0, b"")])
def test_put_empties_a_key_only_if_asked(
    run: Run, cluster: FakeCluster, value: tuple[str, ...], code: int, stored: bytes
) -> None:
    cluster.client.kv.data = {"k": b"old"}
    assert (run("put", "k", *value, input=b"").exit_code, cluster.client.kv.data) == (code, {"k": stored})


def test_put_needs_value_on_terminal(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.client.kv.data = {"k": b"old"}
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: True, raising=False)
    done = run("put", "k")
    assert done.exit_code == 2
    assert "zcluster put KEY < FILE" in done.stderr
    assert cluster.client.kv.data == {"k": b"old"}


def test_endless_stdin_is_refused(run: Run, cluster: FakeCluster) -> None:
    assert run("put", "k", input=bytes((16 << 20) + 1)).exit_code == 2
    assert cluster.client.kv.data == {}


def test_value_with_leading_dash(run: Run, cluster: FakeCluster) -> None:
    assert run("put", "k", "-5", "--json").exit_code == 0
    assert cluster.client.kv.data == {"k": b"-5"}


def test_put_output(run: Run, cluster: FakeCluster) -> None:
    assert run("put", "k", "v", "--timeout", "2s").stderr == "stored, revision 1\n"
    assert json.loads(run("put", "k", "v", "--json").stdout) == {"version": 1, "key": "k", "revision": 2}
    assert cluster.client.kv.calls[0] == ("put", "k", b"v", 2.0)


def test_missing_key_is_9(run: Run, cluster: FakeCluster) -> None:
    done = run("get", "k")
    assert (done.exit_code, done.stdout, done.stderr) == (9, "", "error: no key 'k'\n")
    done = run("get", "k", "--json")
    assert (done.exit_code, json.loads(done.stdout)["found"]) == (9, False)
    assert run("del", "k").exit_code == 9


def test_keys_are_lines(run: Run, cluster: FakeCluster) -> None:
    cluster.client.kv.data = {"b": b"2", "a\nb": b"\xff", "a": b"1"}
    assert run("keys").stdout == 'a\n"a\\nb"\nb\n'
    assert run("keys", "a", "--values").stdout == 'a\t1\n"a\\nb"\t\ufffd\n'
    assert run("keys", "a", "--count").stdout == "2\n"
    found = json.loads(run("keys", "--values", "--json").stdout)
    assert found["count"] == 3 and found["keys"][1] == {"key": "a\nb", "value": None, "value_base64": "/w=="}
    assert json.loads(run("keys", "x", "--json").stdout)["keys"] == []


@pytest.mark.medium
def test_del_prefix(run: Run, cluster: FakeCluster) -> None:
    cluster.client.kv.data = {f"a{i:04}": b"" for i in range(2_500)} | {"b": b""}
    assert json.loads(run("del", "--prefix", "a", "--json").stdout) == {"version": 1, "prefix": "a", "deleted": 2500}
    assert cluster.client.kv.data == {"b": b""}
    assert run("del", "--prefix", "a").exit_code == 9
    assert run("del").exit_code == run("del", "b", "--prefix", "b").exit_code == 2
    assert cluster.client.kv.data == {"b": b""}


def test_incr(run: Run, cluster: FakeCluster) -> None:
    assert run("incr", "n").stdout == "1\n"
    assert run("incr", "n", "--by", "-5").stdout == "-4\n"
    assert json.loads(run("incr", "n", "--json").stdout) == {"version": 1, "key": "n", "number": -3}


@pytest.mark.parametrize(("state", "code", "kind"), [("no_quorum", 5, "NoQuorum"), ("degraded", 7, "Timeout")])
def test_read_without_quorum_is_5(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, state: str, code: int, kind: str
) -> None:
    def late(key: str, **_: object) -> None:
        raise Timeout("no answer in time. What helps: zcluster status")

    monkeypatch.setattr(cluster.client.kv, "get", late)
    cluster.found = a_status(state=state, quorum=state != "no_quorum")
    done = run("get", "k")
    assert done.exit_code == code
    assert done.stderr.endswith("no answer in time. What helps: zcluster status\n")
    assert ("there is no quorum" in done.stderr) == (code == 5)
    assert json.loads(run("get", "k", "--json").stdout)["error"]["type"] == kind


def test_empty_value(run: Run, cluster: FakeCluster) -> None:
    run("put", "k", "")
    done = run("get", "k")
    assert (done.exit_code, done.stdout_bytes) == (0, b"")


def test_get_json(run: Run, cluster: FakeCluster) -> None:
    cluster.client.kv.data = {"text": b"v", "raw": b"\xff"}
    found = json.loads(run("get", "text", "--json").stdout)
    assert (found["found"], found["value"], found["value_base64"]) == (True, "v", "dg==")
    found = json.loads(run("get", "raw", "--json").stdout)
    assert (found["found"], found["value"], found["value_base64"]) == (True, None, "/w==")


def test_del_output(run: Run, cluster: FakeCluster) -> None:
    run("put", "k", "v")
    assert json.loads(run("del", "k", "--json").stdout) == {"version": 1, "key": "k", "existed": True}
    assert json.loads(run("del", "k", "--json").stdout)["existed"] is False


def test_cas_swaps_or_is_6(run: Run, cluster: FakeCluster) -> None:
    run("put", "k", "old")
    assert run("cas", "k", "old", "new").exit_code == 0
    done = run("cas", "k", "old", "newer")
    assert (done.exit_code, done.stdout) == (6, "")
    assert "not swapped" in done.stderr
    assert json.loads(run("cas", "k", "old", "x", "--json").stdout) == {"version": 1, "key": "k", "swapped": False}
    assert cluster.client.kv.data == {"k": b"new"}


def test_cas_absent_and_delete(run: Run, cluster: FakeCluster) -> None:
    assert run("cas", "k", "--absent", "v").exit_code == 0
    assert run("cas", "k", "--absent", "w").exit_code == 6
    assert run("cas", "k", "v", "--delete").exit_code == 0
    assert cluster.client.kv.data == {}
    assert cluster.client.kv.calls[-1] == ("cas", "k", b"v", None)


@pytest.mark.parametrize("arguments", [["k"], ["k", "a"], ["k", "a", "b", "--absent"], ["k", "-", "-"], []])
def test_cas_argument_count(run: Run, cluster: FakeCluster, arguments: list[str]) -> None:
    assert run("cas", *arguments).exit_code == 2
    assert cluster.client.kv.calls == []


def test_consistency_is_chosen_by_name(run: Run, cluster: FakeCluster) -> None:
    run("get", "k", "--consistency", "lease")
    assert cluster.client.kv.calls[-1] == ("get", "k", "lease", 10.0)
    assert parse_consistency("bounded:50ms") is not None
    for wrong in ("bounded", "bounded:", "strong", "bounded:x"):
        with pytest.raises(InvalidInput, match="use linearizable"):
            parse_consistency(wrong)


def test_closed_stdin_is_2(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.cli.shared.values.sys", SimpleNamespace(stdin=None, stdout=sys.stdout))
    done = run("put", "k", "-")
    assert (done.exit_code, "closed" in done.stderr) == (2, True)
    assert cluster.client.kv.data == {}


MANIFEST = Manifest(
    zcluster="0",
    cluster="old",
    cluster_id="c",
    engine="raft",
    node="n1",
    created_ms=0,
    index=1,
    epoch=1,
    revision=1,
    keys=1,
    log_time_ms=0,
    settings={},
)


def test_backup_names_the_restore_command(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.admin.backups.backup.backup", lambda *_, **__: MANIFEST)
    monkeypatch.setattr(os, "nice", lambda by: by)
    assert run("backup", "on monday").stderr == "restore: zcluster -c NEW_NAME restore 'on monday'\n"


def test_backup_refuses_directory(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "nice", lambda by: by)
    done = run("backup", ".")
    assert (done.exit_code, done.stderr) == (2, f"error: {Path.cwd()} is a directory; name a file\n")


@pytest.mark.parametrize("arguments", [("backup", "-"), ("restore", "-"), ("backup", "--verify", "-")])
def test_backup_refuses_terminal(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, arguments: tuple[str, ...]
) -> None:
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: True, raising=False)
    done = run(*arguments)
    assert (done.exit_code, done.stdout) == (2, "")


def test_backup_refuses_device(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "nice", lambda by: by)
    done = run("backup", "--force", os.devnull)
    assert (done.exit_code, done.stderr) == (2, f"error: {os.devnull} is not a regular file; name another one\n")


@pytest.mark.parametrize("made", [True, False])
def test_interrupted_restore(run: Run, monkeypatch: pytest.MonkeyPatch, made: bool) -> None:
    def restore(
        file: Path,
        name: str,
        given: Any,
        wait_s: float,
        progress: Any,
        planted: Callable[[Manifest], None],
        copying: Any,
        replaying: Any,
        warn: Any,
        found: Any,
    ) -> None:
        if made:
            planted(MANIFEST)
        raise KeyboardInterrupt

    monkeypatch.setattr("zcluster.admin.restoring.restore.restore", restore)
    done = run("restore", "monday.zb")
    assert done.exit_code == 130
    assert ("the new cluster keeps running" in done.stderr) is made


@pytest.mark.parametrize(("answer", "code", "left"), [("n", 130, 2), ("y", 0, 0)])
def test_del_prefix_on_a_terminal_shows_how_far_it_reaches(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, answer: str, code: int, left: int
) -> None:
    monkeypatch.setattr("zcluster.cli.shared.app.App.can_ask", True)
    cluster.client.kv.data = {"test/a": b"", "test2/a": b""}
    done = run("del", "--prefix", "test", input=answer)
    assert "Delete 2 keys, from 'test/a' to 'test2/a'?" in done.stderr
    assert (done.exit_code, len(cluster.client.kv.data)) == (code, left)
