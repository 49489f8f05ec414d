"""Faults that last while a block runs: a single one, or a series.

    with cluster.during(isolate="leader"):               begins before the block, ends after it
    with cluster.during(kill="leader", every="1s"):      the same, repeated every second

`chaos` injects and ends the faults. However the block exits, all faults are over afterwards and the cluster is healthy
again. Threads: repeated faults are injected from a background thread.
"""

from __future__ import annotations

import threading
from contextlib import suppress
from itertools import count
from types import TracebackType
from typing import TYPE_CHECKING, Final

import msgspec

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

    def __enter__(self) -> During:
        try:
            self._begin(self._fault)
        except BaseException:
            self._injector.end()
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
        problems = self._injector.end()
        if error is not None and not isinstance(error, Exception):
            return  # Ctrl-C: the whole cluster goes
        problems += attempt(
            lambda: self._cluster.wait_healthy(HEALTHY_S, check_data=False), "the cluster did not become healthy again"
        )
        if error is not None:
            for problem in problems:
                error.add_note(f"zcluster: {problem}")
        elif problems:
            raise Degraded("; ".join(problems))

    def _go_on(self, calm_s: float) -> None:
        """End the first fault on time, then inject the following ones."""
        for number in count(2):
            self._over.wait(self._fault.lasts_s)
            self._injector.end()  # what cannot be ended now is tried again later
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
            self._injector.begin(fault, names)
        leads = f"{self._cluster.spec.leader_word} " if self._selector == LEADER else ""
        self.done.append(describe(fault, [leads + name for name in names]))
