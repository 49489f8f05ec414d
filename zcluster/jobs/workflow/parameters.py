"""Keeping a job's arguments with their parameters, when a deploy changes the function's signature.

Arguments are stored by position. A job's record has the names of those positions, from the function or from its
stored declaration. If there was neither, a workflow stores them at its first step or wait, and a stored schedule gets
them from the next job runner that starts; see `declarations`.
"""

from __future__ import annotations

from typing import Any, Final

from zcluster.jobs.model import records
from zcluster.jobs.values import NO_ARGUMENTS, Signature, count_positional, decode_plain
from zcluster.jobs.workflow.journal import LOGGER, Journal
from zcluster.jobs.workflow.steps import reading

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


def decode(journal: Journal, signature: Signature, arguments: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Decode a job's arguments. A workflow that has begun is halted if they no longer fit.

    Raises:
        WrongType: The arguments of a job that has not begun do not fit the function.
    """
    old_names, names = journal.record.parameters.split(), signature.positional_names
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
