"""The client in forked children and in programs of their own."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.client.echo_server import TIMEOUT_S, Echo
from tests.unit.client.fake_cluster import FakeCluster
from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.blocking import KV
from zcluster.errors import Closed


@pytest.mark.shows(mistake="a context in a forked child")
def test_a_forked_child_opens_its_own_async_connection(cluster: FakeCluster) -> None:
    kv = AsyncKV(cluster.spec)
    asyncio.run(kv.put("k", b"1"))
    loop = asyncio.new_event_loop()
    loop.run_until_complete(kv.append("k", b"2"))
    child = os.fork()
    if child == 0:
        code = 1
        try:
            assert asyncio.run(kv.append("k", b"3")) == b"123"
            kv.close()
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert loop.run_until_complete(kv.append("k", b"4")) == b"1234"
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()
    kv.close()


SCRIPT = """
import os, sys
from zcluster.client.channel import Channel
from zcluster.errors import Closed
from zcluster.base.types import NEVER

answers = set()

def make():
    note = lambda key, parts, now: answers.add(parts[-1])
    return Channel({1: sys.argv[1]}, None, note, lambda now: None, lambda: NEVER)

def call(channel, text):
    sent = False
    while not sent:
        with channel.lock:
            sent = channel.send(1, [text])
        channel.wait(lambda: False, 0.001)
    assert channel.wait(lambda: text in answers, 20)

channel = make()
call(channel, b"parent")
pid = os.fork()
if pid == 0:
    try:
        channel.wait(lambda: False, 1)
    except Closed:
        channel.close()
        own = make()
        call(own, b"child")
        sys.exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
call(channel, b"again")
print("done")
"""


@pytest.mark.shows(mistake="warnings at exit")
def test_forked_child_makes_its_own_channel(echo: Echo, endpoint: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "-W", "error", str(script), endpoint],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "done\n", "")


@pytest.mark.shows(mistake="a context in a forked child")
def test_a_forked_child_opens_its_own_connection(cluster: FakeCluster) -> None:
    kv = KV(cluster.spec)
    kv.put("parent", b"1")
    child = os.fork()
    if child == 0:
        code = 1
        try:
            assert kv.put("child", b"1") == 2
            assert kv.append("parent", b"+") == b"1+"
            kv.close()
            code = 0
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert kv.append("parent", b"+") == b"1++"
    assert kv.get("child") == b"1"
    assert len(cluster.machine.sessions) == 2
    kv.close()


def test_program_that_asks_for_nothing_hears_nothing() -> None:
    program = "from zcluster.client.log import LOGGER; LOGGER.error('unheard')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("", "")


def test_a_forked_child_does_not_hold_the_lease(kv: KV) -> None:
    with kv.lease(ttl=60) as lease:
        kv.put("k", b"v", lease=lease)
        child = os.fork()
        if not child:
            lease.__exit__(None, None, None)  # as when it leaves the block
            os._exit(lease.alive)
        assert os.waitpid(child, 0)[1] == 0
        assert lease.alive
        assert kv.get("k") == b"v"


def test_a_child_begins_its_own_watch(kv: KV) -> None:
    watch = kv.watch()
    child = os.fork()
    if not child:
        try:
            next(watch)
        except Closed:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
