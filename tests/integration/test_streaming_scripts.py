"""Running one script of a Hadoop Streaming job."""

import os
import time

import pytest

from zcluster.errors import JobFailed
from zcluster.mapreduce.streaming.scripts import Launcher, Messages, parse_command


def test_a_failed_script_is_reported_while_its_child_holds_the_output(tmp_path):
    """Like the pool of a Python script that has crashed. This child ends when the test closes the FIFO."""
    give_up = time.monotonic() + 30

    def check() -> None:
        assert time.monotonic() < give_up, "the task waits for the child"

    os.mkfifo(tmp_path / "input")
    command = parse_command("mapper", "sh -c 'exec 3< input; cat <&3 & echo why >&2; exit 3'")
    launcher = Launcher(tmp_path, os.environ, Messages(b"reporter:"), True, "a file", check)
    with (
        open(tmp_path / "input", "r+b", buffering=0),
        launcher.run(command, []) as output,
        pytest.raises(JobFailed, match=r"(?s)exited with code 3.*error:\nwhy"),
    ):
        list(output)


def test_a_script_that_writes_an_endless_line_fails(tmp_path, monkeypatch):
    monkeypatch.setattr("zcluster.mapreduce.lines.LINE_BYTES_MAX", 1 << 20)
    launcher = Launcher(tmp_path, os.environ, Messages(b"reporter:"), True, "a file", lambda: None)
    with (
        pytest.raises(JobFailed, match=r"on a file, the mapper .* wrote a line longer than the limit of 1 MiB"),
        launcher.run(parse_command("mapper", "cat /dev/zero"), []) as output,
    ):
        list(output)
