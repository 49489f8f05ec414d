"""Create a cluster from a backup or an archive, atomically.

    the file is checked as a whole -> a machine is restored from it, without the state of the old cluster's clients
    -> a new cluster is made with that state on every node (`seed_cluster`) -> up

A restored cluster is another cluster: it has its own id, so it refuses messages from the old cluster's nodes and
clients. Its session table is empty: a late frame of an old client is refused, and that client reports
`Unknown`, never applied twice. Its revisions go on above all that the old cluster can have issued, with an empty
history (`node.first_revision`).

The whole directory is made in a staging directory beside its place and gets its name by one rename, or by one exchange
with the existing one, so a crash at any moment leaves no half-made cluster: at most a staging directory, which the
next restore, `up` or `down --purge` removes. A directory that is a link, or is or contains a mount point, holds the
staging directory itself (`_move_files`).

    <home>/.planting-<pid>-<random>/cluster/     everything, synced        --rename-->     <home>/<name>/

`backup` writes a backup. The machine of an archive comes from `archive.replay`.
"""

import errno
import os
import shlex
import shutil
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import IO, Any, BinaryIO, Final, NamedTuple

import msgspec

from zcluster import config, events
from zcluster.admin import lifecycle
from zcluster.admin.archive.history import Moment
from zcluster.admin.archive.reading import Tell, silent
from zcluster.admin.archive.replay import locate, replay_to
from zcluster.admin.archive.target import as_archive
from zcluster.admin.backups import redeploy
from zcluster.admin.backups.archiving import prepare_archive
from zcluster.admin.cluster import Cluster
from zcluster.admin.directory import ASIDE, MADE, Aside, check_balance, create, remove_stale_staging, staging_directory
from zcluster.admin.operations import Progress as Steps
from zcluster.admin.restoring.archive_writers import refuse_incomplete
from zcluster.admin.restoring.removed_tokens import TokenNames, drop_removed_tokens, tokens_at_end
from zcluster.base.owned_files import OwnedFile
from zcluster.base.text.addresses import hide_secrets
from zcluster.base.text.formatting import size_text
from zcluster.base.types import MS
from zcluster.config import ClusterSpec, NodeSpec, Settings, from_stored, make_settings, save_spec, with_fitting_quorum
from zcluster.errors import Conflict, DamagedBackup, Error, InvalidInput, StorageError
from zcluster.host import platform
from zcluster.host.platform.clock import monotonic
from zcluster.machines.kv.store import KvStore
from zcluster.machines.snapshot import summarize
from zcluster.machines.streams.service import Streams
from zcluster.machines.streams.setbacks import with_pause, without_pauses
from zcluster.node.backup import SeedState, from_backup, seed_nodes
from zcluster.node.first_revision import first_revision
from zcluster.node.memory import default_quota
from zcluster.storage.backup_file import Manifest, copy_backup, open_backup
from zcluster.storage.disk import PosixDisk
from zcluster.system import archive_control, deployments, run_files
from zcluster.system.deployments import Deployment
from zcluster.system.mounts import is_mount_point
from zcluster.system.shared_data import OWN_DATA, Addresses, write_addresses

DESCRIPTORS: Final = Path(platform.DESCRIPTORS)

Copying = Callable[[str, int, int], None]
"""Called during long work with its name ("receiving", "checking" or "copying"), the bytes done and the bytes in all."""


class Findings(NamedTuple):
    """The facts of a restore that its manifest lacks.

    Attributes:
        overdue: by stream, the offsets of the records that are past its `max_age` by today's date.
        history: None for a backup file.
    """

    tokens: TokenNames
    overdue: dict[str, range]
    history: str | None = None


def _silent(work: str, done: int, size: int) -> None:
    pass


def restore(
    source: Path | BinaryIO | Moment,
    name: str,
    settings_given: Mapping[str, Any],
    wait_s: float = 30.0,
    progress: Steps | None = None,
    seeded: Callable[[Manifest], None] = lambda manifest: None,
    copying: Copying = _silent,
    replaying: Tell = silent,
    warn: Tell = warnings.warn,
    found: Callable[[Findings], None] = lambda findings: None,
) -> tuple[Cluster, dict[str, Any], Manifest]:
    """Make a new cluster from a backup or an archive, and return when it is ready.

    Args:
        source: a file's path, a stream such as a pipe that is open for reading, or a moment in an archive.
        settings_given: the explicit settings; the others are those of the original cluster.
        seeded: called when all data are in place, before anything is started.
        replaying, warn: take the progress of a restore from an archive, and the warnings.
        found: called before the cluster is made.

    Returns:
        The same as `lifecycle.up`, and the backup's manifest.

    Raises:
        Conflict: A cluster of that name exists. Nothing was created.
        DamagedBackup: The file is not an intact backup. Nothing was created.
        FormatTooNew: A newer zcluster wrote the backup. Nothing was created.
        InvalidInput: An argument is invalid. Nothing was created.
        Timeout: The cluster is not ready in time. It keeps running, for inspection.
        Degraded: A process cannot start. The cluster keeps running, for inspection.
    """
    began = monotonic()
    directory = config.cluster_directory(name)
    if (directory / "cluster.json").exists():
        raise Conflict(
            f"there is already a cluster {name!r}; restore under another name (-c NAME), or discard that one and its "
            f"data first: {config.command(directory)} down --purge"
        )
    check_balance(settings_given)
    settings_given = prepare_archive(settings_given, directory)
    if isinstance(source, Moment):
        _, manifest = seed_from_archive(
            source, name, directory, settings_given, copying=copying, replaying=replaying, warn=warn, found=found
        )
    else:
        with received(source, directory.parent, copying) as path:
            _, manifest = seed_from_backup(
                path, name, directory, settings_given, copying=copying, warn=warn, found=found
            )
    seeded(manifest)
    cluster, report = lifecycle.up(name, {}, wait_s, progress)
    return cluster, {**report, "created": True, "seconds": round(monotonic() - began, 3)}, manifest


def seed_from_backup(
    path: Path,
    name: str,
    directory: Path,
    settings_given: Mapping[str, Any],
    *,
    ephemeral: bool = False,
    copying: Copying = _silent,
    warn: Tell = warnings.warn,
    found: Callable[[Findings], None] = lambda findings: None,
) -> tuple[ClusterSpec, Manifest]:
    """Create a stopped cluster in `directory` from the backup at `path`. After an error, no file is left."""
    with open_backup(PosixDisk(), path, partial(copying, "checking")) as opened:
        manifest = opened.manifest
        settings = _settings_for(manifest, settings_given)
        try:
            origin = from_backup(opened, settings)
            inactive = redeploy.from_manifest(manifest)
        except ValueError as error:
            raise _unusable(path, error) from None
    _warn_of_full_store(origin, settings, warn)
    found(Findings(drop_removed_tokens(origin, manifest), _pause_ageing(origin, manifest)))
    spec = seed_cluster(
        directory,
        name,
        settings,
        origin,
        inactive=inactive,
        ephemeral=ephemeral,
        copying=copying,
        archive_off=name != manifest.cluster,
    )
    _record(spec, "a pipe" if path.parent == DESCRIPTORS else str(path), manifest)
    return spec, manifest


def seed_from_archive(
    moment: Moment,
    name: str,
    directory: Path,
    settings_given: Mapping[str, Any],
    *,
    ephemeral: bool = False,
    copying: Copying = _silent,
    replaying: Tell = silent,
    warn: Tell = warnings.warn,
    found: Callable[[Findings], None] = lambda findings: None,
) -> tuple[ClusterSpec, Manifest]:
    """Create a stopped cluster in `directory` from a moment in an archive. After an error, no file is left."""
    moment = moment._replace(env_file=moment.env_file or settings_given.get("archive_env_file"))
    located = locate(moment, replaying, warn)
    refuse_incomplete(located)
    with (
        staging_directory(directory.parent) as scratch,
        replay_to(located, scratch, replaying, warn) as (origin, manifest),
    ):
        settings = _settings_for(manifest, settings_given)
        inactive = redeploy.from_manifest(manifest)
        _warn_of_full_store(origin, settings, warn)
        tokens = drop_removed_tokens(origin, manifest, partial(tokens_at_end, located, scratch, replaying))
        found(Findings(tokens, _pause_ageing(origin, manifest), located.history.name))
        spec = seed_cluster(
            directory,
            name,
            settings,
            origin,
            inactive=inactive,
            ephemeral=ephemeral,
            copying=copying,
            archive_off=name != manifest.cluster,
        )
    _record(spec, moment.address, manifest)
    return spec, manifest


def _pause_ageing(origin: SeedState, manifest: Manifest) -> dict[str, range]:
    """Keep the time since the backup from counting for `max_age`. Return `Findings.overdue`."""
    service = next((service for service in origin.machine.services.values() if isinstance(service, Streams)), None)
    if service is None:
        return {}
    then_ms, now_ms = max(manifest.created_ms, origin.log_time_ms), time.time_ns() // MS
    overdue = {}
    for name in sorted(service.ageing):
        stream = service.streams[name]
        if offsets := range(stream.head.first, stream.first_to_keep(now_ms, without_pauses(service.setbacks))):
            overdue[name] = offsets
    if service.ageing and now_ms > then_ms:
        service.setbacks = with_pause(service.setbacks, then_ms, now_ms)
    return overdue


def _warn_of_full_store(origin: SeedState, settings: Settings, warn: Tell) -> None:
    """The data may come from PostgreSQL, or from a machine with more memory for each node."""
    size_bytes = origin.machine.kv.usage.size_bytes
    quota_bytes = settings.quota_bytes or default_quota(settings.nodes)
    if size_bytes > quota_bytes:
        warn(
            f"the keys take {size_text(size_bytes)}, and the new cluster's quota is {size_text(quota_bytes)}, so it "
            "refuses writes that add data. If the machine has the memory, raise it: config set quota_bytes N"
        )


def _record(spec: ClusterSpec, place: str, manifest: Manifest) -> None:
    events.record_first(
        spec.path, "restored", file=place, of=manifest.cluster, keys=manifest.keys, index=manifest.index
    )


def _settings_for(manifest: Manifest, given: Mapping[str, Any]) -> Settings:
    """Return the original cluster's settings, changed by the given ones."""
    settings = make_settings(**{**_known(manifest.settings), **given})
    if int(settings.preferred_leader.removeprefix("n") or 0) > settings.nodes and not given.get("preferred_leader"):
        settings = msgspec.structs.replace(settings, preferred_leader="")  # fewer nodes than before
    if "accept_quorum" not in given:
        settings = with_fitting_quorum(settings)
    return settings


def _known(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the backup's settings that this zcluster knows; a newer one may have written more.

    The group is left out, because its name or number may stand for other users here. So are the gateway's
    port and the archive, which belong to the original.
    """
    left_out = ("group", "gateway", "archive", "archive_env_file")
    return {key: value for key, value in from_stored(settings).items() if key not in left_out}


# -- a cluster whose replicas begin with a given state ----------------------------------------------------------------
def seed_cluster(
    directory: Path,
    name: str,
    settings: Settings,
    origin: SeedState,
    *,
    nodes: tuple[NodeSpec, ...] | None = None,
    inactive: Sequence[Deployment] = (),
    ephemeral: bool = False,
    aside: Path | None = None,
    copying: Copying = _silent,
    lost: Callable[[OwnedFile], None] | None = None,
    data: Addresses = OWN_DATA,
    archive_off: bool = False,
) -> ClusterSpec:
    """Make a stopped cluster. Clients' sessions in the machine end: it is another cluster, with an id of its own.

    After an error nothing has been created.

    Args:
        directory: absent or empty, unless `aside` gives a new name for its contents.
        nodes: by default n1, n2 ... as many as the settings say.
        inactive: the deployments of the original cluster. They are recorded, but not started.
        lost: see `node.backup.seed_nodes`.
        data: where its clients find the data.
        archive_off: it takes no archive from the user's settings. A copy under another name may be a drill.

    Raises:
        Conflict: The directory is not empty.
        InvalidInput: The name is malformed, or a setting is unknown or out of range.
        StorageError: The data cannot be written.
    """
    directory = directory.absolute()
    if (directory / run_files.REMNANT).exists():
        run_files.remove_cluster(directory)
    has_volume = False
    if aside is None and directory.exists():
        remove_stale_staging(directory)
        if not directory.is_dir() or run_files.occupied(directory) - {run_files.CREATION_LOCK}:
            raise Conflict(f"{directory} is not empty; choose another name or an empty directory")
        has_volume = any(directory.iterdir()) or is_mount_point(directory) or directory.is_symlink()
    with staging_directory(directory if has_volume else directory.parent) as place:
        spec = create(name, settings, directory=place / MADE, ephemeral=ephemeral)
        spec = msgspec.structs.replace(
            spec,
            nodes=nodes or spec.nodes,
            created=True,
        )
        origin.machine.kv.revision = first_revision(origin.machine.kv.revision, time.time_ns() // MS)
        seed_nodes(lambda _: PosixDisk(), spec, origin, progress=partial(copying, "copying"), lost=lost)
        save_spec(spec)
        if archive_off:
            archive_control.mark_off(spec.path)
        if data != OWN_DATA:
            write_addresses(spec, data)
        if inactive:
            try:
                deployments.save(spec.path, (), inactive)
            except OSError as error:
                raise run_files.unwritable(directory, error) from None
        _move(Path(spec.directory), directory, aside)
    return config.load_spec(directory)


def _move(made: Path, directory: Path, aside: Path | None) -> None:
    """Rename the new cluster into place, durably. The target must be absent or empty, unless it is to move `aside`."""
    disk = PosixDisk()
    disk.fsync_directory(made)
    try:
        if made.is_relative_to(directory):
            _move_files(made, directory)
        elif aside is None:
            os.rename(made, directory)
        else:
            _take_place(made, directory, aside)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
            raise Conflict(f"{directory}: another process has just created files there; nothing was changed") from None
        raise run_files.unwritable(directory, error) from None
    disk.fsync_directory(directory.parent)


def _move_files(made: Path, volume: Path) -> None:
    """Move a cluster into a directory that no rename can replace. Until the end it counts as being removed."""
    held = run_files.lock(volume / run_files.CREATION_LOCK, wait=True)
    try:
        if run_files.occupied(volume) - {made.parent.name, run_files.CREATION_LOCK}:
            raise FileExistsError(errno.EEXIST, "not empty")
        volume.chmod(0o700)
        os.rename(made / "cluster.json", volume / run_files.REMNANT)
        config.sync_directory(volume)
        _merge(made, volume)
        os.rename(volume / run_files.REMNANT, volume / "cluster.json")
        config.sync_directory(volume)
    finally:
        run_files.unlock(held)


def _merge(source: Path, target: Path) -> None:
    """Move a directory's files into another one, durably. Those that belong on another volume are copied."""
    for name in run_files.contents(source) - {run_files.CREATION_LOCK}:
        if (source / name).is_dir():
            (target / name).mkdir(mode=0o700, exist_ok=True)
            _merge(source / name, target / name)
        else:
            shutil.move(source / name, target / name)
            config.sync_file(target / name)
    config.sync_directory(target)


def _take_place(made: Path, directory: Path, aside: Path) -> None:
    """Swap the new cluster in, so that `directory` always holds the old or the new one, and the old one is kept.

    If this process dies before renaming the old cluster, the process that removes the staging directory renames it.
    """
    note = Aside(aside.name, config.load_spec(directory).cluster_id)
    config.write_durably(made.parent / ASIDE, msgspec.json.encode(note))
    try:
        platform.exchange(made, directory)
    except OSError as error:
        if error.errno not in (errno.ENOSYS, errno.EINVAL, errno.ENOTSUP):
            raise
        os.rename(directory, aside)  # this file system cannot exchange names atomically
        try:
            os.rename(made, directory)
        except OSError:
            os.rename(aside, directory)
            raise
        return
    os.rename(made, aside)


# -- reading a backup -------------------------------------------------------------------------------------------------
@contextmanager
def received(source: Path | BinaryIO, beside: Path, copying: Copying = _silent) -> Iterator[Path]:
    """Provide the backup as a file, because it is read more than once. A pipe's data is copied to a temporary file.

    Args:
        beside: a directory, or one to be made, on whose disk there is room for it. The copy has no name, so nothing is
            left of it however this process ends.

    Raises:
        StorageError: The pipe cannot be read, or its data cannot be stored.
        InvalidInput: The source is a directory or lies in S3.
    """
    if isinstance(source, Path):
        _refuse_archive(source)
        source = source.expanduser().absolute()
        if not source.is_fifo():
            yield source
            return
    with _receive(source, beside, copying) as copy:
        path = DESCRIPTORS / str(copy.fileno())
        try:
            yield path
        except Error as error:  # which names the file
            error.args = tuple(str(part).replace(str(path), "the received backup") for part in error.args)
            raise


def _refuse_archive(source: Path) -> None:
    if address := as_archive(source):
        archive, program = shlex.quote(hide_secrets(address)), config.program()
        raise InvalidInput(
            f"{archive} is not a backup file. If it is an archive, check it with:\n"
            f"  {program} archive {archive} --verify\n"
            "or make a backup file of it with:\n"
            f"  {program} -c copy restore {archive} && {program} -c copy backup FILE"
        )


def _receive(source: Path | BinaryIO, beside: Path, copying: Copying) -> IO[bytes]:
    """Copy a backup from a pipe into an unnamed file on the disk of `beside`, and return that file, still open."""
    place = next(parent for parent in (beside.absolute(), *beside.absolute().parents) if parent.is_dir())
    try:
        with (
            ExitStack() as on_failure,
            open(source, "rb") if isinstance(source, Path) else nullcontext(source) as stream,
        ):
            copy = on_failure.enter_context(tempfile.TemporaryFile(dir=place))
            copy_backup(stream, copy, Path("the received backup"), partial(copying, "receiving"))
            copy.flush()
            on_failure.pop_all()
    except OSError as error:
        raise StorageError(f"cannot store the received backup in {place}: {error.strerror or error}") from error
    return copy


def check_backup(source: Path | BinaryIO, copying: Copying = _silent) -> Manifest:
    """Check a whole backup, down to its keys. The errors are those of `storage.backup_file.open_backup`."""
    with (
        received(source, Path(tempfile.gettempdir()), copying) as path,
        open_backup(PosixDisk(), path, partial(copying, "checking")) as opened,
    ):
        try:
            found = summarize(opened.chunks())
        except ValueError as error:
            raise _unusable(path, error) from None
        if (found.revision, found.keys) != (opened.manifest.revision, opened.manifest.keys):
            raise DamagedBackup(f"{path}: its manifest does not match its state; use another backup")
        return opened.manifest


def load_backup(source: Path | BinaryIO, copying: Copying = _silent) -> tuple[KvStore, Manifest]:
    """Load a backup's keys. The errors are those of `storage.backup_file.open_backup`."""
    with (
        received(source, Path(tempfile.gettempdir()), copying) as path,
        open_backup(PosixDisk(), path, partial(copying, "checking")) as opened,
    ):
        try:
            return from_backup(opened, Settings()).machine.kv, opened.manifest
        except ValueError as error:
            raise _unusable(path, error) from None


def _unusable(path: Path, error: ValueError) -> DamagedBackup:
    return DamagedBackup(f"{path}: {error}; use another backup")
