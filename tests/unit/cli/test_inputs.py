"""Oversized, endless and deeply nested input is refused early, by name, and as the user's mistake."""

from __future__ import annotations

import io
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.conftest import FakeCluster, Run
from zcluster import events
from zcluster.bench.comparison import read_saved
from zcluster.cli.shared.settings import read_file
from zcluster.cli.simulate.check import read
from zcluster.errors import InvalidInput
from zcluster.system.env_file import read_env_file
from zcluster.system.inputs import check_nesting, json_lines

DEEP = "[" * 5000 + "]" * 5000


class Endless(io.RawIOBase):
    """`start`, then `pattern` for ever; a reader that takes more than `bytes_max` fails the test."""

    def __init__(self, start: bytes, pattern: bytes, bytes_max: int) -> None:
        self._pending, self._pattern, self._left = start, pattern, bytes_max

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        size = min(len(buffer), 4096)
        self._pending += self._pattern * (size // len(self._pattern) + 1) if len(self._pending) < size else b""
        buffer[:size], self._pending = self._pending[:size], self._pending[size:]
        self._left -= size
        assert self._left > 0, "it reads on"
        return size


@pytest.mark.parametrize(
    ("line", "start", "pattern", "code"),
    [
        ("check -", b"", b"\0", 2),
        ("check -", b"", b"\n", 2),
        ("check -", b"", b" ", 2),
        ("check -", b'{"client":', b"[", 2),
        ("restore -", b"", b"\0", 8),
        ("backup --verify -", b"", b"y\n", 8),
    ],
)
def test_an_endless_stream_is_refused_at_its_start(
    run: Run, line: str, start: bytes, pattern: bytes, code: int
) -> None:
    done = run(*line.split(), input=io.BufferedReader(Endless(start, pattern, 100_000)))
    assert done.exit_code == code, done.stderr


@pytest.mark.parametrize("line", ["config show --config @", "up --config @", "bench compare @ @", "check @"])
@pytest.mark.parametrize(
    "content",
    [None, f"nodes = {DEEP}", "nodes = " + "[\n" * 5000, "nodes = " + "9" * 5000, "a." * 20_000 + "a = 1", DEEP],
    ids=["endless", "deep", "deep in lines", "long number", "long key", "deep JSON"],
)
@pytest.mark.medium
def test_an_absurd_file_is_refused_by_name(run: Run, line: str, content: str | None) -> None:
    name = "/dev/zero" if content is None else "given.txt"
    if content is not None:
        Path(name).write_text(content)
    done = run(*line.replace("@", name).split())
    assert (done.exit_code, name in done.stderr, len(done.stderr) < 400) == (2, True, True), done.stderr[:400]


def test_a_long_comment_is_no_absurd_setting(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_text('engine = "paxos"  # ' + "why " * 500)
    assert read_file(tmp_path / "a.toml", required=True) == {"engine": "paxos"}


@pytest.mark.parametrize(
    "reader", [read, read_saved, partial(read_file, required=True), partial(read_env_file, expand=True)]
)
@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ('\r\n{"größer": 1}'.encode("cp1252"), "line 2 is not UTF-8 text"),
        ("{}".encode("utf-16"), "line 1 is not UTF-8 text"),
        ("{}".encode("utf-16-le"), "line 1 has a NUL byte, as UTF-16 has"),
    ],
)
def test_text_in_another_encoding_is_refused(tmp_path: Path, reader, data: bytes, cause: str) -> None:
    path = tmp_path / "saved"
    path.write_bytes(data)
    with pytest.raises(InvalidInput, match=f"saved, {cause}; save the file as UTF-8"):
        reader(path)


def test_long_lines_and_brackets_in_strings_pass() -> None:
    lines = [b'{"value": "' + b'[\\"' * 5000 + b'"}\n', b"\n", b"{}"]
    read = json_lines(io.BytesIO(b"\xef\xbb\xbf" + b"".join(lines)), 20_000, 30_000, "x", "a history")
    assert list(map(str.encode, read)) == lines
    check_nesting("[]" * 5000, "x")
    with pytest.raises(InvalidInput, match="line 1 has more than 10,000 bytes"):
        list(json_lines(io.BytesIO(lines[0]), 10_000, 30_000, "x", "a history"))
    with pytest.raises(InvalidInput, match="x has more than 30,000 bytes"):
        list(json_lines(io.BufferedReader(Endless(b"", b"{}\n", 100_000)), 10_000, 30_000, "x", "a history"))


@pytest.mark.parametrize("argument", [DEEP, "9" * 5000], ids=["deep", "long"])
def test_an_absurd_argument_does_not_become_text(run: Run, cluster: FakeCluster, argument: str) -> None:
    assert run("submit", "builtins:len", argument).exit_code == 2


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_a_very_long_result_is_printed(run: Run, cluster: FakeCluster, options: tuple[str, ...]) -> None:
    assert "1" + "0" * 5000 in run("submit", "builtins:pow", "10", "5000", *options).stdout


def test_an_endless_script_is_refused(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.cli.work.shell.SCRIPT_BYTES_MAX", 10_000)
    monkeypatch.setattr("zcluster.cli.work.shell.choose_cluster", lambda *_: None)
    done = run("shell", input=io.BufferedReader(Endless(b"", b"pass\n", 100_000)))
    assert (done.exit_code, "too long for a script" in done.stderr) == (2, True)


@pytest.mark.parametrize("line", ["sim --seeds @", "logs --lines @", "watch --since @", "chaos --rate nan"])
def test_an_absurd_number_is_refused_by_its_option(run: Run, line: str) -> None:
    done = run(*line.replace("@", "9" * 30).split())
    assert (done.exit_code, line.split()[1] in done.stderr, "2**63" in done.stderr) == (2, True, True)


def test_absurd_lines_are_no_events() -> None:
    assert events.parse('{"time_ms":1,"event":"x","facts":' + "[" * 100_000) is None
    assert events.parse('{"time_ms":9000000000000000000,"event":"x"}') is None
