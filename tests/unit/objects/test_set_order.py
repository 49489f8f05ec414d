"""A trial run reorders its sets, so that a method which relies on their order gives another result."""

import pickle

import pytest

from zcluster.objects.fold import _reorder_sets


@pytest.mark.medium
def test_reordered_set_has_the_same_members_and_pops_another():
    unchanged = 0
    for attempt in range(1_000):
        stored = pickle.dumps({f"seat {attempt} {number}" for number in range(30)})
        original, reordered = pickle.loads(stored), pickle.loads(stored)
        _reorder_sets(reordered)
        assert reordered == original
        unchanged += reordered.pop() == original.pop()
    assert unchanged <= 5  # a hash table's order cannot be chosen; about one set in 30,000 keeps its next member
