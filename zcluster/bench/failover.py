"""Measure an outage: the time from a fault of the leader to the first acknowledgement of a write sent after it.

    leader   ..... fault, in force
    probe                        put ........acknowledged
                   |<-------- outage ------->|

The other nodes notice a kill at once. A paused or isolated leader is only silent, so they wait for an election timeout.

`bench`, `demo` and `benchmarks/` all use this probe. The load cannot tell the time: a light one is idle for long, and
a heavy one still collects earlier answers after the fault. So the probe has a process and a client of its own.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

import zcluster
from zcluster.bench import variants
from zcluster.bench.loops import PAUSE_AFTER_ERROR_S, STALL_NS, Load, Result, drive
from zcluster.bench.processes import CLIENT_MODULES, Call, Caller, OneCall, calling_once
from zcluster.bench.scratch import PREFIX, PRIVATE_PREFIX
from zcluster.bench.timeline import read_events
from zcluster.bench.workload import KvWork, kv_operation
from zcluster.config import Settings
from zcluster.errors import Error
from zcluster.host import platform
from zcluster.system.process import open_owner, owner_text

KILL: Final = "kill"
FAULT_WORDS: Final = {KILL: "killed", "pause": "paused", "isolate": "isolated"}
"""The faults of a leader. The event log has the first two under these words."""
DEFINITIONS: Final = {KILL: "kill_to_first_write", "pause": "pause_to_first_write", "isolate": "isolate_to_first_write"}
"""The name of each measurement in a saved result."""
PROBE_KEY: Final = f"{PREFIX}probe"
RECOVERY_S_MAX: Final = 25.0
RECOVERY_TIMEOUTS_MAX: Final = 5
"""The probe gives up after RECOVERY_S_MAX or this many election timeouts, whichever is longer."""
WARMUP_S: Final = 0.3
BEFORE_S: Final = 0.5
AFTER_S: Final = 1.0
AFTER_TIMEOUTS: Final = 2
"""The load goes on for AFTER_S after a kill, and for this many election timeouts more after another fault."""
RESUME_MS: Final = 100
"""The load may take this much longer than the probe to be served again, beside two of its own round trips."""


def fault_words(faults: Iterable[str]) -> str:
    """Say what is done to the leaders, as in "killed or paused"."""
    return " or ".join(dict.fromkeys(FAULT_WORDS[fault] for fault in faults))


class Outage(NamedTuple):
    """The length of an outage in `ms`, and the result of the load that ran meanwhile.

    Unless it `has_ended` before the probe gave up, `ms` is a lower bound.
    """

    ms: float
    result: Result
    has_ended: bool = True
    was_leader: bool = True
    fault: str = KILL
    was_replaced: bool = True

    def warning(self) -> str | None:
        """Return a warning if `ms` is not the time without service."""
        if not self.has_ended:
            return f"service did not return, so {self.ms:,.0f} ms is only a lower bound"
        if not self.was_leader:
            return f"another node had taken over before the fault, so {self.ms:,.0f} ms is not the time of a failover"
        if not self.was_replaced:
            return f"no other node took over, so {self.ms:,.0f} ms is not the time of a failover"
        if self.result.stall_s * 1000 > self.ms + RESUME_MS + 2 * self.result.latency.p50 / 1000:
            return f"apart from the outage of {self.ms:,.0f} ms, no request succeeded for {self.result.stall_s:.1f} s"
        if self.result.latency.max / 1000 > self.ms + STALL_NS / 1e6:
            return (
                f"service returned after {self.ms:,.0f} ms, but a request waited {self.result.latency.max / 1e6:.1f} s"
            )
        return None


class Probe:
    """Times one fault of the process `pid`. `probing` provides it."""

    def __init__(self, directory: Path, pid: int, fault: str, write: OneCall, limit_s: float) -> None:
        self._directory = directory
        self._pid = pid
        self._fault = fault
        self._write = write
        self._asked_ns = 0
        self.limit_s = limit_s
        if fault == KILL:  # its process waits for the exit by itself, since this outage is so short
            write.begin()

    def strike(self, inject: Callable[[], object]) -> None:
        """Call `inject`, which must return only once the fault is in force."""
        self._asked_ns = time.perf_counter_ns()
        inject()
        if self._fault != KILL:
            self._write.begin()

    def outage_ms(self) -> float | None:
        """Wait for the acknowledgement after `strike`. Return None if `limit_s` has passed without one."""
        acknowledged_ns: int | None = self._write.result(self.limit_s)
        if acknowledged_ns is None:
            return None
        struck_ns = self._asked_ns
        for event in read_events(self._directory):  # a supervisor sends the signal later than it is asked to
            if event["event"] == FAULT_WORDS[self._fault] and event.get("pid") == self._pid:
                struck_ns = max(struck_ns, event["monotonic_ns"])
        return max(0, acknowledged_ns - struck_ns) / 1e6

    def leader_at_strike(self) -> str | None:
        """Return the node that the event log names as the last leader before `strike`."""
        leader = None
        for event in read_events(self._directory):
            # A leader that wakes from a pause may log `resumed` before it learns that it was replaced.
            if event["event"] == "leader" and not event.get("resumed") and event["monotonic_ns"] < self._asked_ns:
                leader = event.get("node")
        return leader

    def has_successor(self, leader: str) -> bool:
        """Return whether the event log names another leader after `strike`."""
        later = [event for event in read_events(self._directory) if event["monotonic_ns"] > self._asked_ns]
        return any(event["event"] == "leader" and event.get("node") != leader for event in later)


@contextmanager
def probing(cluster: Any, node: Any, fault: str = KILL) -> Iterator[Probe]:
    """Provide a probe that is connected to the cluster, and is ready for a fault of the node's replica."""
    pid = node.pid
    if pid is None:
        raise Error(f"{node.name} has exited before it was to be {FAULT_WORDS[fault]}; measure again")
    limit_s = max(RECOVERY_S_MAX, RECOVERY_TIMEOUTS_MAX * cluster.spec.settings.election_timeout_ms / 1000)
    connect = partial(_connect_probe, cluster.directory, owner_text(pid) if fault == KILL else None, limit_s)
    with calling_once(Caller(connect, CLIENT_MODULES)) as write:
        yield Probe(cluster.directory, pid, fault, write, limit_s)


@contextmanager
def _connect_probe(directory: Path, exiting: str | None, limit_s: float, number: int) -> Iterator[Call]:
    """Provide the probe's write. It first waits for the exit of the process `exiting`, if there is one."""
    pidfd = None if exiting is None else open_owner(exiting)

    def write() -> int | None:
        if pidfd is not None:
            platform.has_exited(pidfd, None)
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline:
            with suppress(Error):
                client.kv.put(PROBE_KEY, b"", timeout=max(PAUSE_AFTER_ERROR_S, deadline - time.monotonic()))
                return time.perf_counter_ns()
            time.sleep(PAUSE_AFTER_ERROR_S)
        return None

    with zcluster.connect(directory) as client:
        client.kv.put(PROBE_KEY, b"")  # opens the connection and the session
        yield write


def load_seconds(fault: str, settings: Settings) -> float:
    """Return how long the load around one fault is measured."""
    return BEFORE_S + AFTER_S + (0 if fault == KILL else AFTER_TIMEOUTS * settings.election_timeout_ms / 1000)


def strike_under_load(
    cluster: Any, client: Any, load: Load, work: KvWork, leader: Any, inject: Callable[[], object], fault: str = KILL
) -> Outage:
    """Run the load for a short time, and let `inject` put the fault on the node `leader` meanwhile."""
    duration_s = load_seconds(fault, cluster.spec.settings)
    load = msgspec.structs.replace(load, duration_s=duration_s, warmup_s=min(load.warmup_s, WARMUP_S), requests=None)

    async def load_and_strike() -> Result:
        running = asyncio.create_task(drive("kv", load, kv_operation(client.aio.kv, work, PRIVATE_PREFIX), {}))
        await asyncio.sleep(load.warmup_s + BEFORE_S)
        await asyncio.to_thread(probe.strike, inject)
        return await running

    with probing(cluster, leader, fault) as probe:
        result = asyncio.run(load_and_strike())
        outage_ms = probe.outage_ms()
    if outage_ms is None:
        return Outage(probe.limit_s * 1000, result, has_ended=False, fault=fault)
    was_leader = probe.leader_at_strike() in (leader.name, None)
    was_replaced = fault == KILL or probe.has_successor(leader.name)  # a proposer with an accept quorum of 1 goes on
    return Outage(outage_ms, result, was_leader=was_leader, fault=fault, was_replaced=was_replaced)


def fail_leader(cluster: Any, client: Any, load: Load, work: KvWork, delay_ms: float = 0, fault: str = KILL) -> Outage:
    """Measure the outage after a fault of the leader under load. Then end the fault, and wait until all are healthy."""
    if work.consistency != "linearizable":  # such reads can succeed without a leader, and would hide the outage
        work = msgspec.structs.replace(work, read_ratio=0.0)
    leader = cluster.wait_leader()
    injections = {KILL: leader.kill, "pause": leader.pause, "isolate": partial(cluster.isolate, leader.name)}
    outage = strike_under_load(cluster, client, load, work, leader, injections[fault], fault)
    if fault == "pause":
        leader.resume()
    if delay_ms or fault == "isolate":  # a cluster with a delay does not count as healthy
        cluster.heal()
    if fault == KILL:
        leader.start()
    cluster.wait_healthy()
    if delay_ms:
        variants.delay_messages(cluster, delay_ms)
    return outage
