"""An `around` hook sees the outcome of a job that ends early."""

from __future__ import annotations

import asyncio

import pytest

from zcluster.jobs import hooks
from zcluster.jobs.workflow.journal import Replaced, Suspend


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(("ending", "seen"), [(Suspend, "commit"), (Replaced, "rollback"), (KeyError, "rollback")])
def test_a_workflow_that_waits_is_not_rolled_back(is_async, ending, seen):
    """Its steps are stored as done, so a rollback would lose their work."""
    events = []

    def transaction(run):
        try:
            yield
        except BaseException:
            events.append("rollback")
            raise
        events.append("commit")

    def job():
        raise ending

    nested = (("outer", transaction), ("inner", transaction))
    with pytest.raises(ending):
        if is_async:
            asyncio.run(hooks.await_within(nested, None, job))
        else:
            hooks.call_within(nested, None, job)
    assert events == [seen, seen]
