"""A task option that is declared here, outside the package, works on a real cluster.

The declaration below is the client's whole side. The router's side is the gate in `tests.unit.tasks.toy_gate`.
"""

import asyncio
import os
import pickle
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest

import zcluster
from tests.integration.tasks.processes import TIMEOUT_S
from zcluster.base.types import MS
from zcluster.system import control
from zcluster.tasks import options

DELAY_MS = 50
HOUR_MS = 3_600_000


class ToyOptions(TypedDict, total=False):
    delay_ms: Annotated[
        int | None, options.TaskOption("milliseconds before the task may start", options.count, default=0)
    ]


@pytest.fixture(scope="module")
def client() -> Iterator[Any]:
    """A client, untyped because type checkers know only the package's own options."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(options, "DECLARED", dict(options.DECLARED))
        options.declare(ToyOptions)
        patch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "router": ("-m", "tests.unit.tasks.toy_gate")})
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=os.pathsep)
        with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as connected:
            connected.submit(abs, 0).result(TIMEOUT_S)  # the start of the runner must not pass for a delay
            yield connected


def now_ns(_: object = None) -> int:
    return time.monotonic_ns()


def test_task_is_held_while_later_ones_run(client: Any) -> None:
    delayed = client.options(delay_ms=HOUR_MS)
    held = delayed.options(name="held").submit(abs, -1)
    assert client.submit(abs, -2).result(TIMEOUT_S) == 2
    assert delayed.options(delay_ms=0).submit(abs, -3).result(TIMEOUT_S) == 3
    assert held.cancel()  # the only worker would otherwise have run it first


def test_every_way_to_submit_carries_the_option(client: Any) -> None:
    delayed = client.options(delay_ms=DELAY_MS)
    with zcluster.Executor(delayed) as executor, pickle.loads(pickle.dumps(delayed)) as unpickled:
        ways = {
            "submit": lambda: delayed.submit(now_ns).result(TIMEOUT_S),
            "map": lambda: min(delayed.map(now_ns, range(2), timeout=TIMEOUT_S)),
            "aio": lambda: asyncio.run(delayed.aio.submit(now_ns)),
            "executor": lambda: executor.submit(now_ns).result(TIMEOUT_S),
            "pickled client": lambda: unpickled.submit(now_ns).result(TIMEOUT_S),
        }
        for way, run in ways.items():
            run()  # connects and sends the function
            submitted_ns = now_ns()
            assert run() >= submitted_ns + DELAY_MS * MS, way


def test_bad_value_is_refused_in_the_client(client: Any) -> None:
    with pytest.raises(zcluster.InvalidInput, match="delay_ms"):
        client.options(delay_ms="soon")
