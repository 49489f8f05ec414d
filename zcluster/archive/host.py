"""What the archiver needs of its machine besides the log and the target. `__main__` has the real one."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

from zcluster.archive.format import Base, Setup
from zcluster.archive.ledger import Ledger
from zcluster.archive.target import Target
from zcluster.system.archive_progress import ArchiveProgress

T = TypeVar("T")


class Host(Protocol):
    """`cluster` is the cluster's name, and `owner` is described in `Ledger`."""

    cluster: str
    owner: str

    def wall_ms(self) -> int: ...

    def monotonic_ms(self) -> int: ...

    def new_history(self) -> str:
        """Return a CLUSTER_ID/RUN that was never used."""

    def setup(self) -> Setup:
        """Return the present settings and deployments."""

    def load_ledger(self) -> Ledger | None: ...

    def save_ledger(self, ledger: Ledger) -> None: ...

    def report(self, progress: ArchiveProgress) -> None: ...

    def record(self, event: str, **facts: Any) -> None: ...

    def start(self, job: Callable[[], T]) -> Future[T]:
        """Run a job in the background."""

    def store_base(self, target: Target, history: str) -> Base:
        """Take a backup, and upload it."""

    def verify_base(self, target: Target, history: str, base: Base) -> None:
        """Read a base back, and raise DamagedBackup unless it is intact."""
