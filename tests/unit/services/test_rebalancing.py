"""Which calls are recalled from a busy replica, and when the replicas of a replaced release may end."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

from zcluster.base.types import SECOND
from zcluster.services.rebalancing import PATIENCE_NS, calls_to_recall
from zcluster.services.release import FOLLOW_UP_S, UNUSED, Release, Usage
from zcluster.services.routing import Target

NOW = 100 * SECOND


def call(age_ns=SECOND, is_queued=True):
    return Mock(sent_at_ns=NOW - age_ns, is_recalled=False, is_queued=lambda: is_queued)


def replica(*calls, is_free=False, progress=0):
    target = Target(0, "")
    target.gauge = SimpleNamespace(is_free=lambda: is_free, progress=lambda: progress)
    target.sent["work"] = dict.fromkeys(calls)
    return target


def recalled(*targets, window=2):
    return list(calls_to_recall(targets, {"work": window}, NOW))


def test_the_oldest_queued_call_moves_to_a_free_replica() -> None:
    running, older, newer = call(is_queued=False), call(), call()
    assert recalled(replica(running, older, newer), replica(is_free=True)) == [older]


def test_a_call_stays_if_it_is_new_or_collects_a_batch_or_no_replica_is_quicker() -> None:
    assert recalled(replica(call(PATIENCE_NS - 1)), replica(is_free=True)) == []
    assert recalled(replica(call(), is_free=True), replica(is_free=True)) == []
    assert recalled(replica(call()), replica(progress=NOW - SECOND + 1)) == []


def test_a_call_that_newer_ones_pass_moves_although_no_replica_is_free() -> None:
    passed = call()
    assert recalled(replica(passed), replica(progress=NOW - SECOND // 4)) == [passed]


def test_a_free_replica_gets_the_calls_of_one_other_and_half_of_an_unlimited_backlog() -> None:
    backlog = [call() for _ in range(10)]
    assert recalled(replica(*backlog), replica(call()), replica(is_free=True), window=0) == backlog[:5]


def test_a_release_lasts_until_all_services_have_retired_and_their_calls_have_ended() -> None:
    release = Release()
    release.report("Front", None)
    release.report("Scorer", UNUSED)
    assert not release.is_finished(0)
    release.report("Front", Usage(calls=1, earlier=1))
    assert not release.is_finished(1_000)
    release.report("Front", UNUSED)
    assert release.is_finished(1_001)


def test_calls_of_a_background_thread_do_not_keep_a_release_for_ever() -> None:
    release = Release()
    release.report("Scorer", Usage(calls=1, earlier=0))
    assert not release.is_finished(0)
    assert release.is_finished(FOLLOW_UP_S)
