"""Keeping a job's arguments with their parameters, when a deploy changes the function's signature.

Arguments are stored by position. A job's record has the names of those positions, from the function or from its
stored declaration. If there was neither, a workflow stores them at its first step or wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zcluster.jobs import records
from zcluster.jobs.journal import Journal
from zcluster.jobs.steps import reading
from zcluster.jobs.values import NO_ARGUMENTS, Signature, decode_plain

OUTCOME: Final = "parameters"


def _has_moved(old_names: Sequence[str], names: Sequence[str]) -> bool:
    return any(name in names and names.index(name) != position for position, name in enumerate(old_names))


def keep(journal: Journal, names: Sequence[str]) -> None:
    """Store the names to which this run has given the arguments, unless the record has them."""
    enqueued = journal.record.parameters.split()
    if enqueued == list(names) or _has_moved(enqueued, names) or (enqueued and journal.is_replay()):
        return
    if journal.record.arguments != NO_ARGUMENTS and names and OUTCOME not in journal.outcomes:
        journal.store_outcome(OUTCOME, OUTCOME, records.encode(names))


def decode(journal: Journal, signature: Signature, arguments: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Decode a job's arguments. A workflow that has begun is halted if they no longer fit.

    Raises:
        WrongType: The arguments of a job that has not begun do not fit the function.
    """
    old_names, names = journal.record.parameters.split(), signature.positional_names
    if arguments == NO_ARGUMENTS or not journal.is_replay():
        if old_names != names and _has_moved(old_names, names):
            arguments = signature.rebind(arguments, old_names)
        return signature.decode_arguments(arguments)
    if kept := journal.outcomes.get(OUTCOME):
        old_names = decode_plain(kept.value)
    with reading(journal, "the job's arguments"):
        if old_names:
            arguments = signature.rebind(arguments, old_names)
        return signature.decode_arguments(arguments, lambda: True)
