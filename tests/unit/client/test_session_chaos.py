"""Each operation gets exactly one correct result despite lost replies, leader changes and evicted sessions."""

from __future__ import annotations

import pytest

from tests.depth import deep
from tests.unit.client.unreliable_cluster import SECOND, World
from zcluster.base import wire
from zcluster.errors import NoQuorum, Timeout, Unknown


@pytest.mark.parametrize("block", range(deep(3)))
@pytest.mark.medium
def test_each_operation_gets_one_true_result(block: int) -> None:
    for seed in range(block * 25, block * 25 + 25):
        world = World(seed)
        world.run()
        session = world.session
        assert len(world.results) == world.submitted, f"seed {seed}"
        assert not (session._attempts or session._writes.in_flight or session._writes.count), f"seed {seed}"
        applied = wire.decode(world.machine.query([[wire.OP_GET, "k"]]))[0] or b""
        marks = applied.split(b";")[:-1]
        assert len(marks) == len(set(marks)), f"seed {seed}: applied twice"
        for (what, number), value in world.results.items():
            done = str(number).encode() in marks
            if what == "get":
                assert value is None or type(value) in (bytes, Timeout), f"seed {seed}"
            elif isinstance(value, NoQuorum):
                assert not done, f"seed {seed}: {number} was said not to be applied"
            elif not isinstance(value, Unknown):
                new_value = value if what == "append" else value[0]
                assert done, f"seed {seed}: {number} was said to be applied"
                assert applied.startswith(new_value), f"seed {seed}"
                assert new_value.endswith(f"{number};".encode()), f"seed {seed}"


def test_without_trouble_everything_succeeds() -> None:
    world = World(1)
    world.trouble = 0.0
    world.elect = lambda: None  # type: ignore[method-assign]
    world.run()
    assert not [value for value in world.results.values() if isinstance(value, Exception)]
    assert world.now < 12 * SECOND
