"""When each setting of a cluster matters, and the caveats for a comparison whose load does not depend on it.

Such a comparison is undecided, which a reader would take to mean that the setting costs nothing.
"""

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Final

from zcluster.bench.function import FunctionWork
from zcluster.bench.streams import StreamWork
from zcluster.bench.variants import OwnTasks, Variant, Work
from zcluster.bench.workload import KvWork
from zcluster.client.requests import Bounded


class Matters(Enum):
    ALWAYS = auto()
    AT_A_CHECKPOINT = auto()
    AT_A_TIMEOUT = auto()
    TO_THE_STORE = auto()
    TO_STREAMS = auto()
    TO_TASKS = auto()
    UNOBSERVABLY = auto()


_SETTINGS_BY_CLASS: Final = {
    Matters.ALWAYS: "nodes transport",
    Matters.AT_A_CHECKPOINT: "checkpoint_bytes checkpoint_seconds",
    Matters.AT_A_TIMEOUT: "election_timeout_ms heartbeat_ms",
    Matters.TO_THE_STORE: "engine accept_quorum durability archive verify_seconds segment_bytes history_changes",
    Matters.TO_STREAMS: "stream_segment_bytes streams_bytes_max",
    Matters.TO_TASKS: "workers balance queue_max worker_memory_bytes",
    Matters.UNOBSERVABLY: """
        group preferred_leader gateway gateway_host upload_bytes_max receipts_bytes_max receipt_seconds archive_env_file
        archive_keep_seconds key_bytes_max value_bytes_max sessions_max transaction_ops_max leases_max ttl_keys_max
        lease_keys_max watchers_max quota_bytes streams_max record_bytes_max queue_order abandoned_tasks attempts_max
        job_lease_seconds oom_score_adj
    """,
}
MATTERS: Final = {name: when for when, names in _SETTINGS_BY_CLASS.items() for name in names.split()}
PERIODS: Final = ("checkpoint_seconds", "verify_seconds")
"""These settings start some work after so many seconds, or never if they are 0."""


def compared_settings(variants: Sequence[Variant], when: Matters | None = None) -> list[str]:
    """Name the settings, of one class or of all, that have several values among the variants."""
    names = [name for name in MATTERS if when in (None, MATTERS[name])]
    return [name for name in names if len({getattr(variant.settings, name) for variant in variants}) > 1]


def unused_settings(variants: Sequence[Variant], *, awaits_timeout: bool, is_sweep: bool) -> Iterator[str]:
    """Yield a caveat for each compared setting that the loads will not use. Checkpoints are known only afterwards."""
    for name in compared_settings(variants):
        if name == "engine":
            caveat = _why_engines_are_alike(variants, is_sweep)
        else:
            caveat = _what_is_lacking(name, variants, awaits_timeout) or _why_too_short(name, variants)
        if caveat:
            yield caveat


def _what_is_lacking(name: str, variants: Sequence[Variant], awaits_timeout: bool) -> str | None:
    works = [variant.work for variant in variants]  # a user's function may do anything, so it lacks no data
    match MATTERS[name]:
        case Matters.AT_A_TIMEOUT if not awaits_timeout and not any(map(_reads_by_the_clock, works)):
            advice = "add --fault pause" if isinstance(works[0], KvWork) else "use bench kv with --fault pause"
            return (
                f"{name} matters when a leader falls silent, but none does here, and a kill needs no timeout; {advice}"
            )
        case Matters.TO_THE_STORE if all(isinstance(work, OwnTasks) for work in works):
            return f"{name} matters to the store, which these tasks do not use; use kv, or bench tasks --function"
        case Matters.TO_THE_STORE if all(map(_only_reads, works)) and name != "accept_quorum":  # reads need it too
            return f"{name} matters to writes, but this load only reads; lower --read-ratio"
        case Matters.TO_STREAMS if not any(isinstance(work, StreamWork | FunctionWork) for work in works):
            return f"{name} matters to streams, which this load does not use; use bench streams"
        case Matters.TO_TASKS if not any(isinstance(work, OwnTasks | FunctionWork) for work in works):
            return f"{name} matters to tasks, which this load does not run; use bench tasks"
        case Matters.UNOBSERVABLY if any(isinstance(work, FunctionWork) for work in works):
            return f"unless your --function exercises {name}, a difference is probably noise"
        case Matters.UNOBSERVABLY:
            return (
                f"the built-in loads do not exercise {name}, so a difference is probably noise; "
                "only a task of your own can, with: bench tasks --function"
            )
    return None


def _only_reads(work: Work) -> bool:
    return isinstance(work, KvWork) and work.read_ratio == 1


def _reads_by_the_clock(work: Work) -> bool:
    """Return whether the work has lease reads or bounded ones, which depend on timeouts and heartbeats."""
    if not isinstance(work, KvWork) or not work.read_ratio:
        return False
    return work.consistency == "lease" or isinstance(work.consistency, Bounded)


def _why_too_short(name: str, variants: Sequence[Variant]) -> str | None:
    if name not in PERIODS or any(variant.load.requests for variant in variants):
        return None
    if any(0 < getattr(each.settings, name) < each.load.warmup_s + each.load.duration_s for each in variants):
        return None
    return f"each round ends before its {name} have passed; raise --duration, or compare lower values"


def _why_engines_are_alike(variants: Sequence[Variant], is_sweep: bool) -> str | None:
    """Return a caveat if engines are compared where they have nothing to do."""
    remedies = {}
    if all(isinstance(variant.work, OwnTasks) for variant in variants):
        remedies["with tasks that use no data"] = "kv" if is_sweep else "a --function that uses the store"
    if all(variant.settings.nodes == 1 for variant in variants):
        remedies["on one node"] = "--nodes 3" if is_sweep else "--vary nodes=3"
    if "durability" not in variants[0].values and variants[0].settings.durability == "none":
        remedies["without syncs"] = "--durability fsync" if is_sweep else "--vary durability=fsync"
    if not remedies:
        return None
    return f"the engines hardly differ {', '.join(remedies)}; measure with {' and '.join(remedies.values())}"


def missing_checkpoint(variants: Sequence[Variant]) -> str:
    """Return the caveat for a comparison of checkpoints' settings in which no checkpoint was written."""
    names = " and ".join(compared_settings(variants, Matters.AT_A_CHECKPOINT))
    advice = f"raise {'--requests' if variants[0].load.requests else '--duration'}, or compare lower values"
    if all(isinstance(each.work, OwnTasks) or _only_reads(each.work) for each in variants):
        advice = "measure writes, as bench kv does without --read-ratio"
    return f"no checkpoint was written, so {names} had no effect; {advice}"
