"""Keeping a job's arguments with their parameters, when a deploy changes the function's signature.

Arguments are stored by position. A job's record has the names of those positions, from the function or from its
stored declaration. If there was neither, a workflow stores them at its first step or wait, and a stored schedule gets
them from the next job runner that starts; see `declarations`.
"""

from typing import Any, Final

from zcluster.jobs.model import records, shell_arguments
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.values import NO_ARGUMENTS, Signature, count_positional, decode_plain
from zcluster.jobs.workflow.journal import LOGGER, Journal, reading

OUTCOME: Final = "parameters"


def keep(journal: Journal, signature: Signature) -> None:
    """Store the names to which this run has given the arguments, unless the record has them."""
    enqueued, names = journal.record.parameters.split(), signature.positional_names
    if enqueued == names or signature.has_moved(enqueued) or (enqueued and journal.is_replay()):
        return
    if journal.record.arguments != NO_ARGUMENTS and names and OUTCOME not in journal.outcomes:
        journal.store_outcome(OUTCOME, OUTCOME, records.encode(names))


def _warn_if_unclear(journal: Journal, old_names: list[str], receivers: list[str]) -> None:
    """Warn if an argument goes to a new name, which may be that of a renamed parameter or of an inserted one."""
    if receivers != old_names[: len(receivers)]:
        LOGGER.warning(
            "job %s was enqueued for the parameters (%s), and gets its arguments by position as (%s). "
            "Rename and add parameters in separate deploys",
            journal.id,
            ", ".join(old_names),
            ", ".join(receivers),
        )


def decode(
    journal: Journal, function: Function, signature: Signature, arguments: bytes
) -> tuple[list[Any], dict[str, Any]]:
    """Decode a job's arguments. If they do not fit, decline the job, or else halt a workflow that has begun.

    Raises:
        WrongType: The arguments of a job that has not begun do not fit the function.
    """
    routing = journal.record.routing
    if routing is None or not routing.may_decline:
        return _decode(journal, function, signature, arguments)
    if routing.has_other_version and not journal.is_replay():
        _decline_if_changed(journal, signature, arguments)
    try:
        args, kwargs = _decode(journal, function, signature, arguments)
        signature.check_call(args, kwargs)
    except Exception as error:
        journal.decline_if_allowed(describe(error).error)
        raise
    return args, kwargs


def halt_if_unfit(journal: Journal, function: Function, signature: Signature, arguments: bytes) -> None:
    """After an exception before the first step, halt a job with compensations if its arguments no longer fit."""
    has_run = journal.record.attempt > 1 or journal.record.started != journal.record.first_started
    if has_run and journal.before_wait is None and journal.has_compensations():
        with reading(journal, "the job's arguments"):
            signature.check_call(*_decode(journal, function, signature, arguments))


def _decline_if_changed(journal: Journal, signature: Signature, arguments: bytes) -> None:
    """Decline a job that this code could run only by giving an argument to another name, or by dropping a field."""
    record = journal.record
    try:
        names = record.parameters.split()[: count_positional(arguments)]
        unknown = [name for name in names if signature.locate(name) is None]
        if unknown:
            journal.decline_if_allowed(f"{record.function} has no parameter {unknown[0]!r}")
        if names:
            arguments = signature.rebind(arguments, record.parameters.split())
        label = signature.find_dropped_field(arguments)
    except Exception:  # `_decode` judges arguments that cannot be converted
        return
    if label:
        journal.decline_if_allowed(f"the class of argument {label} of {record.function} lacks a stored field")


def _decode(
    journal: Journal, function: Function, signature: Signature, arguments: bytes
) -> tuple[list[Any], dict[str, Any]]:
    old_names, names = journal.record.parameters.split(), signature.positional_names
    if journal.record.texts:
        arguments = shell_arguments.resolve(function, arguments, journal.record.texts, old_names)
    if arguments == NO_ARGUMENTS or not journal.is_replay():
        if old_names != names and signature.has_moved(old_names):
            arguments = signature.rebind(arguments, old_names)
        elif old_names and len(old_names) != len(names):
            _warn_if_unclear(journal, old_names, names[: count_positional(arguments)])
        return signature.decode_arguments(arguments)
    if kept := journal.outcomes.get(OUTCOME):
        old_names = decode_plain(kept.value)
    with reading(journal, "the job's arguments"):
        if old_names:
            arguments = signature.rebind(arguments, old_names)
        return signature.decode_arguments(arguments, lambda: True)
