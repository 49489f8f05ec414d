"""Faults that last while a block runs: a single one, or a series.

    with cluster.during(isolate="leader"):               begins before the block, ends after it
    with cluster.during(kill="leader", every="1s"):      the same, repeated every second

`chaos` injects and ends the faults. However the block exits, they are over afterwards. The cluster is then healthy
again, unless its network had faults before the block: those stay. Threads: a background thread injects repeated faults.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from types import TracebackType
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.admin.faults import NetworkFaults, links_of_isolation, stored_rules
from zcluster.admin.status.network import Network, describe_network
from zcluster.chaos.run import LEFT_ALONE_S, FaultInjector, attempt
from zcluster.chaos.schedule import LEADER, Fault, describe
from zcluster.errors import Degraded, Error, InvalidInput

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster

KINDS: Final = {"kill": "kill", "pause": "pause", "isolate": "partition", "slow": "slow", "flaky": "flaky"}
"""The keyword of each fault in `during`, and its kind in `chaos`."""
WHOLE_BLOCK_S: Final = 3600.0 - LEFT_ALONE_S
"""A network fault ends automatically after an hour, even if the test is killed."""
EVERY_S_MIN: Final = 0.05
HEALTHY_S: Final = 30.0


class During:
    """The context manager that `ClusterUnderTest.during` returns.

    Attributes:
        done: descriptions of the faults injected so far, such as `kill leader n2`.
    """

    def __init__(
        self, cluster: Cluster, kind: str, selector: str, every_s: float | None, lasts_s: float | None, amount: float
    ) -> None:
        if every_s is None and lasts_s is not None:
            raise InvalidInput("lasts requires every; a single fault lasts as long as the block")
        if every_s is not None:
            lasts_s = every_s / 2 if lasts_s is None else lasts_s
            if every_s < EVERY_S_MIN:
                raise InvalidInput(f"every must be at least {EVERY_S_MIN:g} s, not {every_s:g} s")
            if not 0 < lasts_s < every_s:
                raise InvalidInput(f"lasts must be above 0 s and less than every ({every_s:g} s), not {lasts_s:g} s")
        self.done: list[str] = []
        self._cluster = cluster
        self._selector = selector
        self._every_s = every_s
        self._fault = Fault(1, 0.0, lasts_s or WHOLE_BLOCK_S, KINDS[kind], (selector,), amount=amount)
        self._injector = FaultInjector(cluster)
        self._over = threading.Event()
        self._thread: threading.Thread | None = None
        self._hit: list[str] = []  # the nodes of the latest fault
        self._others = Network()  # the network's faults before it began
        self._lift_at_end: Callable[[], None] | None = None

    def __enter__(self) -> During:
        self._lift_at_end = None if self._network() == Network() else self._lift
        try:
            self._begin(self._fault)
        except BaseException:
            self._injector.end(self._lift_at_end)
            raise
        if self._every_s is not None:
            calm_s = self._every_s - self._fault.lasts_s
            self._thread = threading.Thread(target=self._go_on, args=(calm_s,), name="zcluster-faults", daemon=True)
            self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._over.set()
        if self._thread is not None:
            self._thread.join()
        problems = self._injector.end(self._lift_at_end)
        if error is not None and not isinstance(error, Exception):
            return  # Ctrl-C: the whole cluster goes
        problems += attempt(self._wait_recovered, "the cluster did not become healthy again")
        if error is not None:
            for problem in problems:
                error.add_note(f"zcluster: {problem}")
        elif problems:
            raise Degraded("; ".join(problems))

    def _network(self) -> Network:
        return describe_network(list(self._cluster.nodes), stored_rules(self._cluster.spec))

    def _lift(self) -> None:
        """End the latest fault of the network, and no other."""
        network = NetworkFaults(self._cluster.spec, self._cluster.replicas)
        if self._fault.kind == "slow":
            network.slow(self._hit, 0)
        elif self._fault.kind == "flaky":
            network.flaky(self._hit, 0)
        else:
            for direction in ("out", "in"):
                if links := links_of_isolation(network.names, self._hit, direction) - set(self._others.cuts):
                    network.allow(sorted(links))
            for drop in self._others.drops:
                if drop.sender in self._hit or drop.receiver in self._hit:
                    network.drop([(drop.sender, drop.receiver)], drop.kinds, drop.from_index)

    def _wait_recovered(self) -> None:
        if self._network() == Network():
            self._cluster.wait_healthy(HEALTHY_S, check_data=False)
            return
        for name in self._hit:  # a cluster with a fault is never healthy
            self._cluster.wait(name, HEALTHY_S)

    def _go_on(self, calm_s: float) -> None:
        """End the first fault on time, then inject the following ones."""
        for number in count(2):
            self._over.wait(self._fault.lasts_s)
            self._injector.end(self._lift)  # what cannot be ended now is tried again later
            if self._over.wait(calm_s):
                return
            with suppress(Error):  # for example, there is no leader at this moment
                self._begin(msgspec.structs.replace(self._fault, number=number))

    def _begin(self, fault: Fault) -> None:
        """Inject one fault.

        Raises:
            Error: The fault's target cannot be found, or the fault cannot be injected.
        """
        names = self._injector.find(fault) if self._selector == LEADER else self._cluster.resolve(self._selector)
        if fault.kind == "kill" and not all(name in self._cluster.nodes for name in names):
            self._cluster.kill(",".join(names))  # workers and routers come back by themselves
        else:
            self._hit, self._others = names, self._network()
            self._injector.begin(fault, names)
        leads = f"{self._cluster.spec.leader_word} " if self._selector == LEADER else ""
        self.done.append(describe(fault, [leads + name for name in names]))
