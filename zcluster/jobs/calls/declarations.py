"""The options of a function that `enqueue` needs, for programs that know only its name. As steps.

A job runner stores them when it starts, and nothing deletes them. So they also apply while it restarts, after an
undeploy, and after a restore. All other options take effect when a job runner claims the job.
"""

from collections.abc import Collection, Container, Mapping
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from zcluster.client.steps import Steps
from zcluster.jobs.calls import quota
from zcluster.jobs.calls.overview import listing, live_runners, queue_names, read
from zcluster.jobs.model import records
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.records import DECLARATIONS, FORMAT, Declaration, QueueKeys, RunnerRecord
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.values import count_positional

WRITES_MAX: Final = 4
"""In one transaction, which then has no more operations than that of a single job."""


def store(
    specs: Collection[JobSpec], own: Container[str], parameters: Mapping[str, str], modules: Collection[str] = ()
) -> Steps[None]:
    """Store the declarations that have changed, and the parameters of stored schedules that lack them.

    Args:
        own: the functions that the job runner's modules define. An import may be an older copy, so it does not replace
            the declaration of a module that defines the function.
        parameters: by function, as in a JobRecord.
        modules: those of the job runner.
    """
    while True:  # the next round repeats the writes whose comparison has failed
        stored = yield from listing(DECLARATIONS)
        writes = []
        for spec in specs:
            key = DECLARATIONS + spec.name
            is_imported = spec.name not in own
            new = Declaration(
                FORMAT, spec.queue, spec.priority, spec.hide_arguments, spec.keep, is_imported, parameters[spec.name]
            )
            old = records.DECLARATION.try_read(stored.get(key, b""))
            if old is not None and is_imported and not old.imported:
                new = old
            by_queue = {} if old is None else dict(old.modules)
            by_queue[spec.queue] = sorted({*by_queue.get(spec.queue, ()), *modules})
            new = replace(new, modules=by_queue)
            if new != old:
                writes.append(Write(key, stored.get(key), records.encode(new)))
        writes += yield from _name_scheduled_arguments(own, parameters)
        outcomes = []
        for start in range(0, len(writes), WRITES_MAX):
            outcomes.append((yield partial(quota.transact, writes[start : start + WRITES_MAX])))
        if all(outcomes):
            return


def _name_scheduled_arguments(own: Container[str], parameters: Mapping[str, str]) -> Steps[list[Write]]:
    """Return the writes for schedules that were stored before their function's declaration, or by an older release."""
    writes = []
    for queue in (yield from queue_names()):
        for key, value in (yield from listing(QueueKeys(queue).stored_schedules)).items():
            schedule = records.STORED_SCHEDULE.try_read(value)
            if schedule is None or schedule.parameters or schedule.function not in own:
                continue
            names = parameters.get(schedule.function, "")
            with suppress(msgspec.DecodeError):  # the schedule's jobs report damaged arguments
                if 0 < count_positional(schedule.arguments) <= len(names.split()):
                    writes.append(Write(key, value, records.encode(replace(schedule, parameters=names))))
    return writes


def load(function: str) -> Steps[Declaration | None]:
    """Return the stored declaration of a function, if it has one that this release can read."""
    value = yield from read(DECLARATIONS + function)
    return records.DECLARATION.try_read(value or b"")


def placed_by_others(queue: str, modules: Collection[str]) -> Steps[set[str]]:
    """Return the functions that have had this queue in other modules, but never in these."""
    functions = set()
    for key, value in (yield from listing(DECLARATIONS)).items():
        declared = records.DECLARATION.try_read(value)
        if declared is not None and declared.modules.get(queue) and set(modules).isdisjoint(declared.modules[queue]):
            functions.add(key.removeprefix(DECLARATIONS))
    return functions


def find_spec(function: str, declared: Declaration | None, queues: Collection[str]) -> Steps[JobSpec | None]:
    """Return what the store knows of a function's options, or None if it has never had a job runner.

    The record of the job runner that now runs the function in `queues` counts most, because one that has only stood
    by may have stored other declarations.
    """
    spec = None
    if declared is not None:
        spec = JobSpec(function, declared.queue, declared.priority, keep=declared.keep, hide_arguments=declared.hidden)
    runners: dict[str, RunnerRecord] = {}
    for queue in queues:
        registered = yield from live_runners(QueueKeys(queue), "")
        runners |= {name: runner for name, runner in registered.items() if function in runner.functions}
    owner = records.owners(runners).get(function)
    if owner is None and spec is None:
        owner = next(iter(runners), None)  # it is draining
    if owner is None:
        return spec
    spec = spec or JobSpec(function)
    queue, priority = runners[owner].functions[function]
    is_hidden = spec.hide_arguments or function in runners[owner].hidden
    return spec._replace(queue=queue, priority=priority, hide_arguments=is_hidden)
