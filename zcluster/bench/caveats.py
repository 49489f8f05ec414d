"""The conditions that bend a result, each as a sentence. `other_work` adds a busy machine."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from zcluster.bench.loops import Result
from zcluster.bench.timeline import events_during
from zcluster.events import Event
from zcluster.system.mounts import IN_MEMORY, file_system

FAULTS: Final = {
    "died": "{} exited",
    "paused": "{} was paused",
    "election": "{} began an election",
    "partition": "the network was partitioned",
    "drop": "links were made to drop messages",
    "slow": "links were slowed",
    "flaky": "links were made flaky",
    "setting_changed": "a setting was changed",
    "membership": "the members changed",
}
GENERATOR_LIMIT: Final = "the load generator was the limit, so the cluster may do more"
OVERLOAD: Final = "the cluster completed fewer than"
SHORTFALL: Final = 0.02
"""An open loop has kept up if it lacks no more than this share of its requests."""
GENERATOR_FULL: Final = 0.9
GENERATOR_BUSY: Final = 0.5
"""From this share of a core on, the generator's cost per request says how many it could send."""
CALLS_MIN: Final = 10
OWN_DELAY: Final = 0.25
"""An open loop gets a warning if sending late accounts for more than this share of its p50 or p99."""


def caveats_of(result: Result, directory: Path, events: Sequence[Event]) -> Iterator[str]:
    """Yield the caveats of a run on the cluster in `directory`, which has logged `events`."""
    if result.kind != "tasks" and (kind := file_system(directory)) in IN_MEMORY:
        yield f"the cluster's files are in memory ({kind}), where a sync costs nothing; set ZCLUSTER_HOME to a disk"
    faults = [
        FAULTS[event["event"]].format(event.get("process") or event.get("node"))
        for event in events_during([result], events, result.settings.get("warmup_s", 0))
        if event["event"] in FAULTS
    ]
    if faults:
        yield f"during the measurement, {', '.join(dict.fromkeys(faults))}"
    if limit := limit_of(result) or _own_delay(result):
        yield limit
    plain_per_s = result.rates.get("plain_loop_per_s")
    if (
        plain_per_s
        and result.mode == "closed"
        and result.callers < result.settings["workers"] * result.settings["nodes"]
    ):
        options = "--requests and --callers" if result.settings.get("requests") == result.callers else "--callers"
        yield f"there are more workers than callers, so some were idle; raise {options}"
    if "requests" in result.settings:
        yield from _of_requests(result, result.settings["requests"])
    elif plain_per_s and plain_per_s * result.settings["duration_s"] < CALLS_MIN:
        yield f"a worker finishes fewer than {CALLS_MIN} calls in one run, so the figures are coarse; raise --duration"
    elif result.mode == "closed" and result.settings.get("warmup_s") and _has_few_bursts(result):
        yield "the answers came in a few bursts, so the throughput is coarse; raise --duration"


def _of_requests(result: Result, requests: int) -> Iterator[str]:
    if result.operations + result.errors < requests:
        yield f"the run ended before all {requests:,} requests were sent"
    elif result.mode == "closed" and requests < CALLS_MIN * result.callers:
        yield f"a caller sends fewer than {CALLS_MIN} requests, so the figures are coarse; raise --requests"


def _own_delay(result: Result) -> str | None:
    """Say that an open loop has sent late, unless it had to wait for the cluster's answers."""
    if result.service is None or result.held_at or not result.operations:
        return None
    for name in ("p50", "p99"):
        if getattr(result.service, name) < (1 - OWN_DELAY) * getattr(result.latency, name):
            return f"the load generator's own delay is over {OWN_DELAY:.0%} of {name}; the service time leaves it out"
    return None


def _has_few_bursts(result: Result) -> bool:
    """Return whether one batch of answers more or less in the window would change the throughput by a tenth."""
    is_mostly_silent = 2 * sum(each.count > 0 for each in result.slices) < len(result.slices)
    return is_mostly_silent and result.latency.p50 / 1e6 > result.seconds / CALLS_MIN


def has_kept_up(result: Result) -> bool:
    """Return whether an open loop has reached its rate: overall or, if it has lost nothing, in its second half."""
    rate = result.settings.get("rate")
    if rate is None:
        return False

    def suffices(count: float, seconds: float) -> bool:
        return bool(rate * seconds - count <= max(2, SHORTFALL * rate * seconds))

    # The time of a number of requests includes the last answer, which takes at least as long as the fastest one.
    answer_s = min(result.histogram, default=0) / 1e9 if "requests" in result.settings else 0
    if suffices(result.throughput_per_s * result.seconds, result.seconds - answer_s):
        return True
    if result.unsent or result.errors or not result.slices:
        return False
    end_ns = result.slices[0].begin_ns + result.operations / rate * 1e9
    window = [each for each in result.slices if each.end_ns <= end_ns] or result.slices
    later = window[len(window) // 2 :]
    return suffices(sum(each.count for each in later), (later[-1].end_ns - later[0].begin_ns) / 1e9)


def limit_of(result: Result) -> str | None:
    """Say what has kept an open loop from its rate, or that the generator has limited a closed one."""
    rate = result.settings.get("rate")
    if rate is None:
        is_full = result.generator_cpu >= GENERATOR_FULL and result.callers > 1 and "processes" not in result.settings
        return f"{GENERATOR_LIMIT}: one process used a whole core" if is_full else None
    if not result.operations or has_kept_up(result):
        return None
    if result.generator_cpu >= GENERATOR_BUSY and result.throughput_per_s / result.generator_cpu < rate:
        return f"{GENERATOR_LIMIT}: one process cannot send {rate:,.10g} requests per second"
    if result.held_at and "under_way_max" not in result.settings:
        return f"the limit of {result.callers:,} requests under way held the load back; raise --callers, or omit it"
    if result.service is not None and result.service.mean < result.latency.mean / 2 and not result.held_at:
        return f"{GENERATOR_LIMIT}: it fell behind its schedule"
    return f"{OVERLOAD} the {rate:,.10g} requests per second that were offered"
