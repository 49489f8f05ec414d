"""The part of a status that explains why jobs do not run. Pure.

These problems are warnings. The cluster itself is sound, so its state and the exit code of `status` do not change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from zcluster.base.problems import Fix, Problem
from zcluster.status.replies import JobRunner
from zcluster.text.escaping import escape

if TYPE_CHECKING:
    from zcluster.jobs.info import QueueInfo

CRASHES_MIN: Final = 3
"""A job runner that has died this often in a row soon after its start is reported."""
FUNCTIONS_MAX: Final = 5
"""The number of functions or schedules that are named for each queue."""


def explain_jobs(
    runners: Sequence[JobRunner], queues: Sequence[QueueInfo], deployments_ignored: str | None
) -> Iterator[tuple[Problem, list[Fix]]]:
    """Yield each problem of the job runners and the queues, with its fixes."""
    yield from _of_runners(runners, deployments_ignored)
    yield from _of_queues(runners, queues)
    yield from _of_controls(queues)


def _of_runners(runners: Sequence[JobRunner], deployments_ignored: str | None) -> Iterator[tuple[Problem, list[Fix]]]:
    if deployments_ignored:
        yield Problem("job_deployments_ignored", facts={"reason": deployments_ignored}), [_deploy("MODULE")]
    see_log = Fix("logs", ("jobs",))
    for runner in runners:
        name, facts = (runner.name,), {"module": runner.module}
        if runner.paused:
            yield Problem("job_runner_paused", name), [Fix("resume", name)]
        elif runner.deployed and runner.state == "failed":
            yield Problem("job_runner_failed", name, facts | {"reason": runner.error}), [see_log]
        elif runner.deployed and runner.state == "starting" and runner.quick_deaths >= CRASHES_MIN:
            yield Problem("job_runner_crashing", name, facts | {"reason": runner.exit}), [see_log]


def _of_queues(runners: Sequence[JobRunner], queues: Sequence[QueueInfo]) -> Iterator[tuple[Problem, list[Fix]]]:
    # Deploying again does not help a module whose job runner is on its way, or has a problem of its own.
    pending = {r.module for r in runners if r.deployed and (r.state != "running" or r.paused)}
    for queue in queues:
        missing = sorted(queue.undeployed.items(), key=lambda item: -item[1])[:FUNCTIONS_MAX]
        fixes = {name: [] if _module_of(name) in pending else [_deploy(_module_of(name))] for name, _ in missing}
        waiting = queue.counts["waiting"]
        if any(runner.state != "draining" for runner in queue.runners):
            for function, count in missing:
                facts = {"queue": queue.name, "function": function, "waiting": count}
                yield Problem("jobs_not_deployed", facts=facts), fixes[function]
        elif waiting or (queue.counts["running"] and not queue.runners):
            interrupted = 0 if queue.runners else queue.counts["running"]
            problem = Problem("jobs_without_runner", facts={"queue": queue.name, "waiting": waiting + interrupted})
            remedies = [fix for of_function in fixes.values() for fix in of_function]
            yield problem, remedies if fixes or pending else [_deploy("MODULE")]


def _of_controls(queues: Sequence[QueueInfo]) -> Iterator[tuple[Problem, list[Fix]]]:
    """Explain what holds up the jobs of a queue that has its job runners."""
    for queue in queues:
        name, schedules, is_paused = queue.name, queue.schedules, queue.paused
        for function, why in list(queue.unstartable.items())[:FUNCTIONS_MAX]:
            facts = {"queue": name, "function": function, "waiting": queue.functions[function]["waiting"]}
            reason = escape(why.removeprefix("it could not be started: "))
            yield Problem("jobs_cannot_start", facts=facts | {"reason": reason}), [Fix("logs", ("jobs",))]
        if is_paused:
            facts = {"queue": name, "waiting": queue.counts["waiting"]}
            yield Problem("job_queue_paused", facts=facts), [Fix("jobs", ("resume", *_operand(name)))]
        for held in [one for one in schedules if one.held_by and not is_paused][:FUNCTIONS_MAX]:
            facts = {"queue": name, "schedule": held.name or held.function, "job": held.held_by}
            yield Problem("job_schedule_held", facts=facts), [Fix("jobs", ("show", *_operand(held.held_by or "")))]
        if queue.gives_way:
            yield Problem("job_history_gives_way", facts={"queue": name}), [Fix("jobs", ("purge", "done"))]
        ignored = "the pause" if is_paused else "its stored schedules" if any(one.name for one in schedules) else ""
        outdated = [one for one in queue.runners if one.outdated and one.state == "active"]
        if ignored and outdated:
            fixes = [_deploy(_module_of(f"{module}:")) for one in outdated for module in one.modules]
            yield Problem("job_runner_outdated", facts={"queue": name, "ignored": ignored}), fixes


def _operand(text: str) -> tuple[str, ...]:
    return ("--", text) if text.startswith("-") else (text,)


def _module_of(function: str) -> str:
    """Return the module in a function's name, or a placeholder if the job was given a name of another form."""
    module, colon, _ = function.partition(":")
    return module if colon and all(part.isidentifier() for part in module.split(".")) else "MODULE"


def _deploy(module: str) -> Fix:
    return Fix("jobs", ("deploy", module))
