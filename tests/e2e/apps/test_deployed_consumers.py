"""`deploy`, `undeploy` and `apps` with consumers, on one cluster without workers that the tests share."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.depth import PACE_S, SEED, deep
from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.e2e.supervisor.conftest import started_below
from tests.polling import Polling, until
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.api import Client
from zcluster.errors import Error

WAIT_S = 120
LEDGER = """
import os, time
import zcluster

VERSION = {version!r}

@zcluster.consumer("orders", group="billing", partitions={partitions}, members=2, batch_size=5, attempts=100, ttl=600)
def bill(batch):
    with batch.transaction() as step:
        for record in batch:
            step.increment(f"applied/{{record.offset}}")
            step.put(f"version/{{record.offset}}", VERSION.encode())
        batch.client.stream("invoices").append_all([(one.key, one.value) for one in batch], transaction=step)
        time.sleep(0.005)

@zcluster.consumer("invoices", group="counting", ttl=600, attempts=100)
async def count(batch):
    async with batch.transaction() as step:
        step.increment("invoices", len(batch))
"""
UNRULY = """
import asyncio, contextlib, os, time
import zcluster

@zcluster.consumer("input", group="unruly", attempts=1, dead_letters="input.bad", batch_size=1, timeout=2, ttl=600)
def unruly(batch):
    if batch[0].value == b"raise":
        raise ValueError("a bad record")
    if batch[0].value == b"swallow":
        with contextlib.suppress(ValueError), batch.transaction():
            raise ValueError("the return must not commit")
    if batch[0].value == b"coroutine":
        return asyncio.sleep(0)
    if batch[0].value == b"crash":
        os._exit(7)
    while batch[0].value == b"hang":
        time.sleep(1)

@zcluster.consumer("input", group="stuck", batch_size=1)
def stuck(batch):
    while not os.path.exists("go"):
        time.sleep(0.05)

@zcluster.consumer("crashes", group="crashing")
def crashing(batch):
    if not os.path.exists("go"):
        os._exit(8)

@zcluster.consumer("input", group="calm")
def calm(batch):
    print("calm has seen", len(batch))
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(home))
        cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 0}, WAIT_S)
    yield cluster
    cluster.down(purge=True)
    assert started_below(home) == []


@pytest.fixture
def client(shared: Cluster, private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the shared cluster, which is empty. The current directory is the test's."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(shared.directory.parent))
    monkeypatch.chdir(tmp_path)
    with shared.connect() as connected:
        yield connected
        z("undeploy")
        until(lambda: not shared.control.call("status")["job_runners"])
        for stream in connected.streams():
            connected.stream(stream.name).delete()
        for prefix in ("applied/", "version/", "invoices"):
            connected.kv.delete_prefix(prefix)


def deploy(version: str, partitions: int = 4) -> dict[str, Any]:
    Path(version).mkdir()
    Path(version, "ledger.py").write_text(LEDGER.format(version=version, partitions=partitions))
    return z_json("deploy", f"{version}/ledger.py")


def consumer(group: str) -> dict[str, Any]:
    (deployed,) = z_json("apps")["apps"]
    return next(one for one in deployed["consumers"] if one["group"] == group)


def version_that_bills(client: Client) -> bytes | None:
    key = f"version/{client.stream('orders').append(b'order')}"
    until(lambda: client.kv.get(key))
    return client.kv.get(key)


@pytest.mark.medium(guide="deploying.md")
def test_consumers_are_deployed_replaced_and_undeployed(client: Client, tmp_path: Path) -> None:
    assert "Nothing is deployed" in z("apps").stdout
    assert [one["function"] for one in deploy("v1")["consumers"]] == ["ledger:count", "ledger:bill"]
    assert version_that_bills(client) == b"v1"
    until(lambda: consumer("billing")["running"] == 2 and client.kv.get("invoices") == b"1")
    shown = z("apps").stdout
    assert "orders/billing (ledger:bill): running, 2 of 2 members, lag 0" in shown and str(tmp_path) in shown

    assert deploy("v2", partitions=3)["serving"]
    assert version_that_bills(client) == b"v2"
    assert len(client.stream("orders").group("billing").info().partitions) == 3

    assert z_json("undeploy", "ledger")["undeployed"] == ["ledger"]
    client.stream("orders").append(b"waits")
    until(lambda: not client.stream("orders").group("billing").info().members)
    assert client.stream("orders").group("billing").lag() == 1


OVER_A_COPY = """
import os
import zcluster

@zcluster.consumer("orders", group="billing")
def bill(batch):
    for record in list(batch):
        if record.value == b"crash":
            os._exit(7)
        with batch.transaction() as step:
            step.put(f"applied/{record.offset}", b"%d" % len(batch))
"""


def test_a_death_stops_the_partition_and_single_records_outlast_a_restart_but_not_a_deploy(client: Client) -> None:
    def size_of_next_batch() -> bytes | None:
        key = f"applied/{client.stream('orders').append_all([b''] * 3)[-1]}"
        until(lambda: client.kv.get(key) and not client.stream("orders").group("billing").lag())
        return client.kv.get(key)

    Path("copying.py").write_text(OVER_A_COPY)
    client.stream("orders").append_all([b"", b"crash"])
    z("deploy", "copying")
    until(lambda: "offsets 0 to 1 of partition 0 may be handled only in part" in z("status").stdout)
    until(lambda: "offsets 0 to 1" in z("logs", "jobs").stdout)
    assert client.stream("orders").group("billing").lag() == 2
    assert "--repeat" in z("help", "streams", "resume").stdout
    assert z_json("streams", "resume", "orders", "billing", "0", "--skip")["records"] == 2
    assert size_of_next_batch() == b"3"

    z("restart", "jobs")
    assert size_of_next_batch() == b"1"
    until(lambda: len(consumer("billing")["warnings"]) == 1)
    assert "one record at a time until the next deploy" in z("apps").stdout

    z("deploy", "copying")
    assert consumer("billing")["warnings"] == []
    assert size_of_next_batch() == b"3"


PICKY = """
import os
import zcluster

def handle(batch, group):
    for record in batch:
        if not os.path.exists("mended"):
            raise ValueError("not yet")
        with batch.transaction() as step:
            step.increment(f"applied/{group}/{record.value.decode()}")

@zcluster.consumer("orders", group="billing", attempts=1, backoff=0.01, dead_letters="orders.bad")
def bill(batch):
    handle(batch, "billing")

@zcluster.consumer("orders", group="shipping", attempts=1, backoff=0.01, dead_letters="orders.bad")
def ship(batch):
    handle(batch, "shipping")
"""


def test_replayed_dead_letters_reach_only_their_group(client: Client) -> None:
    Path("picky.py").write_text(PICKY)
    orders = client.stream("orders")
    orders.append_all([b"%d" % number for number in range(8)])
    z("deploy", "picky")
    until(lambda: client.stream("orders.bad").info().end == 16)
    Path("mended").touch()
    applied = {}
    for group in ("billing", "shipping"):
        assert z_json("streams", "replay-dead", "orders", group)["replayed"] == 8
        assert "No dead letters" in z("streams", "replay-dead", "orders", group).stdout
        until(lambda group=group: not orders.group(group).lag())
        applied |= {f"applied/{group}/{number}": b"1" for number in range(8)}
        assert client.kv.list("applied/") == applied
    assert consumer("billing")["dead_letter_count"] == 0
    z("streams", "replay-dead", "orders", "biling", code=9)


def test_a_deploy_that_cannot_run_everything_changes_nothing(client: Client) -> None:
    Path("twin.py").write_text(LEDGER.format(version="twin", partitions=4))
    with client.stream("orders").group("billing", partitions=2) as group:
        client.stream("orders").append(b"order")
        group.next(WAIT_S).commit()
        assert "has partitions=4, but its group has 2" in z_json("deploy", "twin", code=6)["error"]["message"]
    pid = deploy("v1")["pid"]
    assert "already deployed with ledger" in z_json("deploy", "twin", code=6)["error"]["message"]
    Path("mail.py").write_text("import zcluster\n@zcluster.job\ndef send(): pass")
    assert "has no workers" in z_json("deploy", "mail", code=6)["error"]["message"]
    assert [one["pid"] for one in z_json("apps")["apps"]] == [pid]
    assert version_that_bills(client) == b"v1"


def test_a_module_may_import_from_another_deployed_one(client: Client) -> None:
    Path("ledger.py").write_text(LEDGER.format(version="v1", partitions=4))
    Path("audit.py").write_text(
        "import zcluster\nfrom ledger import VERSION\n@zcluster.consumer('a', group='a')\ndef audit(batch): ..."
    )
    assert "orders/billing is not deployed" in " ".join(z_json("deploy", "audit")["warnings"])
    z("deploy", "ledger")
    assert z_json("deploy", "audit")["warnings"] == []


def test_a_consumer_that_raises_crashes_or_hangs_stops_nothing_else(client: Client) -> None:
    Path("unruly.py").write_text(UNRULY)
    pid = z_json("deploy", "unruly")["pid"]
    stream = client.stream("input")
    bad = [b"raise", b"swallow", b"coroutine", b"crash", b"hang"]
    stream.append_all([b"fine", *bad, b"fine"])
    until(lambda: stream.group("unruly").lag() == stream.group("calm").lag() == 0)
    assert [record.value for record in client.stream("input.bad").read()] == bad
    assert "5 dead letters in input.bad" in z("apps").stdout
    until(lambda: "took more than 2 s at offset 5" in consumer("unruly")["last_error"])
    assert consumer("stuck")["lag"] == 7 and z_json("apps")["apps"][0]["pid"] == pid
    for text in ("ValueError: a bad record", "exit code 7", "calm has seen"):
        until(lambda text=text: text in z("logs", "jobs", "-n", "200").stdout)

    client.stream("crashes").append(b"record")
    until(lambda: "a member keeps dying: its process died (exit code 8)" in z("status").stdout)
    Path("go").touch()
    polling = Polling()
    while problems := [problem for problem in z_json("status")["problems"] if "consumer" in problem]:
        polling.pause(problems)


SINK = """
import os
import zcluster

@zcluster.consumer("input", group="sink", retry="split", attempts=2, dead_letters="input.bad", ttl=600)
def sink(batch):
    batch.client.stream("sizes").append(b"%d" % len(batch))
    with batch.transaction() as step:
        for record in batch:
            step.increment(f"applied/{record.offset}")
        if batch[0].value == b"crash":
            os._exit(7)
"""


def test_deaths_halve_a_batch_and_count_as_one_until_a_record_is_alone(client: Client) -> None:
    stream = client.stream("input")
    stream.append_all([b"crash", *[b"fine"] * 7])
    Path("sink.py").write_text(SINK)
    z("deploy", "sink")
    polling = Polling()
    while stream.group("sink").lag():
        assert not [problem for problem in z_json("status")["problems"] if "keeps dying" in problem]
        polling.pause("the lag stays")
    assert [int(record.value) for record in client.stream("sizes").read()] == [8, 4, 2, 1, 1, 2, 4]
    assert [record.value for record in client.stream("input.bad").read()] == [b"crash"]
    assert client.kv.list("applied/") == {f"applied/{offset}": b"1" for offset in range(1, 8)}


def test_consumers_come_back_after_down_and_up_and_an_interrupted_batch_uses_no_attempt(
    client: Client, shared: Cluster
) -> None:
    Path("slow.py").write_text(
        "import contextlib, os, pathlib, time, zcluster\n"
        "@zcluster.consumer('input', group='slow', attempts=1, dead_letters='input.bad', ttl=600)\n"
        "def slow(batch):\n"
        "    with batch.transaction() as step:\n"
        "        pathlib.Path('began').touch()\n"
        "        while not os.path.exists('go'):\n"
        "            with contextlib.suppress(BaseException): time.sleep(600)\n"  # so that only a kill ends it
        "        step.put('applied/attempt', b'%d' % batch.attempt)\n"
    )
    z("deploy", "slow", "--grace", "0.1s")
    client.stream("input").append(b"record")
    until(Path("began").exists)
    z("down", "--timeout", "60s")
    (stopped,) = z_json("apps")["apps"]
    assert (stopped["state"], stopped["consumers"][0]["group"]) == ("stopped", "slow")
    Path("go").touch()
    z("up")
    until(lambda: client.stream("input").group("slow").lag() == 0)
    assert client.kv.get("applied/attempt") == b"1"


def test_the_foreground_follows_edits_and_records_no_deployment(client: Client) -> None:
    Path("ledger.py").write_text(LEDGER.format(version="v1", partitions=4))
    command = [*COMMAND, "deploy", "ledger", "--reload", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and "billing" in process.stdout.readline()
            assert version_that_bills(client) == b"v1" and z_json("apps")["apps"] == []
            Path("edit").write_text(LEDGER.format(version="v2", partitions=4))
            Path("edit").rename("ledger.py")
            assert "billing" in process.stdout.readline()
            assert version_that_bills(client) == b"v2"
        finally:
            process.terminate()
    assert process.returncode == 0 and not client.stream("orders").group("billing").info().members


def test_no_record_is_lost_or_applied_twice_under_random_kills_and_deploys(client: Client, shared: Cluster) -> None:
    chance, orders, done = random.Random(SEED), client.stream("orders"), threading.Event()

    def produce() -> None:
        while not done.wait(max(PACE_S, 0.05)):
            with suppress(Error):  # the record may be there or not, so the stream's end counts
                orders.append_all([(f"key{number}", b"order") for number in range(5)])

    def kill_below_the_program(depth: int) -> None:
        with suppress(psutil.Error, IndexError):
            process = psutil.Process(z_json("apps")["apps"][0]["pid"] or 2**22 + 1)
            for _ in range(depth):
                process = chance.choice(process.children())
            os.kill(process.pid, signal.SIGKILL)

    faults = [
        lambda: kill_below_the_program(0),
        lambda: kill_below_the_program(1),  # the fork server
        *[lambda: kill_below_the_program(2)] * 3,  # a member
        *[lambda: deploy(f"v{chance.random()}".replace(".", ""), chance.choice([3, 4]))] * 2,
        lambda: (z("kill", "n1"), z("start", "n1")),
    ] * deep(1)
    chance.shuffle(faults)
    deploy("first")
    producer = threading.Thread(target=produce)
    producer.start()
    try:
        for fault in faults:
            fault()
            key = f"applied/{orders.info().end}"
            until(lambda key=key: client.kv.get(key))
    finally:
        done.set()
        producer.join()
    until(lambda: orders.group("billing").lag() == 0 == client.stream("invoices").group("counting").lag())
    end = orders.info().end
    assert client.kv.list("applied/") == {f"applied/{offset}": b"1" for offset in range(end)}
    assert client.stream("invoices").info().end == end == int(client.kv.get("invoices") or 0)
