"""Compare a long table only now and then, because that takes a hundred times as long as the rest of a submit.

Each submit checks the table's identity and length. A change that keeps both is found late, and gets a notice.
"""

from __future__ import annotations

from typing import Final

from zcluster.platform.clock import monotonic
from zcluster.shipping.globals.changes import Snapshot, all_unchanged
from zcluster.text.notices import notify

TIME_SHARE_MAX: Final = 0.05


class OccasionalCheck:
    """Compares one snapshot within a share of the time.

    Args:
        subject: the table's name, with its module.
        remedy: a line of Python that has it compared at each submit.
    """

    def __init__(self, taken: Snapshot, subject: str, remedy: str) -> None:
        self._taken = taken
        self._subject = subject
        self._remedy = remedy
        self._due = 0.0
        self._is_unchanged = True
        self._was_skipped = False

    def seems_unchanged(self) -> bool:
        if self._is_unchanged and monotonic() < self._due:
            self._was_skipped = True
            return True
        return self.is_unchanged()

    def is_unchanged(self) -> bool:
        if self._is_unchanged:
            began = monotonic()
            self._is_unchanged = all_unchanged([self._taken])
            self._due = began + (monotonic() - began) / TIME_SHARE_MAX
            if self._was_skipped and not self._is_unchanged:
                self._was_skipped = False
                notify(
                    f"the program has changed the long table {self._subject} in a way that zcluster found late, so "
                    f"some tasks may have seen its earlier content. To have it compared at each submit, {self._remedy}"
                )
            self._was_skipped = False
        return self._is_unchanged

    def finish(self) -> None:
        """Compare the table if a submit has relied on it since the last comparison."""
        if self._was_skipped:
            self.is_unchanged()
