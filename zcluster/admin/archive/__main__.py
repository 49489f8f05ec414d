"""The archiver's process, which a supervisor starts.

After SIGTERM, or with `--finish`, it archives all that the cluster has, and exits with 0 only if that has succeeded.
Its ledgers and inventories, and the bases that it is uploading or verifying, lie in the cluster's `archiver/`.
"""

import os
import secrets
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from zcluster import config, events
from zcluster.admin.access import Access
from zcluster.admin.archive.archiver import FETCH_BYTES, Archiver
from zcluster.admin.archive.format import Base, Setup, base_name
from zcluster.admin.archive.host import NoRoom
from zcluster.admin.archive.inventory import Inventory, Known
from zcluster.admin.archive.ledger import Ledger
from zcluster.admin.archive.place import open_for_archiver
from zcluster.admin.archive.reading import open_base
from zcluster.admin.archive.source import Source
from zcluster.admin.archive.target import Target
from zcluster.admin.backups import redeploy
from zcluster.admin.backups.backup import backup
from zcluster.base.types import MS
from zcluster.errors import Error
from zcluster.host import platform
from zcluster.host.platform.clock import monotonic_ns
from zcluster.node.log_export import FREE_BYTES_MIN
from zcluster.node.observe import log
from zcluster.system import archive_progress, log_streams
from zcluster.system.archive_progress import ArchiveProgress, BaseRequest
from zcluster.system.deployments import ARCHIVER
from zcluster.system.entry import check_arguments, show_name
from zcluster.transport.liveness import exit_with_owner

FINISH_FAILURES_MAX: Final = 4
SPARE_BYTES: Final = 64 << 20
"""The copy of a base leaves this much of the cluster's disk free."""

T = TypeVar("T")


class _Built(NamedTuple):
    """A backup that waits for its upload."""

    purpose: object
    base: Base
    path: Path


class LocalHost:
    """See `Host`."""

    def __init__(self, spec: config.ClusterSpec) -> None:
        self.cluster = spec.name
        self.owner = f"{spec.cluster_id} {spec.path.stat().st_ino} {spec.path.resolve().as_uri()}"
        self._spec = spec
        home = spec.path / ARCHIVER
        self._ledger_path = home / f"{archive_progress.target_id(spec.settings.archive)}.json"
        self._inventory = Inventory(self._ledger_path.with_suffix(".objects"))
        self._unsent: list[_Built] = []
        self._scratch = home / "scratch"
        shutil.rmtree(self._scratch, ignore_errors=True)  # of a killed archiver
        home.mkdir(mode=0o700, exist_ok=True)
        self._scratch.mkdir(exist_ok=True)
        config.sync_directory(spec.path)

    def close(self) -> None:
        shutil.rmtree(self._scratch, ignore_errors=True)

    def wall_ms(self) -> int:
        return time.time_ns() // MS

    def monotonic_ms(self) -> int:
        return monotonic_ns() // MS

    def new_history(self) -> str:
        return f"{self._spec.cluster_id}/{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}-{secrets.token_hex(4)}"

    def setup(self) -> Setup:
        settings = config.to_stored(config.load_spec(self._spec.path).settings)
        return Setup(time_ms=self.wall_ms(), settings=settings, deployments=redeploy.for_manifest(self._spec.path))

    def load_ledger(self) -> Ledger | None:
        try:
            return msgspec.json.decode(self._ledger_path.read_bytes(), type=Ledger)
        except FileNotFoundError, ValueError:
            return None

    def save_ledger(self, ledger: Ledger) -> None:
        config.write_durably(self._ledger_path, msgspec.json.encode(ledger))

    def load_inventory(self) -> dict[str, Known]:
        return self._inventory.load()

    def add_to_inventory(self, objects: list[Known]) -> None:
        self._inventory.add(objects)

    def replace_inventory(self, objects: list[Known]) -> None:
        self._inventory.replace(objects)

    def base_request(self) -> BaseRequest:
        return archive_progress.read_request(self._spec.path, self._spec.settings.archive)

    def report(self, progress: ArchiveProgress) -> None:
        archive_progress.write(self._spec.path, progress)

    def record(self, event: str, **facts: Any) -> None:
        events.record(self._spec.path, event, process=ARCHIVER, **facts)
        log(ARCHIVER, ", ".join([event.replace("_", " "), *(f"{name}: {value}" for name, value in facts.items())]))

    def start(self, job: Callable[[], T]) -> Future[T]:
        """Run a job in a thread that, unlike those of an executor, does not delay the exit."""
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(job())
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, name="zcluster-bases", daemon=True).start()
        return future

    def new_executor(self, threads: int) -> Executor:
        return ThreadPoolExecutor(threads, thread_name_prefix="zcluster-logs")

    def store_base(self, target: Target, history: str, purpose: object) -> Base:
        built = self._take_unsent(purpose) or self._build_base(purpose)
        try:
            target.create(base_name(history, built.base), built.path)
        except Error, OSError:
            if shutil.disk_usage(self._scratch).free >= 2 * FREE_BYTES_MIN:  # the replicas need room for their logs
                self._unsent.append(built)
            raise
        finally:
            if built not in self._unsent:
                shutil.rmtree(built.path.parent, ignore_errors=True)
        return built.base

    def _take_unsent(self, purpose: object) -> _Built | None:
        """Return the backup that was built for this purpose, if there is one, and remove all others."""
        unsent, self._unsent = self._unsent, []
        found = next((built for built in unsent if built.purpose == purpose and built.path.exists()), None)
        for built in unsent:
            if built is not found:
                shutil.rmtree(built.path.parent, ignore_errors=True)
        return found

    def _build_base(self, purpose: object) -> _Built:
        path = Path(tempfile.mkdtemp(dir=self._scratch)) / "base"
        try:
            manifest = backup(Access(self._spec.path), path, progress=lambda done, size: self._check_room(size - done))
        except BaseException:
            shutil.rmtree(path.parent, ignore_errors=True)
            raise
        return _Built(purpose, Base.of(manifest), path)

    def verify_base(self, target: Target, history: str, base: Base) -> None:
        with open_base(target, history, base, self._scratch, lambda line: self._check_room(0)):
            pass

    def _check_room(self, size_bytes: int) -> None:
        if shutil.disk_usage(self._scratch).free < size_bytes + SPARE_BYTES:
            raise NoRoom(f"the disk of {self._spec.path} has no room for a copy of a base; free some space")


def run(archiver: Archiver, finish_requests: SimpleQueue[None]) -> int:
    """Archive until the finish, and return the exit code."""
    while finish_requests.empty():
        with suppress(Empty):
            finish_requests.get(timeout=archiver.step() / 1000)
            break
    archiver.finish()
    while True:
        pause_ms = archiver.step()
        if archiver.is_finished:
            return 0
        if archiver.failures >= FINISH_FAILURES_MAX:
            return 1
        time.sleep(pause_ms / 1000)


def main(arguments: list[str]) -> int:
    finish_requests: SimpleQueue[None] = SimpleQueue()  # unlike an Event, it is safe in a signal's handler
    if "--finish" in arguments:
        finish_requests.put(None)
    signal.signal(signal.SIGTERM, lambda number, frame: finish_requests.put(None))
    check_arguments(arguments, "zcluster.admin.archive CLUSTER_DIRECTORY [NAME] [--finish]")
    show_name(ARCHIVER)
    log_streams.follow_renames(arguments[0], ARCHIVER)
    exit_with_owner()
    spec = config.load_spec(arguments[0])
    address = spec.settings.archive
    if not address:  # it was switched off a moment ago
        return 0
    progress = archive_progress.read(spec.path, address)
    progress = progress or ArchiveProgress(target=address, started_ms=time.time_ns() // MS)
    progress = msgspec.structs.replace(progress, served_request=progress.served_request or 0)
    archive_progress.write(spec.path, progress)
    try:
        target, host = open_for_archiver(spec), LocalHost(spec)
    except (Error, OSError) as error:
        archive_progress.write(spec.path, msgspec.structs.replace(progress, error=str(error)))
        log(ARCHIVER, str(error))
        return 1
    platform.trim_heap(keep_buffers=True, buffer_bytes=2 * FETCH_BYTES)
    with closing(host), closing(Source(spec)) as source:
        archiver = Archiver(host, source, target, spec.settings.archive_keep_seconds * 1000, progress)
        return run(archiver, finish_requests)


if __name__ == "__main__":
    os._exit(main(sys.argv[1:]))  # an upload of a base may still run, which the interpreter's shutdown could crash
