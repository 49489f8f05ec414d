"""A runner without tracing can run a task that carries a trace context."""

import pytest

from zcluster.tasks.protocol import TRACED
from zcluster.tasks.shipping import calls, payload
from zcluster.tasks.shipping.traced import add_carrier


@pytest.mark.parametrize("arguments", [(), (b"small",), (bytearray(1 << 20),)], ids=["none", "inline", "in buffers"])
def test_a_carrier_does_not_change_the_arguments(arguments):
    data, buffers, flags = add_carrier(*payload.dump(arguments), 0, b"carrier")
    outcome = calls.run_call(lambda *received: received == arguments, data, buffers, flags & ~TRACED)
    assert payload.outcome(*outcome) == (True, None)
