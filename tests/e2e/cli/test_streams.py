"""The `streams` commands and `bench streams`, on one cluster that the tests share."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import zcluster
from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.polling import until
from zcluster.api import Client
from zcluster.cli.main import root
from zcluster.metrics.serve import samples
from zcluster.streams.groups import absence

RECORD_BYTES_MAX = 1024


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=0, record_bytes_max=RECORD_BYTES_MAX) as shared:
        yield shared


@pytest.fixture
def client(cluster: zcluster.LocalCluster, private_home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("ZCLUSTER_DIRECTORY", str(cluster.directory))
    with cluster.connect() as connected:
        yield connected
        for info in connected.streams():
            connected.stream(info.name).delete()


def piped(data: bytes, *arguments: str) -> Result:
    return CliRunner().invoke(root, ["streams", *arguments], input=data, catch_exceptions=False)


def test_what_is_piped_in_is_read_back_exactly(client: Client) -> None:
    lines = b"first\n\n\xff\x1b[2J\r\n"
    assert piped(lines, "append", "log", "--raw").exit_code == 0
    assert piped(b"two\nlines", "append", "log", "--whole", "--key", "ada").exit_code == 0
    assert piped(b"bob\ta\tb\n", "append", "log", "--keyed", "--expect", "4").exit_code == 0
    assert z_json("streams", "append", "log", "-1", "x")["last"] == 6
    z("streams", "append", "log", "late", "--expect", "4", code=6)

    assert piped(b"", "read", "log", "--limit", "3").stdout_bytes == lines
    printed = [json.loads(line) for line in z("streams", "read", "log", "--from", "3", "--json").stdout.splitlines()]
    assert [(r["offset"], r["key"], r["value"]) for r in printed[:2]] == [(3, "ada", "two\nlines"), (4, "bob", "a\tb")]
    assert z("streams", "read", "log", "--last", "2", "--limit", "9" * 20).stdout == "-1\nx\n"
    assert z("streams", "read", "log", "--from", "1h", "--meta").stdout.count("\n") == 7
    assert z("streams", "read", "log", "--from", "end").stdout == ""
    z("streams", "read", "log", "--from", "end", "--follow", "--timeout", "10ms", code=7)
    z("streams", "read", "lgo", code=9)


def test_a_read_goes_on_from_a_saved_position_but_not_in_another_stream(client: Client) -> None:
    for name in ("log", "other"):
        client.stream(name).append_all([b"a", b"b", b"c"])
    printed = z("streams", "read", "log", "--json").stdout.splitlines()
    positions = [json.loads(line)["position"] for line in printed]
    assert [z("streams", "read", "log", "--from", position).stdout for position in positions] == ["b\nc\n", "c\n", ""]
    assert "another stream" in z("streams", "read", "other", "--from", positions[0], code=6).stderr


def test_a_failed_append_says_how_far_it_came(client: Client) -> None:
    done = piped(b"a\nb\n" + b"x" * (RECORD_BYTES_MAX + 1) + b"\nc\n", "append", "log")
    assert done.exit_code == 2
    assert "the first 2 lines had been appended" in done.stderr and "line 3" in done.stderr
    assert [record.value for record in client.stream("log").read()] == [b"a", b"b"]


def test_a_follower_gets_each_line_at_once_and_ends_with_its_reader(client: Client) -> None:
    pipe = subprocess.PIPE
    with (
        subprocess.Popen([*COMMAND, "-q", "streams", "read", "live", "--follow"], stdout=pipe, stderr=pipe) as reader,
        subprocess.Popen([*COMMAND, "-q", "streams", "append", "live"], stdin=pipe, bufsize=0) as writer,
    ):
        assert reader.stdout is not None and reader.stderr is not None and writer.stdin is not None
        try:
            for line in (b"one\n", b"two\n"):
                writer.stdin.write(line)
                assert reader.stdout.readline() == line
            reader.stdout.close()
            assert (reader.wait(120), reader.stderr.read()) == (0, b"")
        finally:
            reader.kill()
    assert writer.returncode == 0


def test_member_that_has_stopped_asking_is_named(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(absence, "ABSENT_S", 0)
    clicks = client.stream("clicks")
    clicks.append_all([b"", b""])
    with clicks.group("counting", batch_size=1) as group:
        group.next(60).commit()
        reason = f"the member {group.info().members[0]} has stopped asking"
        until(lambda: reason in group.trend(0.01).reason)
        assert reason in " ".join(z("streams").stdout.split())
        assert reason in z_json("streams", "trend", "--for", "10ms")["trends"][0]["reason"]
    clicks.delete()


def test_groups_are_shown_moved_and_deleted(client: Client, cluster: zcluster.LocalCluster) -> None:
    orders = client.stream("orders")
    orders.append_all([b"%d" % number for number in range(10)])
    for _ in ("the whole batch", "its first record alone"):
        with suppress(ValueError), orders.group("billing", attempts=1) as group:
            next(iter(group))
            raise ValueError("no such \x1b customer")
    (billing,) = z_json("streams")["streams"][0]["groups"]
    assert billing["lag"] == 10
    shown = z("streams").stdout
    assert "Blocked: group billing of orders" in shown and r"no such \x1b customer" in shown
    metrics = {sample["name"]: sample["value"] for sample in samples(cluster)}
    assert (metrics["zcluster_group_lag"], metrics["zcluster_group_blocked"]) == (10, 1)

    assert z_json("streams", "trim", "orders", "--before", "4")["removed"] == 4
    assert z_json("streams", "trim", "orders", "--before", "1d")["removed"] == 0
    z("streams", "read", "orders", "--from", "3", code=6)
    assert "streams skip-lost orders billing" in z("streams").stdout
    assert z_json("streams", "skip-lost", "orders", "billing")["skipped"] > 0
    z("streams", "seek", "orders", "biling", "start", code=9)
    assert z_json("streams", "seek", "orders", "billing", "start")["offset"] == 4
    assert [(info.name, info.lag) for info in orders.groups()] == [("billing", 6)]

    z("streams", "configure", "orders", "--max-age", "7d", "--max-bytes", "1G")
    changed = z_json("streams", "configure", "orders", "--max-bytes", "none")
    assert (changed["max_age"], changed["max_bytes"]) == (7 * 86_400, None)
    z("streams", "delete", "orders", "--group", "billing")
    assert (orders.groups(), orders.info().end) == ([], 10)
    assert z_json("streams", "delete", "orders")["deleted"]
    z("streams", "delete", "orders", code=9)


class Counter:
    def __init__(self) -> None:
        self.total = 0

    def add(self) -> int:
        self.total += 1
        return self.total


def test_an_object_is_deleted_whole_and_never_edited(client: Client) -> None:
    counter = zcluster.objects.Replicated(client, "counter", Counter)
    counter.add()
    zcluster.objects.snapshot(counter)
    for verb, *arguments in (["append", "x"], ["trim", "--before", "end"], ["configure", "--max-bytes", "1"]):
        z("streams", verb, "zcluster/objects/counter", *arguments, code=2)
    z("streams", "delete", "zcluster/objects/counter")
    assert (client.streams(), client.kv.list("zcluster/objects/")) == ([], {})


def test_bench_leaves_no_stream(client: Client) -> None:
    z("bench", "streams", "--value-size", str(RECORD_BYTES_MAX + 1), code=2)
    result = z_json("bench", "streams", "--duration", "200ms", "--warmup", "0s", "--batch", "10", "--rate", "50")
    assert result["records_per_s"] == pytest.approx(10 * result["throughput_per_s"], abs=0.1)
    assert result["read_records_per_s"] > 0
    assert client.streams() == []
