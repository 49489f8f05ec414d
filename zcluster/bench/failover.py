"""Measure the outage after a fault on the leader: a load runs, the fault strikes, and the load reports its gap.

    load     ...put..put..put              put..put..put..put ...
                          |<-- outage -->|
                          fault, timed just before the signal

The caller supplies the fault and its repair (`strike`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.bench import variants
from zcluster.bench.loops import STALL_NS, Load, Result, drive
from zcluster.bench.scratch import PRIVATE_PREFIX
from zcluster.bench.workload import KvWork, kv_operation


class Outage(NamedTuple):
    """The length of an outage in `ms`, as `outage_ms` computes it, and the result of the load that ran meanwhile.

    Unless it `has_ended` before the load did, `ms` is a lower bound.
    """

    ms: float
    result: Result
    has_ended: bool = True

    def warning(self) -> str | None:
        """Return a warning if `ms` is not all of the time without service."""
        if not self.has_ended:
            return f"the load ended before service was seen to return, so {self.ms:,.0f} ms is only a lower bound"
        if self.result.stall_s * 1000 > self.ms + UNDER_WAY_NS / 1e6:
            return f"apart from the outage of {self.ms:,.0f} ms, no request succeeded for {self.result.stall_s:.1f} s"
        if self.result.latency.max / 1000 > self.ms + STALL_NS / 1e6:
            return (
                f"service returned after {self.ms:,.0f} ms, but a request waited {self.result.latency.max / 1e6:.1f} s"
            )
        return None


async def strike_under_load(
    client: Any, load: Load, work: KvWork, before_s: float, strike: Callable[[], None]
) -> Outage:
    """Load for `load.duration_s`, and strike after `before_s` of it.

    Args:
        load: with a `gap_ms` below every outage that is to be seen.
        strike: called once, in a thread; it sends its signal before it does anything that takes time.
    """
    assert load.gap_ms > 0 and before_s < load.duration_s
    running = asyncio.create_task(drive("kv", load, kv_operation(client.aio.kv, work, PRIVATE_PREFIX), {}))

    def timed() -> int:
        struck_ns = time.perf_counter_ns()
        strike()
        return struck_ns

    try:
        await asyncio.sleep(load.warmup_s + before_s)
        struck_ns = await asyncio.to_thread(timed)
        result = await running
    finally:
        running.cancel()
    has_ended = result.last_success_ns > struck_ns + UNDER_WAY_NS
    if result.errors and result.slices[-1].end_ns - result.last_success_ns >= STALL_NS:
        has_ended = False  # those successes came before a late signal, or the service did not last
    return Outage(outage_ms(result.gaps, struck_ns), result, has_ended)


WARMUP_S = 0.3
"""The load has new connections, whose first requests would look like an outage."""
BEFORE_S = 0.5
AFTER_S = 1.0
GAP_MS = 0.5
"""No outage is that short: a new leader writes to its disk before anything is answered."""


def kill_leader(cluster: Any, client: Any, load: Load, work: KvWork, delay_ms: float = 0) -> Outage:
    """Kill the leader under load, and measure the outage. Then restart it, and wait until all are healthy."""
    leader = cluster.wait_leader()
    if work.consistency != "linearizable":  # such reads can succeed without a leader, and would hide the outage
        work = msgspec.structs.replace(work, read_ratio=0.0)
    load = msgspec.structs.replace(
        load, duration_s=BEFORE_S + AFTER_S, warmup_s=min(load.warmup_s, WARMUP_S), gap_ms=GAP_MS, requests=None
    )
    outage = asyncio.run(strike_under_load(client, load, work, BEFORE_S, leader.kill))
    if delay_ms:  # a cluster with a delay does not count as healthy, and the node would start without one
        cluster.heal()
    leader.start()
    cluster.wait_healthy()
    if delay_ms:
        variants.delay_messages(cluster, delay_ms)
    return outage


UNDER_WAY_NS: Final = 100_000_000
"""Answers that were already on their way at a fault have arrived by then."""


def outage_ms(gaps: Sequence[tuple[int, int]], fault_ns: int) -> float:
    """Return the time from `fault_ns` to the end of the longest gap in service that the fault can have caused.

    Not the first gap, because answers that were under way arrive just after the fault; and none that begins later than
    those, because a short outage must not be confused with some other stall of the run.

    >>> outage_ms([(0, 9_000_000), (10_000_000, 12_000_000), (12_000_000, 90_000_000)], fault_ns=11_000_000)
    79.0
    >>> outage_ms([(1_000_000, 15_000_000), (500_000_000, 530_000_000)], fault_ns=1_000_000)
    14.0
    """
    after = [gap for gap in gaps if gap[1] > fault_ns and gap[0] <= fault_ns + UNDER_WAY_NS]
    if not after:
        return 0.0
    longest = max(after, key=lambda gap: gap[1] - gap[0])
    return (longest[1] - fault_ns) / 1e6
