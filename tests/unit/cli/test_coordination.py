"""`lock` refuses invalid arguments, and `put` and `get` report revisions and ttls."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.unit.cli.conftest import FakeCluster, Run
from tests.unit.coordination.memory import KV, Store
from zcluster.cli.data.lock import lock


@pytest.fixture
def kv(cluster: FakeCluster) -> KV:
    """What the commands get, in place of the plain dictionary."""
    store: Any = KV(Store())
    cluster.client.kv = store
    return store  # type: ignore[no-any-return]


def test_lock_needs_a_command_that_exists(run: Run, kv: KV) -> None:
    assert run("lock", "a").exit_code == 2
    assert run("lock", "a", "--", "no-such-command").exit_code == 2
    assert kv.store.history == []


@pytest.mark.parametrize(
    ("words", "command"),
    [
        ("a grep -v x --json", "grep -v x --json"),
        ("--ttl 5 a --timeout=1 -qc default git log -- file", "git log -- file"),
        ("-cdefault a --ttl 5 -- true --help", "true --help"),
    ],
)
def test_lock_leaves_the_commands_options_alone(words: str, command: str) -> None:
    parameters = lock.make_context("lock", words.split()).params
    assert (parameters["name"], parameters["command"]) == ("a", tuple(command.split()))


def test_get_meta(run: Run, kv: KV) -> None:
    run("put", "a", "1")
    run("put", "a", "2")
    done = run("get", "a", "--meta")
    assert (done.stdout, done.stderr) == ("2", "revision 2\n")
    assert json.loads(run("get", "a", "--meta", "--json").stdout)["revision"] == 2
    assert run("get", "b", "--meta").exit_code == 9


def test_put_with_ttl(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    given: dict[str, Any] = {}
    monkeypatch.setattr(cluster.client.kv, "put", lambda key, value, **options: given.update(options) or 1)
    assert run("put", "a", "1", "--ttl", "500ms").exit_code == 0
    assert given["ttl"] == 0.5
