"""Scenarios with the submits and maps of executors, whose calls run at most once, also on loans and in split chunks."""

from __future__ import annotations

import msgspec

from tests.unit.tasks.simulation.looping import Strikes
from tests.unit.tasks.simulation.pooled import KILLS
from tests.unit.tasks.simulation.scenario import FAULTS, Scenario
from tests.unit.tasks.simulation.world import Client
from zcluster.base.types import MS
from zcluster.tasks import protocol as p

FEATURES = ("cancel", "end", "large", "output", "poison", "priority", "raise", "timeout")
STOPS = [("stop", "worker")]


class ExecutorScenario(Strikes, Scenario):
    """All clients belong to one program, so they share its runners. A worker that stops cleanly must fail no call."""

    def __init__(self, seed):
        super().__init__(seed)
        rng = self.rng
        self.features = rng.sample(FEATURES, rng.choice([0, 0, 1, 2, 3]))
        self.programs = rng.choice([1, 2, 2])
        self.phases = rng.choices([self.burst, self.round_trips, self.round_trips, self.map, self.map_loop], k=2)
        self.faults = rng.choices(rng.sample(FAULTS + KILLS, 2), k=rng.choice([0, 0, 1, 2, 4]))
        self.draw_strikes()
        if rng.random() < 0.2:
            self.faults = STOPS * rng.randint(0, 2)
            self.strikes[:] = [(*STOPS[0], moment) for *_, moment in self.strikes]
        if self.strikes:
            self.machine.balance = "auto"

    def program(self, name):
        self.arm_strikes()
        client = Client("A")
        for _ in range(self.rng.randint(2, 5 - self.programs)):
            self.rng.choice(self.phases)(client)
            if self.rng.random() < 0.6:
                client.wait(client.futures)
        client.wait(client.futures)
        client.sleep(1500 * MS)  # the router, even after a pause, would keep a later verdict on a loaned task
        client.finish(retires=self.rng.random() < 0.3)

    def draw_calls(self, client, count, is_map=False):
        calls = super().draw_calls(client, count, is_map)
        for call in calls:
            call.options = msgspec.structs.replace(call.options, retries=0, backoff_ns=0)
            call.flags = p.AT_MOST_ONCE
        return calls
