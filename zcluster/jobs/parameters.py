"""Keeping a workflow's arguments with their parameters, when a deploy changes the function's signature.

Arguments are stored by position. A workflow stores the names of those positions at its first step or wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zcluster.jobs import records
from zcluster.jobs.journal import Journal
from zcluster.jobs.steps import reading
from zcluster.jobs.values import NO_ARGUMENTS, Signature, decode_plain

OUTCOME: Final = "parameters"


def keep(journal: Journal, names: Sequence[str]) -> None:
    if names and journal.record.arguments != NO_ARGUMENTS and OUTCOME not in journal.outcomes:
        journal.store_outcome(OUTCOME, OUTCOME, records.encode(names))


def decode(journal: Journal, signature: Signature, arguments: bytes) -> tuple[list[Any], dict[str, Any]]:
    """Decode a job's arguments. A workflow that has begun is halted if they no longer fit.

    Raises:
        WrongType: The arguments of a job that has not begun do not match the annotations.
    """
    if arguments == NO_ARGUMENTS or not journal.is_replay():
        return signature.decode_arguments(arguments)
    kept = journal.outcomes.get(OUTCOME)
    with reading(journal, "the job's arguments"):
        if kept is not None:
            arguments = signature.rebind(arguments, decode_plain(kept.value))
        return signature.decode_arguments(arguments, lambda: True)
