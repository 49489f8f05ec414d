"""Read and commit the batches of a consumer group."""

from __future__ import annotations

import pytest

import zcluster
from zcluster.apps.consuming import MemberLoop
from zcluster.apps.parts import declaration_of
from zcluster.client.steps import Sleep, run
from zcluster.streams.groups import blame
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.member import Member, Options

WATCHDOG_S = 30
KEYS = Keys("orders", "billing")


def offsets(batch) -> list[int]:
    return [record.offset for record in batch]


def drain(group) -> list[int]:
    """Commit everything that is left, and return its offsets."""
    committed = []
    while group.lag():
        batch = group.next(WATCHDOG_S)
        batch.commit()
        committed += offsets(batch)
    return committed


def deploy(client, function, deploy_id="first"):
    """Run a function as a deployed consumer until the group has no lag or waits. Return the reasons of its failures."""
    consumer = declaration_of(zcluster.consumer("orders", group="billing", attempts=2, dead_letters="dead")(function))
    failures = []

    def tell(note):
        if note.event == "failed":
            failures.append(note.text)
        if note.event in ("committed", "failed", "idle"):
            info = client.stream("orders").group("billing").info()
            if not info.lag or any(not blocked.attempts for blocked in info.blocked):
                loop.leave()

    loop = MemberLoop(client, consumer, function, tell, deploy_id)
    loop.run()
    return failures


class Clock(blame.Host):
    """Virtual time, which passes only while a recipe sleeps."""

    now = 0.0

    def time_ms(self) -> int:
        return round(1000 * self.now)

    def member(self, client) -> Member:
        return Member(client, KEYS, Options(None, 3, None, 256, 10), lambda: self.now, self)

    def run(self, client, steps):
        def without_sleep():
            step = next(steps)
            while True:
                self.now += step.seconds + 1e-6 if isinstance(step, Sleep) else 0
                try:
                    result = None if isinstance(step, Sleep) else (yield step)
                except Exception as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(result)

        with pytest.raises(RuntimeError) as ended:  # StopIteration inside a generator
            run(client.kv, without_sleep())
        return ended.value.__cause__.value
