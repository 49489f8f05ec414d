"""The archiver's two special needs: its credentials, and time to copy the last writes during a shutdown.

    job runners and gateway exit -> replicas refuse writes -> the archiver finishes and exits -> the others stop

The archive is complete only if an archiver was told to finish after the replicas began to refuse writes, and then
exited with 0. If the archiver is already dead, or exits in any other way, the supervisor starts a new archiver that
only finishes the archive. It gives up after `ATTEMPTS_MAX` attempts, or when the time limit has passed.
"""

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
        """Record whether an archiver's exit means that the archive is complete.

        An exit before the first attempt does not count, because that archiver was already stopping for a restart.
        """
        self.is_complete = self.attempts > 0 and code == 0

    def wants_attempt(self, now: int) -> bool:
        return not self.is_complete and self.attempts < ATTEMPTS_MAX and now < self.deadline


def with_variables(environment: Mapping[str, str], variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with all S3 variables replaced, so that no old session token is mixed with new keys."""
    replaced = s3_variables(environment)
    return {name: value for name, value in environment.items() if name not in replaced} | s3_variables(variables)
