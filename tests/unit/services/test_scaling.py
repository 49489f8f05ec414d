"""The number of replicas that a load needs."""

from zcluster.services.scaling import Scaler, Scaling


def counts(scaling: Scaling, loads: list[float], count: int = 0) -> list[int]:
    """Observe one load each half second."""
    scaler, found = Scaler(scaling, count, 0.0), []
    for step, load in enumerate(loads):
        scaler.observe(load, step / 2)
        found.append(scaler.count)
    return found


def test_the_first_replica_starts_at_once_and_others_after_a_second() -> None:
    assert counts(Scaling(0, 4, 2, 30), [0, 6, 6, 6, 100, 100, 100]) == [0, 1, 1, 3, 3, 3, 4]


def test_a_short_peak_adds_no_replica() -> None:
    assert counts(Scaling(1, 4, 1, 30), [9, 1, 9, 9, 0.5, 9]) == [1] * 6


def test_each_replica_ends_when_it_has_not_been_needed_for_the_idle_time() -> None:
    assert counts(Scaling(0, 4, 1, 1), [3, 2, 2, 0.001, 0, 0, 0], count=3) == [3, 3, 2, 2, 1, 0, 0]


def test_a_fixed_number_never_changes() -> None:
    assert counts(Scaling(2, 2, 1, 0), [0, 50, 50, 50, 0, 0]) == [2] * 6
