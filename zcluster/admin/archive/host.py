"""What the archiver needs of its machine besides the log and the target. `__main__` has the real one."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, Protocol, TypeVar

from zcluster.admin.archive.format import Base, Setup
from zcluster.admin.archive.inventory import Known
from zcluster.admin.archive.ledger import Ledger
from zcluster.admin.archive.target import Target
from zcluster.errors import StorageError
from zcluster.system.archive_progress import ArchiveProgress, BaseRequest

T = TypeVar("T")


class NoRoom(StorageError):
    """The cluster's disk cannot hold a copy of a base."""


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

    def load_inventory(self) -> dict[str, Known]: ...

    def add_to_inventory(self, objects: list[Known]) -> None: ...

    def replace_inventory(self, objects: list[Known]) -> None: ...

    def base_request(self) -> BaseRequest: ...

    def report(self, progress: ArchiveProgress) -> None: ...

    def record(self, event: str, **facts: Any) -> None: ...

    def start(self, job: Callable[[], T]) -> Future[T]:
        """Run a job in the background."""

    def new_executor(self, threads: int) -> Executor:
        """Return an executor that starts its jobs in order."""

    def store_base(self, target: Target, history: str, purpose: object) -> Base:
        """Take a backup, and upload it. After a failed upload, the same `purpose` uploads the same backup."""

    def verify_base(self, target: Target, history: str, base: Base) -> None:
        """Read a base back, and raise DamagedBackup unless it is intact."""
