"""Scenarios in which the router or a worker stops cleanly, under calls that must not run twice. None may be lost."""

from __future__ import annotations

from tests.unit.tasks.simulation.kernel import kernel
from tests.unit.tasks.simulation.scenario import Scenario
from tests.unit.tasks.simulation.world import Client
from zcluster.base.types import MS
from zcluster.tasks import protocol as p
from zcluster.tasks.running import FINISH

FEATURES = ("cancel", "large", "output", "priority")
STOP_GAP_NS = 400 * MS
"""As in a rolling restart, a process is back before the next one stops."""


class StopScenario(Scenario):
    def __init__(self, seed):
        super().__init__(seed)
        rng = self.rng
        self.features = rng.sample(FEATURES, rng.randint(0, 2))
        self.faults = []
        self.phases = [phase for phase in self.phases if phase != self.meeting]
        self.stops = rng.choices(["router", "worker"], k=rng.randint(1, 3))

    def __str__(self):
        return ", ".join([*self.features, *(f"stop {role}" for role in self.stops)])

    def draw_calls(self, client, count, is_map=False):
        calls = super().draw_calls(client, count, is_map)
        for call in calls:
            call.flags = p.AT_MOST_ONCE
        return calls

    def program(self, name):
        client = Client(name)
        for _ in range(self.rng.randint(2, 4)):
            self.rng.choice(self.phases)(client)
            if self.rng.random() < 0.6:
                client.wait(client.futures)
        client.finish()

    def _plan_fault(self, index):
        """Stop the next process a moment after one of the next starts of calls."""
        if index < len(self.stops):
            oracle, delay_ns = self.world.oracle, kernel.draw_ns(6 * MS)
            start = len(oracle.runs) + self.rng.randint(1, 30)
            oracle.at_start[start] = lambda: kernel.after(delay_ns, self._stop, index)

    def _stop(self, index):
        world, role = self.world, self.stops[index]
        process = self.rng.choice(kernel.living(role))
        world.oracle.reached[f"a clean stop of a {role}"] += 1
        world._calm_at = kernel.now + 10 * STOP_GAP_NS
        if role == "router":
            world.router.stop()
        else:
            kernel.send_signal(process, FINISH)
        process.on_exit.append(lambda: kernel.after(STOP_GAP_NS, self._plan_fault, index + 1))
