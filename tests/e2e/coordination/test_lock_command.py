"""`zcluster lock` starts its command unchanged, like flock(1), and the command's descendants never outlive the lock."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

import zcluster
from tests.skips import needs_proc
from zcluster.coordination import Lock

WATCHDOG_S = 60.0
TREE = "setsid sh -c 'echo $$; exec sleep 100' & wait"
"""Prints the pid of a descendant that has left the process group."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=0) as local:
        yield local


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as connected:
        yield connected


def lock_command(cluster: zcluster.LocalCluster, *arguments: str) -> list[str]:
    return [sys.executable, "-P", "-m", "zcluster", "-c", str(cluster.directory), "lock", *arguments]


def run(command: list[str], **options: Any) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=WATCHDOG_S, check=False, **options)


@contextmanager
def started(command: list[str]) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0) as front:
        try:
            yield front
        finally:
            front.kill()


def printed_process(front: subprocess.Popen[str]) -> psutil.Process:
    assert front.stdout is not None
    return psutil.Process(int(front.stdout.readline()))


def runs(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def test_arguments_token_and_exit_code(cluster: zcluster.LocalCluster, client: zcluster.Client, tmp_path: Path) -> None:
    script = tmp_path / "without-interpreter"
    script.write_text('echo "$ZCLUSTER_LOCK_TOKEN"; printf "[%s]" "$@"; exit 7\n')
    script.chmod(0o755)
    done = run(lock_command(cluster, "--ttl", "20s", "a", "--json", str(script), "-v", "--ttl", "--", "two  spaces"))
    result = json.loads(done.stdout)
    assert (done.returncode, result["lock"], result["exit_code"]) == (7, "a", 7)
    assert done.stderr == f"{result['token']}\n[-v][--ttl][--][two  spaces]"
    assert client.kv.list("zcluster/lock/a/") == {}

    script.write_bytes(b"#!/bin/sh\r\necho hello\r\n")
    done = run(lock_command(cluster, "a", "--", str(script)))
    assert done.returncode == 2
    assert "Windows line ends" in done.stderr


@needs_proc
def test_environment_descriptors_and_signals_are_the_callers(cluster: zcluster.LocalCluster) -> None:
    probe = [
        "sh",
        "-c",
        "env | grep -Ev '^ZCLUSTER_(LOCK_TOKEN=|TREE_)' | sort; ls /dev/fd; exec grep ^Sig[IB] /proc/self/status",
    ]
    caller = ["sh", "-c", 'trap "" HUP INT; exec "$@" 7</dev/null', "sh"]
    environment = {"PATH": os.environ["PATH"], "ZCLUSTER_NAME": str(cluster.directory)}
    direct = run([*caller, *probe], env=environment)
    locked = run([*caller, sys.executable, "-P", "-m", "zcluster", "lock", "b", *probe], env=environment)
    assert (locked.returncode, locked.stderr, locked.stdout) == (0, "", direct.stdout)
    assert "\n7\n" in locked.stdout


def test_waiter_names_the_holder_and_leaves_on_a_signal(
    cluster: zcluster.LocalCluster, client: zcluster.Client
) -> None:
    with Lock(client, "c", who="some\nbody"), client.kv.watch("zcluster/lock/c/") as changes:
        with started(lock_command(cluster, "c", "echo", "ran")) as front:
            changes.next(WATCHDOG_S)
            front.terminate()
            assert front.communicate(timeout=WATCHDOG_S) == ("", 'waiting for lock c, held by "some\\nbody"\n')
            assert front.returncode == 128 + signal.SIGTERM
        assert len(client.kv.list("zcluster/lock/c/")) == 1
        assert run(lock_command(cluster, "c", "--timeout", "0", "true")).returncode == 7


@pytest.mark.parametrize("ending", ["terminate", "kill", "kill the group", "kill the keeper"])
def test_descendants_end_before_the_next_holder(
    cluster: zcluster.LocalCluster, client: zcluster.Client, ending: str
) -> None:
    with started(lock_command(cluster, ending, "sh", "-c", TREE)) as front:
        descendant = printed_process(front)
        if ending == "kill the keeper":  # then the lock lasts for its ttl
            psutil.Process(front.pid).children()[0].kill()
            assert front.wait(WATCHDOG_S) == 128 + signal.SIGKILL
            assert not runs(descendant)
            return
        if ending == "kill the group":
            os.killpg(front.pid, signal.SIGKILL)
        else:
            getattr(front, ending)()
        with Lock(client, ending, timeout=WATCHDOG_S):
            assert not runs(descendant)


def test_background_process_keeps_the_lock(cluster: zcluster.LocalCluster, client: zcluster.Client) -> None:
    done = run(lock_command(cluster, "d", "sh", "-c", "sleep 100 >&- 2>&- & echo $!; exit 3"))
    background = psutil.Process(int(done.stdout))
    try:
        assert done.returncode == 3
        assert "stays held" in done.stderr
        assert Lock(client, "d").acquire(blocking=False) is None
    finally:
        background.kill()
    with Lock(client, "d", timeout=WATCHDOG_S):
        pass


def test_lost_lock_ends_the_whole_tree(cluster: zcluster.LocalCluster, client: zcluster.Client) -> None:
    with started(lock_command(cluster, "e", "sh", "-c", f"trap '' TERM; {TREE}")) as front:
        descendant = printed_process(front)
        assert client.kv.delete_prefix("zcluster/lock/e/") == 1
        assert "lock 'e' was lost" in front.communicate(timeout=WATCHDOG_S)[1]
        assert front.returncode == 6
        assert not runs(descendant)
