"""The capacities of a cluster: how much of each is used, and the problems and fixes of those that run out. Pure.

Also here: settings that some processes do not have yet.
"""

from collections.abc import Mapping
from typing import Final

from zcluster.admin.status.records import Capacity, DueSetting, Status
from zcluster.admin.status.replies import NodeReply, RouterReply, SupervisorReply
from zcluster.base.problems import Fix, Problem
from zcluster.config import ClusterSpec, Settings, highest_value
from zcluster.machines.kv.limits import LIMITS_SINCE
from zcluster.system.receipt_ledger import default_budget

NEAR_PERCENT: Final = 80
BYTES_FULL_PERCENT: Final = 99
"""Writes are refused before they pass the quota, so a full store is a little below it. The same holds for streams."""

COUNTED: Final = {
    "streams": ("streams", "new streams are refused"),
    "leases": ("leases", "new leases, locks and job runners are refused"),
    "ttl_keys": ("keys with a ttl", "new keys with a ttl are refused"),
    "lease_keys": ("keys of one lease", "further keys of that lease are refused"),
    "watches": ("watches", "new watches are refused"),
    "stream_readers": ("waiting readers of streams", "further readers must retry"),
    "sessions": ("client sessions", "the longest idle one is forgotten"),
    "queued_tasks": ("queued tasks", "submit blocks"),
    "receipts_bytes": ("bytes of receipts", "new idempotency keys are refused, and the busiest token's from 90% on"),
}
"""Capacity -> what it counts, and what happens at its limit."""
NEVER_REFUSED: Final = frozenset({"sessions", "queued_tasks"})
"""These capacities refuse nothing, so the cluster stays healthy at their limits."""


def describe_capacities(
    spec: ClusterSpec, replies: Mapping[str, NodeReply], router: RouterReply | None, receipts_bytes: int | None = None
) -> list[Capacity]:
    """Return the capacities that the answers of the nodes and the router show."""
    capacities = []
    if replies:
        capacities += _of_nodes(spec.initial_settings, list(replies.values()))
    if spec.shares_data:  # the nodes still store the records of services, but their streams are out of use
        capacities = [capacity for capacity in capacities if not capacity.name.startswith("stream")]
    if router is not None:
        capacities.append(Capacity("queued_tasks", "queue_max", router.queued, spec.settings.queue_max))
    if receipts_bytes is not None and (receipts_bytes or spec.settings.gateway):
        capacities.append(_of_receipts(spec, receipts_bytes, capacities))
    return capacities


def _of_receipts(spec: ClusterSpec, used_bytes: int, others: list[Capacity]) -> Capacity:
    store = next((capacity for capacity in others if capacity.name == "store_bytes"), None)
    if store is None or spec.shares_data:
        default_bytes = default_budget(used_bytes)
    else:
        default_bytes = default_budget(used_bytes, store.used, store.limit)
    limit_bytes = spec.settings.receipts_bytes_max or default_bytes
    return Capacity("receipts_bytes", "receipts_bytes_max", used_bytes, limit_bytes)


def _of_nodes(initial: Settings, replies: list[NodeReply]) -> list[Capacity]:
    """Return the capacities of the store, as the node that has applied the most reports them.

    Watches and stream readers are those of the node that has the most. `initial` supplies the limits that an older node
    does not report.
    """
    newest = max(replies, key=lambda reply: reply.last_applied)

    def capacity(name: str, setting: str, used: int) -> Capacity:
        return Capacity(name, setting, used, newest.limits.get(setting, getattr(initial, setting)))

    ttl_keys_setting = "ttl_keys_max"
    if newest.cluster_version < LIMITS_SINCE:
        ttl_keys_setting = "leases_max"
    return [
        Capacity("store_bytes", "quota_bytes", newest.store_bytes or 0, newest.quota_bytes or 0),
        Capacity("streams_bytes", "streams_bytes_max", newest.streams_bytes or 0, newest.streams_bytes_max or 0),
        capacity("streams", "streams_max", newest.streams),
        capacity("leases", "leases_max", newest.leases - newest.ttl_keys),
        capacity("ttl_keys", ttl_keys_setting, newest.ttl_keys),
        capacity("lease_keys", "lease_keys_max", newest.lease_keys),
        capacity("watches", "watchers_max", max(reply.watches for reply in replies)),
        capacity("stream_readers", "watchers_max", max(reply.stream_readers for reply in replies)),
        capacity("sessions", "sessions_max", newest.sessions),
    ]


def explain_capacities(status: Status) -> tuple[list[Problem], list[Fix]]:
    """Return a problem for each capacity that is used to NEAR_PERCENT or more, and the fixes."""
    problems: list[Problem] = []
    fixes: list[Fix] = []
    for capacity in status.capacities:
        if not capacity.limit or capacity.percent < NEAR_PERCENT:
            continue
        problems.append(_problem(capacity))
        if capacity.name == "streams_bytes":
            fixes.append(Fix("streams", (), "trim_streams"))
        if capacity.name == "receipts_bytes":
            capacity = _limit_to_raise(capacity, status)
        fixes += [fix for fix in _fixes(capacity) if fix not in fixes]
    return problems, fixes


def _limit_to_raise(receipts: Capacity, status: Status) -> Capacity:
    """Return the receipts' capacity, or the store's if twice their budget would nearly fill the store."""
    for store in status.capacities:
        if store.name == "store_bytes" and store.limit and status.shared_data is None:
            final_bytes = store.used - receipts.used + 2 * receipts.limit
            if 100 * final_bytes >= NEAR_PERCENT * store.limit:
                return store
    return receipts


def _problem(capacity: Capacity) -> Problem:
    facts = {capacity.name: capacity.used, capacity.setting: capacity.limit, "percent": capacity.percent}
    is_full = capacity.percent >= BYTES_FULL_PERCENT
    if capacity.name == "store_bytes":
        return Problem("quota_reached" if is_full else "quota_near", (), facts)
    if capacity.name == "streams_bytes":
        return Problem("streams_full" if is_full else "streams_near_full", (), facts)
    code = "capacity_near"
    if capacity.used >= capacity.limit and capacity.name not in NEVER_REFUSED:
        code = "capacity_reached"
    counted, effect = COUNTED[capacity.name]
    usage = {"used": capacity.used, "limit": capacity.limit, "percent": capacity.percent}
    words = {"capacity": capacity.name, "setting": capacity.setting, "counted": counted, "effect": effect}
    return Problem(code, (), {**words, **usage})


def _fixes(capacity: Capacity) -> list[Fix]:
    """Return the command that doubles a capacity. There is none once its setting has its highest value."""
    if capacity.name == "ttl_keys" and capacity.setting == "leases_max":
        return [Fix("restart", (), "finish_upgrade")]
    larger = min(2 * max(capacity.used, capacity.limit), highest_value(capacity.setting))
    if larger <= capacity.limit:
        return []
    arguments = ("set", capacity.setting, str(larger))
    if capacity.name == "store_bytes":
        return [Fix("config", arguments, "delete_keys")]
    return [Fix("config", arguments)]


def describe_due_restarts(spec: ClusterSpec, supervisor: SupervisorReply) -> list[DueSetting]:
    """Return the running processes that were started before a setting changed which they read only at their start."""
    running = {(process.name, process.pid) for process in supervisor.processes}
    running |= {(runner.name, runner.pid) for runner in supervisor.job_runners}
    running |= {(process.name, process.pid) for process in (supervisor.gateway, supervisor.archiver) if process}
    return [
        DueSetting(due.process, due.setting, getattr(spec.settings, due.setting, ""))
        for due in spec.due_restarts
        if (due.process, due.pid) in running
    ]


def explain_due_restarts(status: Status) -> tuple[list[Problem], list[Fix]]:
    """Return a problem for each setting whose rolling restart is not finished, and the command that finishes it."""
    problems = []
    fixes = []
    for setting, value in {due.setting: due.value for due in status.due_restarts}.items():
        processes = tuple(due.process for due in status.due_restarts if due.setting == setting)
        problems.append(Problem("setting_pending", processes, {"setting": setting}))
        fixes.append(Fix("config", ("set", setting, str(value))))
    return problems, fixes
