"""The part of a status that explains why jobs do not run. Pure.

These problems are warnings. The cluster itself is sound, so its state and the exit code of `status` do not change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Final

from zcluster.admin.status.replies import JobRunner
from zcluster.base.problems import Facts, Fix, Problem
from zcluster.base.text.escaping import escape
from zcluster.system.deployments import Deployment
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.jobs.model.info import AwaitedModule, QueueInfo

CRASHES_MIN: Final = 3
"""A job runner that has died this often in a row soon after its start is reported."""
FUNCTIONS_MAX: Final = 5
"""The number of functions or schedules that are named for each queue."""


def explain_jobs(
    runners: Sequence[JobRunner],
    queues: Sequence[QueueInfo],
    deployments_ignored: str | None,
    inactive: Sequence[Deployment] = (),
) -> Iterator[tuple[Problem, list[Fix]]]:
    """Yield each problem of the job runners and the queues, with its fixes.

    Args:
        deployments_ignored: why the cluster's file of deployments does not count, if it does not.
        inactive: the deployments of the cluster that this one was restored, recovered or copied from.
    """
    yield from _of_deployments(deployments_ignored, inactive)
    yield from _of_runners(runners)
    yield from _of_queues(runners, queues, inactive)
    yield from _of_schedules(runners, queues, inactive)
    yield from _of_controls(queues)


def _of_deployments(ignored: str | None, inactive: Sequence[Deployment]) -> Iterator[tuple[Problem, list[Fix]]]:
    """Explain a file of deployments that is ignored, and each deployment that only the original cluster ran."""
    if ignored:
        problem = Problem("job_deployments_ignored", facts={"reason": ignored})
        if inactive:
            yield problem, []
        else:
            yield problem, [_deploy("MODULE")]
    for deployment in inactive:
        facts = {"module": deployment.module, "parts": _parts_text(deployment)}
        forget = Fix("undeploy", operand(deployment.module), "if_unwanted")
        yield Problem("job_deployment_inactive", facts=facts), [redeploy_fix(deployment), forget]


def redeploy_fix(deployment: Deployment) -> Fix:
    """Return the command that repeats a deployment."""
    return Fix("deploy", deployment.deploy_arguments())


def _parts_text(deployment: Deployment) -> str:
    """Name the first few consumers, services and job functions of a deployment."""
    names = [*sorted(deployment.declared.exclusive()), *deployment.declared.functions]
    if not names:
        return "its jobs, services and consumers"
    return listed(names)


def listed(names: Sequence[str]) -> str:
    """Join the first few names, and count the others."""
    first = ", ".join(names[:FUNCTIONS_MAX])
    if len(names) > FUNCTIONS_MAX:
        return f"{first} and {len(names) - FUNCTIONS_MAX:,} more"
    return first


def _of_runners(runners: Sequence[JobRunner]) -> Iterator[tuple[Problem, list[Fix]]]:
    """Yield the most important problem of each job runner that has one, with its fix."""
    see_log = Fix("logs", ("jobs",))
    for runner in runners:
        name = (runner.name,)
        facts = {"module": runner.module}
        if runner.paused:
            yield Problem("job_runner_paused", name), [Fix("resume", name)]
        elif runner.deployed and runner.state == "failed":
            yield Problem("job_runner_failed", name, facts | {"reason": runner.error}), [see_log]
        elif runner.deployed and runner.state == "starting" and runner.quick_deaths >= CRASHES_MIN:
            yield Problem("job_runner_crashing", name, facts | {"reason": runner.exit}), [see_log]
        elif runner.deployed and runner.python_gone:
            fix = Fix("deploy", ("--directory", runner.directory or ".", *operand(runner.module or "MODULE")))
            yield Problem("job_runner_python_gone", name, facts | {"python": runner.python}), [fix]
        elif runner.deployed and runner.restart_pending:
            facts |= {"python": runner.python, "reason": runner.restart_pending}
            yield Problem("job_runner_restart_pending", name, facts), [Fix("restart", ("jobs",))]


def _pending_modules(runners: Sequence[JobRunner]) -> set[str | None]:
    """Return the modules whose job runner is on its way, or has a problem of its own. A deploy does not help them."""
    return {runner.module for runner in runners if runner.deployed and (runner.state != "running" or runner.paused)}


def _deploy_fixes(function: str, runners: Sequence[JobRunner], inactive: Sequence[Deployment]) -> list[Fix]:
    """Return the deploy that would bring a function, unless its job runner is pending."""
    module = _module_of(function)
    for deployment in inactive:
        if deployment.module == module or function in deployment.declared.functions:
            return [redeploy_fix(deployment)]
    if module in _pending_modules(runners):
        return []
    return [_deploy(module)]


def _of_schedules(
    runners: Sequence[JobRunner], queues: Sequence[QueueInfo], inactive: Sequence[Deployment]
) -> Iterator[tuple[Problem, list[Fix]]]:
    """Explain the schedules whose function no job runner has. A pending job runner may be about to bring them."""
    if _pending_modules(runners):
        return
    for queue in queues:
        for schedule in queue.undeployed_schedules[:FUNCTIONS_MAX]:
            name = schedule.name or schedule.function
            fixes = _deploy_fixes(schedule.function, runners, inactive)
            if not inactive:  # else the deploy is what is missing
                fixes.append(Fix("jobs", ("unschedule", *operand(name)), "if_unwanted"))
            facts = {"queue": queue.name, "schedule": name, "function": schedule.function}
            yield Problem("job_schedule_not_deployed", facts=facts), fixes


def _of_queues(
    runners: Sequence[JobRunner], queues: Sequence[QueueInfo], inactive: Sequence[Deployment]
) -> Iterator[tuple[Problem, list[Fix]]]:
    """Explain the jobs that wait because no job runner has their function, or serves their queue."""
    pending = _pending_modules(runners)
    for queue in queues:
        awaited = {function: module for module in queue.awaited_modules for function in module.functions}
        missing = sorted(queue.undeployed.items(), key=lambda item: -item[1])[:FUNCTIONS_MAX]
        fixes = {name: _deploy_fixes(name, runners, inactive) for name, _ in missing if name not in awaited}
        if any(runner.state != "draining" for runner in queue.runners):
            for function, count in missing:
                facts = {"queue": queue.name, "function": function, "waiting": count}
                if function in awaited:
                    yield _of_awaited_module("jobs_not_deployed", facts, awaited[function])
                else:
                    yield Problem("jobs_not_deployed", facts=facts), fixes[function]
            continue
        waiting = queue.counts["waiting"]
        if not queue.runners:  # the running jobs were interrupted, and wait too
            waiting += queue.counts["running"]
        for module in queue.awaited_modules:
            yield _of_awaited_module("jobs_without_runner", {"queue": queue.name, "waiting": module.waiting}, module)
            waiting -= module.waiting
        if waiting > 0:
            problem = Problem("jobs_without_runner", facts={"queue": queue.name, "waiting": waiting})
            if fixes or pending or inactive:
                yield problem, list(chain.from_iterable(fixes.values()))
            else:
                yield problem, [_deploy("MODULE")]


def _of_awaited_module(code: str, facts: Facts, module: AwaitedModule) -> tuple[Problem, list[Fix]]:
    """Explain jobs whose module is deployed, but is starting or has failed to. Another deploy is not the remedy."""
    problem = Problem(code, facts=facts | {"module": module.module, "module_state": module.state})
    if module.state == "failed":
        return problem, [Fix("logs", ("jobs",))]
    return problem, []


def _of_controls(queues: Sequence[QueueInfo]) -> Iterator[tuple[Problem, list[Fix]]]:
    """Explain what holds up the jobs of a queue that has its job runners."""
    for queue in queues:
        name = queue.name
        for function, why in list(queue.unstartable.items())[:FUNCTIONS_MAX]:
            facts = {"queue": name, "function": function, "waiting": queue.functions[function]["waiting"]}
            reason = escape(headline(why.removeprefix("it could not be started: ")))
            yield Problem("jobs_cannot_start", facts=facts | {"reason": reason}), [Fix("logs", ("jobs",))]
        if queue.paused:
            facts = {"queue": name, "waiting": queue.counts["waiting"]}
            yield Problem("job_queue_paused", facts=facts), [Fix("jobs", ("resume", *operand(name)))]
        held_schedules = [schedule for schedule in queue.schedules if schedule.held_by and not queue.paused]
        for held in held_schedules[:FUNCTIONS_MAX]:
            facts = {"queue": name, "schedule": held.name or held.function, "job": held.held_by}
            yield Problem("job_schedule_held", facts=facts), [Fix("jobs", ("show", *operand(held.held_by or "")))]
        if queue.gives_way:
            yield Problem("job_history_gives_way", facts={"queue": name}), [Fix("jobs", ("purge", "done"))]


def operand(*names: str) -> tuple[str, ...]:
    """Return the command-line words for names, with "--" in front if one would be taken for an option."""
    if any(name.startswith("-") for name in names):
        return ("--", *names)
    return names


def _module_of(function: str) -> str:
    """Return the module in a function's name, or a placeholder if the job was given a name of another form."""
    from zcluster.jobs.model.records import HOOK_PREFIX  # a cluster without jobs needs none of their imports

    module, colon, _ = function.removeprefix(HOOK_PREFIX).partition(":")
    if colon and all(part.isidentifier() for part in module.split(".")):
        return module
    return "MODULE"


def _deploy(module: str) -> Fix:
    return Fix("deploy", (module,))
