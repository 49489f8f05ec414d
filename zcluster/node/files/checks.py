"""Read whole files, so that damage is repaired before a reader needs them: on request, and in the background. Pure."""

from functools import partial
from typing import Final

import msgspec

from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.errors import StorageError
from zcluster.node.files.local import LocalFiles
from zcluster.node.files.repairs import Repairs
from zcluster.storage.files import file_name, read_whole

SCRUB_EVERY: Final[Nanoseconds] = 10_000 * MS
"""One file is read in the background at this interval: 4 GiB in three hours."""
CHECKS_MAX: Final = 8
NAMES_MAX: Final = 20


class Check(msgspec.Struct):
    """The progress of one pass that reads all files. It is the answer to `wire.CHECK_FILES`.

    Attributes:
        files, size_bytes: The number and total size of the files that the state referred to when the check began.
        checked, checked_bytes: The number and total size of the files that have been read.
        damaged: How many of the files read were missing or damaged.
        unrepaired: How many damaged files are still being fetched.
        lost: How many files have no intact copy on any node.
        names: The names of the first few unrepaired or lost files.
    """

    files: int
    size_bytes: int
    checked: int = 0
    checked_bytes: int = 0
    damaged: int = 0
    unrepaired: int = 0
    lost: int = 0
    names: list[str] = []


class Checks:
    """Reads whole files to find damage, on request and in the background. The next background read is at `scrub_at`."""

    def __init__(self, local: LocalFiles, repairs: Repairs) -> None:
        self.scrub_at: Nanoseconds = NEVER
        self._local = local
        self._repairs = repairs
        self._checks: dict[int, Check] = {}
        self._to_scrub: list[OwnedFile] = []

    def check(self, number: int) -> Check:
        """Return the progress of the check with this number. An unknown number starts a new check of all files."""
        check = self._checks.get(number)
        if check is None:
            if len(self._checks) >= CHECKS_MAX:
                del self._checks[next(iter(self._checks))]
            files = self._local.named()
            check = self._checks[number] = Check(len(files), sum(file.size_bytes for file in files))
            self._check_next(number, check, files)
        check.lost = len(self._repairs.lost)
        check.unrepaired = len(self._repairs.damaged) - check.lost
        check.names = [file_name(file) for file in list(self._repairs.damaged)[:NAMES_MAX]]
        return check

    def begin_scrubbing(self) -> None:
        self.scrub_at = min(self.scrub_at, self._local.loop.now() + SCRUB_EVERY)

    def scrub(self, now: Nanoseconds) -> None:
        """Read the next file in the background. These reads stop when the state refers to no files."""
        while self._to_scrub and not self._local.is_named(self._to_scrub[-1]):
            self._to_scrub.pop()
        self._to_scrub = self._to_scrub or self._local.named()
        self.scrub_at = now + SCRUB_EVERY if self._to_scrub else NEVER
        if self._to_scrub:
            file = self._to_scrub.pop()
            self._local.read(file, partial(read_whole, file), partial(self._judge, file))
            self._local.measure()

    def _judge(self, file: OwnedFile, error: StorageError | None) -> None:
        """Pass the result of reading a whole file to `Repairs`, which starts or ends the file's repair."""
        if error is None:
            self._repairs.note_intact(file)
        else:
            self._repairs.note_damage(file, error)

    def _check_next(self, number: int, check: Check, files: list[OwnedFile]) -> None:
        """Read the last of `files`, and continue from its callback until none is left or the check is evicted."""
        if self._checks.get(number) is not check or not files:
            return
        file = files.pop()

        def checked(error: StorageError | None) -> None:
            check.checked += 1
            check.checked_bytes += file.size_bytes
            self._judge(file, error)
            check.damaged += file in self._repairs.damaged
            self._check_next(number, check, files)

        self._local.read(file, partial(read_whole, file), checked)
