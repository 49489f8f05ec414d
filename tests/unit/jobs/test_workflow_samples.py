"""The workflows that a release has stored go on. `workflow_samples` tells how each sample came about."""

from __future__ import annotations

import pytest

from tests.unit.jobs import workflow_samples as samples
from tests.unit.jobs.flows import DAY, HANDLE, effects, no_effects  # noqa: F401
from tests.unit.jobs.workflow_samples import load
from zcluster import job
from zcluster.client import steps
from zcluster.jobs.calls import single_job
from zcluster.jobs.model import records

pytestmark = pytest.mark.medium


def test_an_unfit_job_is_compensated_when_it_is_cancelled():
    life = load("unfit")
    assert (life.job().record.state, life.cancel()) == ("failed", True)
    assert (life.run_once(samples.trip).state, effects) == ("cancelled", ["cancel car"])


def test_an_unfit_job_goes_on_with_mended_code():
    life = load("unfit")
    life.retry()
    assert (life.finish(samples.trip), effects) == ("travelled", [])


@pytest.mark.parametrize(
    ("sample", "farewells"), [("restarted", ["farewell"]), ("inheriting", ["farewell"]), ("half undone", [])]
)
def test_inherited_compensations_run_newest_first_and_once(sample, farewells):
    life = load(sample)
    life.cancel()
    assert (life.finish(samples.subscription), effects) == ("cancelled: ", [*farewells, "revoke", "revoke"])


def test_a_renewed_job_has_no_inherited_compensations():
    life = load("renewed")
    assert (life.cancel(), life.job().record.state) == (True, "cancelled")


@pytest.mark.parametrize(("sample", "release"), [("backing off", "0.8.0"), ("eight tries", "0.7.0")])
def test_the_back_off_of_a_step_is_shown_and_can_be_ended(sample, release):
    life = load(sample, release)
    stored_at = life.seconds
    assert steps.run(life.client.kv, single_job.info(HANDLE)).awaits_retry
    assert samples.retry_now(life)
    life.run_once(samples.retrying)
    assert (effects, round(life.seconds - stored_at)) == (["charge"], 0)


def test_an_ended_back_off_stays_ended():
    life = load("woken")
    life.run_once(samples.retrying)
    assert (effects, round(life.seconds)) == (["charge"], 0)


@pytest.mark.parametrize("release", ["0.7.0", "0.8.0"])
def test_a_step_has_only_its_remaining_tries(release):
    life = load("eight tries", release)
    assert life.finish(samples.retrying) == "failed: ConnectionError: charge"
    assert (effects, round(life.seconds / DAY)) == (["charge"] * 2, 9)


def test_receives_that_have_run_out_still_count_toward_a_timeout():
    life = load("reminded")
    assert (life.finish(samples.reminding), effects, round(life.seconds)) == ("failed: TimeoutError", [3], 124)


def test_a_retry_credits_the_stored_call():
    assert (load("paid").finish(samples.paying), effects) == ("amex", [])


def test_an_equal_call_has_the_stored_digest():
    assert (load("greeted").finish(samples.greeting), effects) == ("Ada", [])


@pytest.mark.parametrize(
    ("sample", "before", "after"),
    [("abandoned", ["mail"], ["hotel"]), ("held repeat", [], ["hotel"]), ("held compensation", [], ["cancel car"])],
)
def test_the_note_of_an_abandoned_step_holds_its_saga_until_its_lease_ends(sample, before, after):
    life = load(sample, "0.9.0")
    stored_at = life.seconds
    while records.is_held(record := life.run_once(samples.insisting)):
        assert not effects
    assert (life.seconds - stored_at > 30) == (sample == "abandoned")
    assert (record.wait.step, effects) == ("(abandoned step)", before)
    (lease,) = (key for key in life.data if key.endswith("/lease"))
    life.client.kv.delete(lease)
    life.finish(samples.insisting)
    assert effects == before + after


@pytest.mark.parametrize(
    ("sample", "function", "effect"),
    [("held", samples.insisting, "mail"), ("held for an executor", samples.sending, "sent")],
)
def test_a_hold_that_has_begun_lasts_only_for_the_rest_of_its_time(sample, function, effect):
    life = load(sample, "0.10.0")
    stored_at = life.seconds
    assert records.is_held(life.job().record)
    while records.is_held(life.run_once(function)):
        assert not effects
    assert (effects, round(life.seconds - stored_at)) == ([effect], 21)


def test_a_compensation_that_has_outlasted_its_run_comes_first():
    life = load("late compensation", "0.9.0")
    life.cancel()
    assert (life.finish(samples.insisting), effects) == ("cancelled: ", ["cancel hotel", "cancel car"])


def test_an_early_workflow_and_its_new_child_may_wait_under_a_timeout():
    life = load("auction", "0.12.0")
    assert life.run_once(samples.auction).wait.step == "bid"
    assert life.run_once(samples.bid, job_id="bid").state == "waiting"
    assert steps.run(life.client.kv, single_job.cancel(single_job.Handle("default", "bid", ""), False))
    assert not effects


@pytest.mark.parametrize(
    ("release", "runner", "undone"), [("0.12.0", "runner", False), ("0.13.0", "new", False), ("0.13.0", "runner", True)]
)
def test_a_failing_replay_is_compensated_only_if_its_code_is_known_to_be_the_same(release, runner, undone):
    life = load("travelling", release)
    life.runner = runner
    assert life.finish(job(name="samples:faulty")(lambda: {}["car"])).startswith("failed: KeyError")
    assert effects == ["cancel car"] * undone


def test_a_stored_mark_keeps_a_caught_failure():
    assert (load("sold", "0.13.0").finish(samples.selling), effects) == ("invoice", ["ship"])


def test_a_stored_wait_for_a_child_cancels_it_before_the_compensation():
    life = load("booked", "0.13.0")
    life.cancel()
    assert (life.finish(samples.booking), life.job("trip").record.state) == ("cancelled: ", "cancelled")


def test_a_saga_whose_children_have_ended_goes_on_with_its_compensation():
    life = load("children ended", "0.13.0")
    assert [key for key in life.data if key.endswith("/outcome/children ended")]
    assert (life.finish(samples.unbooking), effects) == ("cancelled: ", ["cancel car"] * 2)
