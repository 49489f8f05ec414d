"""Pages, counts, prefixes and ttls on a real cluster: from the command line, and in the plugin's recorded history."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import zcluster
from zcluster.cli.main import root
from zcluster.testing import ClusterUnderTest
from zcluster.testing.fixtures import belonging_to, restored


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterUnderTest]:
    directory = tmp_path_factory.mktemp("commands") / "c"
    with ClusterUnderTest(nodes=1, workers=0, history_changes=16, data_dir=directory) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: ClusterUnderTest, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[zcluster.Client]:
    """Whatever a test does, its history must be judged linearizable, also from a file."""
    assert restored(cluster)
    cluster.begin_test()
    with belonging_to(request.node, cluster), cluster.connect() as client:
        yield client
    cluster.assert_linearizable()
    cluster.save_history(tmp_path / "history.jsonl")
    checked = run(f"check {tmp_path}/history.jsonl")
    assert checked.exit_code == 0, checked.output


def run(line: str) -> Result:
    return CliRunner().invoke(root, line.split())


def test_keys_in_pages(client: zcluster.Client) -> None:
    for key in ("a", "p/1", "p/2", "p/3"):
        client.kv.put(key, b"")
    first = run("keys p/ --limit 2")
    assert (first.stdout, first.stderr) == ("p/1\np/2\n", "more keys follow: --after=p/2\n")
    last = json.loads(run("keys p/ --limit 1 --after=p/2 --json").stdout)
    assert (last["keys"], last["more"]) == ([{"key": "p/3"}], False)
    assert [run(f"keys --count {words}").stdout for words in ("", "p/", "--after p/1")] == ["4\n", "3\n", "2\n"]


def test_deleting_by_prefix_is_guarded(client: zcluster.Client) -> None:
    for key in ("a", "p/1", "p/2"):
        client.kv.put(key, b"")
    assert run("del --prefix=").exit_code == run("del a --dry-run").exit_code == 2
    assert run("del --prefix p/ --dry-run").stdout == "p/1\np/2\n"
    assert client.kv.count() == 3
    assert run("del --prefix p/").stderr == "deleted 2 keys\n"
    assert run("del --prefix= --yes").stderr == "deleted 1 key\n"


def test_ttls(client: zcluster.Client) -> None:
    def hours_left(key: str) -> int:
        return round(float(run(f"ttl {key}").stdout) / 3600)

    assert run("put k v --ttl 1d").exit_code == run("put forever v").exit_code == 0
    assert (hours_left("k"), run("ttl forever").stdout) == (24, "never\n")
    assert run("renew k --ttl 1w1h").exit_code == run("renew k").exit_code == 0
    assert hours_left("k") == 169
    assert [run(f"incr n --ttl {ttl}").stdout for ttl in ("2h", "9h")] == ["1\n", "2\n"]
    assert hours_left("n") == 2
    assert (run("ttl none").exit_code, run("renew none").exit_code, run("renew forever").exit_code) == (9, 9, 2)


def test_watch_has_a_line_for_each_change(client: zcluster.Client) -> None:
    first = client.kv.put("a", b"1")
    client.kv.put("b\n\x1b[31m\x9b", b"two\nlines")
    client.kv.delete("a")
    watch, odd = f"watch --since {first - 1} --limit", f'{first + 1}\tput\t"b\\n\\u001b[31m\\u009b"'
    assert run(f"{watch} 3").stdout == f"{first}\tput\ta\n{odd}\n{first + 2}\tdelete\ta\n"
    assert run(f"{watch} 1 b --values").stdout == f'{odd}\t"two\\nlines"\n'
    assert run(f"watch --since {first + 1} --limit 1 --values").stdout == f"{first + 2}\tdelete\ta\n"
    changes = [json.loads(line) for line in run(f"{watch} 3 --json").stdout.splitlines()]
    assert changes[0] == {"revision": first, "key": "a", "value": "1", "value_base64": "MQ=="}
    assert changes[2] == {"revision": first + 2, "key": "a", "value": None, "value_base64": None}


def test_watch_of_forgotten_changes_is_6(client: zcluster.Client) -> None:
    since = client.kv.revision()
    for number in range(40):  # not in a pipeline: the history keeps the latest batch whole, however long it is
        client.kv.put(f"k{number}", b"")
    assert run(f"watch --since {since} --limit 1").exit_code == 6


def test_watch_shows_previous_values_and_ends(client: zcluster.Client) -> None:
    since = client.kv.put("k", b"old") - 1
    client.kv.put("k", b"new")
    client.kv.delete("k")
    lines = run(f"watch --since {since} --previous --limit 3").stdout.splitlines()
    assert [line.split("\t", 1)[1] for line in lines] == ["put\tk\told", "put\tk\tnew\told", "delete\tk\t\tnew"]
    change = json.loads(run(f"watch --since {since + 1} --previous --limit 1 --json").stdout)
    assert (change["value"], change["previous"]) == ("new", "old")
    assert run("watch --timeout 10ms").exit_code == 7


def test_keys_that_expire_are_judged(client: zcluster.Client) -> None:
    client.kv.put("renewed", b"")
    with client.kv.watch() as changes:
        client.kv.increment("counted", ttl=0.1)
        client.kv.renew("renewed", 0.1)
        assert [changes.next(60).value for _ in range(3)] == [b"1", None, None]
    assert client.kv.list() == {}


def test_new_calls_in_transactions_pipelines_and_event_loops(
    client: zcluster.Client, cluster: ClusterUnderTest
) -> None:
    for batch in (client.kv.transaction(), client.kv.pipeline()):
        batch.put("p/1", b"1")
        batch.increment("p/2", ttl=3600)
        batch.renew("p/1", 3600)
        batch.list("p/", limit=1)
        batch.count("p/")
        batch.delete_prefix("p/")
        batch.list()
        batch.commit() if hasattr(batch, "commit") else batch.execute()
    only_counts = client.kv.transaction()
    only_counts.count()
    only_counts.commit()

    async def use() -> None:
        kv = client.aio.kv
        async with kv.watch("q") as changes:
            await kv.increment("q", ttl=3600)
            await changes.next(60)
        assert (await kv.count("q"), await kv.list("q"), await kv.delete_prefix("q")) == (1, {"q": b"1"}, 1)

    asyncio.run(use())
    kinds = [operation.kind for operation in cluster.history() if operation.client]
    assert (kinds.count("count"), kinds.count("delete_prefix"), kinds.count("transact")) == (2, 2, 1)
