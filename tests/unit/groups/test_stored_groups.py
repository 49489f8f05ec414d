"""The groups that a release has stored go on. `write_samples` tells how each sample in tests/data came about."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import zcluster
from tests.unit.groups import memory
from tests.unit.groups.consuming import KEYS, WATCHDOG_S, deploy, drain, offsets
from zcluster.apps.consuming import MemberLoop
from zcluster.apps.parts import declaration_of
from zcluster.client.steps import run
from zcluster.streams.groups import admin

SAMPLES = Path(__file__).parents[2] / "data" / "groups-0.13.0.json"


def with_orders():
    client = memory.Client(memory.Store())
    client.stream("orders").append_all([b""] * 5)
    return client


def fail_after_a_transaction(batch):
    first = batch[0]
    with batch.transaction() as step:
        step.increment(f"billed/{first.offset}")
    raise ValueError("no second one")


def run_for_one_batch(client, function, deploy_id):
    def consume(batch):
        loop.leave()
        function(batch)

    consumer = declaration_of(zcluster.consumer("orders", group="billing")(consume))
    loop = MemberLoop(client, consumer, consume, lambda note: None, deploy_id)
    loop.run()


def write_samples():
    def keys_of(client):
        return {key: value.decode() for key, value in client.kv.list(KEYS.prefix).items()}

    stopped, through, joined = with_orders(), with_orders(), with_orders()
    deploy(stopped, fail_after_a_transaction)
    run_for_one_batch(through, lambda batch: batch.commit(through=batch[1]), "first")
    with joined.stream("orders").group("billing") as group:
        group.next(WATCHDOG_S).commit()
        samples = {"stopped": keys_of(stopped), "through": keys_of(through), "joined": keys_of(joined)}
    SAMPLES.write_text(json.dumps(samples, indent=1) + "\n")


def load(sample):
    client = with_orders()
    for key, value in json.loads(SAMPLES.read_text())[sample].items():
        client.kv.put(key, value.encode())
    return client


def test_a_stored_stopped_partition_waits_until_it_is_resumed():
    with load("stopped").stream("orders").group("billing") as group:
        assert group.lag() == 5
        with pytest.raises(zcluster.Timeout):
            group.next(0)
        assert group.resume(0, repeat=True) == 5
        assert drain(group) == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(("deploy_id", "lag"), [("first", 3), ("second", 0)])
def test_a_stored_commit_with_through_keeps_the_returns_of_its_deploy_from_committing(deploy_id, lag):
    client, seen = load("through"), []
    run_for_one_batch(client, lambda batch: seen.extend(offsets(batch)), deploy_id)
    assert (seen, client.stream("orders").group("billing").lag()) == ([2, 3, 4], lag)


def test_a_stored_member_keeps_the_time_at_which_it_joined():
    (member,) = run(load("joined").kv, admin.read_state(KEYS)).members.values()
    assert member.joined_ms == 1_800_000_000_000
