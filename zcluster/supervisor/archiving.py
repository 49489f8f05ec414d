"""The two things that the archiver needs beyond other children: its credentials, and the last word in a shutdown.

    job runners and gateway exit -> replicas refuse writes -> the archiver finishes and exits -> the others stop

The archive is complete only if an archiver that was told to finish after the refusal has exited with 0. One that is
dead, or ends in any other way, is replaced by one that only finishes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zcluster.system.archive_control import s3_variables

FINISH_ARGUMENT: Final = "--finish"
ATTEMPTS_MAX: Final = 3


class Finish:
    """The archiver's part of a shutdown, which must end by the monotonic time `deadline`."""

    def __init__(self, deadline: int) -> None:
        self.deadline = deadline
        self.attempts = 0
        self.is_complete = False

    def record_exit(self, code: int | None) -> None:
        """Judge an archiver's exit. Before the first attempt, it is one that was already stopping for a restart."""
        self.is_complete = self.attempts > 0 and code == 0

    def wants_attempt(self, now: int) -> bool:
        return not self.is_complete and self.attempts < ATTEMPTS_MAX and now < self.deadline


def with_variables(environment: Mapping[str, str], variables: Mapping[str, str]) -> dict[str, str]:
    """Replace all of S3's variables, so that an old session token is never combined with new keys."""
    replaced = s3_variables(environment)
    return {name: value for name, value in environment.items() if name not in replaced} | s3_variables(variables)
