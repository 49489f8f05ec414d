"""The problems that only `Status.open_problems` names. Pure.

Scripts require that the field `problems` is empty, so it gets no further kinds. None of these changes the state.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from zcluster.admin.status.apps import REASON_CHARACTERS_MAX
from zcluster.admin.status.archive import SILENT_S, ArchiveStatus
from zcluster.admin.status.job_problems import listed, operand
from zcluster.admin.status.records import GroupStatus, Status
from zcluster.admin.status.shared_data import SharedData
from zcluster.base.problems import Fix, Problem
from zcluster.base.text.formatting import age_text, plural, shorten
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.jobs.model.info import QueueInfo

BEHIND_S: Final = 60.0
"""A group is behind if its lag exceeds the records that were appended within this time."""
WENT_BACK_S: Final = 86_400
"""A store that has lost writes is reported for this long."""

Explained = Iterator[tuple[Problem, list[Fix]]]


def explain_further(status: Status) -> Explained:
    """Yield each problem of a running cluster that `problem_details` lacks, with its fixes."""
    yield from explain_unrestored_copy(status)
    yield from _of_rollback(status)
    yield from _of_stuck_followers(status)
    yield from _of_servers(status.shared_data)
    if status.queued and not status.workers_expected:
        yield Problem("tasks_without_workers", facts={"queued": status.queued}), [Fix("scale", ("--workers", "1"))]
    yield from _of_failed_jobs(status.job_queues or ())
    yield from _of_compensations(status.job_queues or ())
    yield from _of_groups(status)
    yield from _of_dead_letters(status)
    for consumer in status.consumers:
        for warning in consumer.warnings:
            facts = {"consumer": consumer.name, "module": consumer.module, "reason": warning}
            yield Problem("consumer_warning", facts=facts), [Fix("logs", ("jobs",), "check_commits")]
    if status.unchecked:
        yield Problem("unchecked", facts={"parts": ", ".join(status.unchecked)}), []


def is_storing_first_base(archive: ArchiveStatus | None) -> bool:
    """Whether the archive is behind only because it is new, which is normal work."""
    if archive is None or archive.state != "running" or archive.error:
        return False
    return not archive.index and archive.lag_seconds <= SILENT_S


def explain_unrestored_copy(status: Status) -> Explained:
    replies = status.replies.items()
    nodes = tuple(name for name, reply in replies if reply.unpacked_over and reply.uptime_ms < 1000 * WENT_BACK_S)
    if nodes:
        yield Problem("copy_not_restored", nodes), [Fix("up", (), "replace_directory", {"directory": status.directory})]


def _of_rollback(status: Status) -> Explained:
    replies = status.replies.items()
    nodes = tuple(name for name, reply in replies if reply.rolled_back and reply.uptime_ms < 1000 * WENT_BACK_S)
    if nodes:
        yield Problem("data_rolled_back", nodes), [Fix("", first="accept_rollback")]


def _of_stuck_followers(status: Status) -> Explained:
    """Explain the followers that the leader reports. One that does not answer has another problem already."""
    leader = status.replies.get(status.leader or "")
    if leader is None:
        return
    by_replica = {stuck.replica_id: stuck for stuck in leader.stuck_followers}
    for node in status.nodes:
        stuck = by_replica.get(node.replica_id)
        if stuck is None or node.reply is None:
            continue
        if node.reply.loading_checkpoint and not node.reply.receive_failure:  # it refuses a new leader's meanwhile
            continue
        first = "check_disk" if node.reply.receive_failure else "see_log"
        fix = Fix("restart", (node.name,), first, {"directory": status.directory, "nodes": [node.name]})
        if not stuck.failed_transfers:
            reason = "it answers, but stores no entries"
        elif leader.checkpoint_lost:
            reason = f"{status.leader} cannot replace its damaged checkpoint"
            fix = Fix("checkpoint", (), "check_disk", fix.facts)
        else:
            reason = f"sending it a checkpoint has failed {plural(stuck.failed_transfers, 'time')}"
            if node.reply.receive_failure:
                reason += f" ({node.reply.receive_failure})"
        facts = {"seconds": stuck.seconds, "age": age_text(stuck.seconds), "reason": reason}
        yield Problem("node_stuck", (node.name,), facts), [fix]


def _of_servers(shared: SharedData | None) -> Explained:
    if shared is None:
        return
    for code, servers in (("etcd_server_down", shared.kv_down), ("nats_server_down", shared.streams_down)):
        for server, reason in servers.items():
            yield Problem(code, facts={"server": server, "reason": reason}), [Fix("", first="start_server")]
    if shared.durable is False:
        yield Problem("postgresql_not_durable"), [Fix("", first="enable_fsync")]
    if shared.went_back_seconds is not None and shared.went_back_seconds < WENT_BACK_S:
        facts = {"seconds": shared.went_back_seconds, "age": age_text(shared.went_back_seconds)}
        yield Problem("data_went_back", facts=facts), [Fix("", first="check_lost_writes")]


def _of_failed_jobs(queues: Sequence[QueueInfo]) -> Explained:
    fixes = [
        Fix("jobs", ("list", "failed")),
        Fix("jobs", ("retry", "--all"), "mend_cause"),
        Fix("jobs", ("cancel", "--all", "--state", "failed"), "discard_jobs"),
    ]
    for queue in queues:
        if not queue.counts["failed"]:
            continue
        functions = sorted(name for name, counts in queue.functions.items() if counts.get("failed"))
        facts = {"queue": queue.name, "failed": queue.counts["failed"], "functions": listed(functions)}
        yield Problem("jobs_failed", facts=facts), fixes


def _of_compensations(queues: Sequence[QueueInfo]) -> Explained:
    for queue in queues:
        for job, error in queue.failing_undos.items():
            facts = {"queue": queue.name, "job": job, "reason": headline(error)}
            show = Fix("jobs", ("show", *operand(job)))
            give_up = Fix("jobs", ("cancel", "--no-undo", *operand(job)), "give_up_undo")
            yield Problem("job_undo_failing", facts=facts), [show, give_up]


def _of_groups(status: Status) -> Explained:
    """Explain each consumer group, deployed or not. A lag is named only if no other problem explains it."""
    deployed = {(consumer.stream, consumer.group): consumer for consumer in status.consumers}
    for group in status.groups or ():
        consumer = deployed.get((group.stream, group.group))
        is_explained = consumer is not None and consumer.problem is not None
        facts = {"consumer": f"{group.stream}/{group.group}"}
        if group.compacted:
            skip = Fix("streams", ("skip-lost", *operand(group.stream, group.group)))
            yield Problem("consumer_lost_records", facts=facts), [skip]
        elif is_explained:
            continue
        elif group.blocked:
            reason = shorten(headline(group.blocked), REASON_CHARACTERS_MAX)
            yield Problem("group_blocked", facts=facts | {"reason": reason}), [Fix("streams", (), "mend_group")]
        elif group.behind_seconds:
            yield _of_lag(group, is_attended=consumer is not None or group.members > 0)


def _of_lag(group: GroupStatus, *, is_attended: bool) -> tuple[Problem, list[Fix]]:
    facts = {
        "consumer": f"{group.stream}/{group.group}",
        "lag": group.lag,
        "seconds": group.behind_seconds,
        "age": age_text(group.behind_seconds),
    }
    if is_attended:
        return Problem("consumer_behind", facts=facts), [Fix("streams", ("trend",), "speed_up")]
    delete = Fix("streams", ("delete", f"--group={group.group}", *operand(group.stream)), "start_member")
    return Problem("consumer_absent", facts=facts), [delete]


def _of_dead_letters(status: Status) -> Explained:
    """Explain each stream that holds dead letters, once for all groups that use it."""
    senders: dict[str, list[GroupStatus]] = {}
    for group in status.groups or ():
        for stream in group.dead_letters:
            senders.setdefault(stream, []).append(group)
    for stream, groups in senders.items():
        count = groups[0].dead_letters[stream]
        names = listed([f"{group.stream}/{group.group}" for group in groups])
        facts = {"stream": stream, "count": count, "letters": plural(count, "dead letter"), "consumers": names}
        fixes = [Fix("streams", ("read", *operand(stream)))]
        if status.shared_data is None or status.shared_data.is_postgres:  # NATS cannot replay them
            fixes += [Fix("streams", ("replay-dead", *operand(one.stream, one.group)), "mend_cause") for one in groups]
        fixes.append(Fix("streams", ("trim", "--before", "end", *operand(stream)), "discard_letters"))
        yield Problem("dead_letters", facts=facts), fixes
