"""docs/reference/json.md lists every field that `--json` prints."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from itertools import takewhile
from pathlib import Path

import pytest

import zcluster
from tests.reference_page import SLOW_FIELDS, Fields
from tests.unit.admin.archive.recorder import Recorder
from zcluster.admin.archive.format import Loss

pytestmark = pytest.mark.medium

FIELDS = Fields()
COMMANDS = """\
up
put a 1
get a
cas a 1 2
get a --meta
lock a -- true
incr number
keys --values --limit 9
ttl a
renew number --ttl 1d
submit math:factorial 5
submit math:factorial x
submit time:sleep 5 --timeout 1s
tasks
status
ls
wait
inspect n1
events
logs -n 2
checkpoint
verify
backup a.zb
-c copy restore a.zb -n 1
-c copy config set archive own
-c copy archive --new-base
-c copy down --purge
archive archive --verify
archive --changes last archive
restore --keys a a.zb
slow n2 5ms --for 1m --persist
flaky n2 1%
partition n1 n2,n3
status
heal
wait
stage hold-elections
stage drop leader followers --kinds InstallSnapshot
stage propose leader a 2
stage campaign leader
stage entries
status
stage allow all all
heal
pause n3
status
resume n3
wait
kill leader
status
inspect n1
inspect n2
inspect n3
start
stop n2
start n2 --wipe
restart n1
transfer followers
messages -- PYTHON -m zcluster put a 3
messages --tasks -- PYTHON -m zcluster submit os:_exit 1
scale 4
scale 3
top
metrics
metrics --scrape-config
bench kv --duration 500ms --warmup 0s -o a.json --read-ratio 0.5 --keys 9
bench tasks --duration 200ms --warmup 0s --function os:getpid
bench tasks --duration 200ms --warmup 0s --rate 10 --slo max=600s
bench sweep --duration 200ms --warmup 0s --callers-max 2
bench sweep --duration 100ms --warmup 0s --slo max=1us
bench compare a.json a.json
chaos --dry-run
chaos --every 1s --for 1s --rate 100 -o h.jsonl
check h.jsonl
jobs enqueue script:nothing --id a
jobs cancel a
jobs retry a
deploy script
apps
status
jobs
jobs list
jobs show a
jobs output a
jobs trend --for 1ms
jobs pause
jobs resume
jobs schedule yearly script:nothing --cron @yearly
jobs schedules
jobs unschedule yearly
jobs purge cancelled
undeploy
streams append a b c
streams read a --limit 1
run script.py
streams
streams seek a group end
status
streams trend --for 1ms
streams skip-lost a group
streams resume a group 0 --skip
streams replay-dead a group
streams configure a
streams trim a --before 1
streams delete a
bench streams --duration 100ms --warmup 0s --rate 20
tokens add web --read kv/a
tokens
tokens list
tokens remove web
config set leases_max 500
config get
del a
del --prefix num --dry-run
del --prefix num
power-cut
up
down
status
recover
recover --force-new n1
down --purge
sim --seed 19
check wrong.jsonl
config show
doctor
completion bash
help put
version
"""
RARE = {"url", "port", "previous_base64", "partial", "first_error"}
"""The fields of `dashboard` and `watch`, which never exit, and of a `bench` that is interrupted or fails."""
ABSENT_PARTS = ("gateway.", "archive.", "shared_data.", "files.")
ABSENT_OBJECTS = ("service status", "method status")
"""The parts of a status that this cluster lacks. Their tables are generated from the records that hold them."""
SHELL = """
import os, sys
import zcluster.admin.lifecycle, zcluster.api
from zcluster.cli.main import main

for line in sys.stdin:
    if os.fork() == 0:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        sys.argv = ["zcluster", "--json", "--yes", *(word.replace("PYTHON", sys.executable) for word in line.split())]
        sys.exit(main())
    os.wait()
    print("\\0", flush=True)
"""
"""Runs each line as a command in a forked child, so that the eighty commands share one start of Python."""
SCRIPT = """
import zcluster

@zcluster.job
def nothing(): ...

@zcluster.consumer("idle", group="idle")
def consume(batch): ...

if __name__ == "__main__":
    zcluster.connect().stream("a").group("group").seek("start")
"""
WRONG = """
{"client": 0, "op": "put", "key": "x", "value": "1", "call": 1, "return": 2, "status": "ok"}
{"client": 1, "op": "get", "key": "x", "output": "2", "call": 3, "return": 4, "status": "ok"}
"""


@contextmanager
def a_running_task() -> Iterator[None]:
    """`tasks` shows the fields of a task only while one runs."""
    with zcluster.connect() as client:
        future = client.submit(time.sleep, 600)
        give_up = time.monotonic() + 120
        while not future.running():
            assert time.monotonic() < give_up
            time.sleep(0.01)
        yield
        future.cancel(running=True)


def lacking(command: str, shell: subprocess.Popen[str]) -> set[str]:
    """Run a command, and return the fields of its output that the page lacks."""
    assert shell.stdin is not None and shell.stdout is not None
    with a_running_task() if command == "tasks" else nullcontext():
        print(command, file=shell.stdin, flush=True)
        printed = json.loads("".join(takewhile(lambda line: line != "\0\n", shell.stdout)))
    assert "error" not in printed or command.startswith("submit"), f"{command}: {printed}"
    assert printed.pop("version") == 1
    printed.pop("cluster", None)
    words = command.removeprefix("-c copy ").split()
    name = next(name for name in (" ".join(words[:2]), words[0]) if name in FIELDS.known)
    return FIELDS.missing(name, printed)


def test_the_reference_has_every_field_and_no_other(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "wrong.jsonl").write_text(WRONG.lstrip())
    archive = Recorder(tmp_path / "archive")
    archive.base()
    archive.work()
    archive.update(losses=(Loss(index=1, found_ms=archive.now_ms, reason="a base is missing"),))
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", SHELL], stdin=pipe, stdout=pipe, text=True, cwd=tmp_path) as shell:
        assert {name for command in COMMANDS.splitlines() for name in lacking(command, shell)} == set()
    unseen = {name for name in FIELDS.unseen(ABSENT_OBJECTS) if not name.startswith(ABSENT_PARTS)}
    assert unseen.difference(*SLOW_FIELDS.values()) == RARE
