"""The `doctor` command: checks whether zcluster can run on this machine, by trying each thing that it reports on."""

from __future__ import annotations

import os
import platform
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from zcluster.base.text.addresses import POSTGRES_PREFIXES
from zcluster.base.text.formatting import size_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, App, pass_app, styled
from zcluster.cli.shared.signals import on_termination
from zcluster.host.platform import WHY_PORTABLE, allowed_processors, boot_id, sync, sync_data
from zcluster.system.mounts import IN_MEMORY, file_system

if TYPE_CHECKING:
    from zcluster.config import ClusterSpec, Settings

TRIAL_PREFIX: Final = ".zcluster-doctor-"
TRIAL_TASK_S: Final = 30.0
DISTRIBUTION: Final = "zcluster-local"
SYNCS: Final = 20
BLOCK_BYTES: Final = 4096
SLOW_SYNC_MS: Final = 10.0
FREE_BYTES_MIN: Final = 1 << 30
OPEN_FILES_MIN: Final = 256
CONNECTIONS_SHARE_MAX: Final = 0.8  # commands and deploys need the rest
OK, WARN, FAIL = "ok", "warn", "fail"


class Finding(NamedTuple):
    """The result of one check. `text` says what was found, and what to do if that is a problem."""

    name: str
    verdict: str
    text: str


def existing(path: Path) -> Path:
    """The path itself, or the nearest directory above it that exists."""
    while not path.exists() and path != path.parent:
        path = path.parent
    return path


def check_python() -> Finding:
    found = f"{platform.python_version()} ({sys.executable})"
    if sys.implementation.name != "cpython":
        return Finding("Python", WARN, f"{found} is {sys.implementation.name}; only CPython is tested")
    return Finding("Python", OK, found)


def check_system() -> Finding:
    from zcluster.errors import Error
    from zcluster.system.process import require_platform

    found = f"{platform.system()} {platform.release()}"
    try:
        require_platform()
    except Error as error:
        return Finding("system", FAIL, f"{found}: {error}")
    if platform.system() == "Darwin":
        return Finding("system", WARN, f"{found}: zcluster is written for macOS, but has not been tested on it")
    return Finding("system", OK, found)


def check_pidfd() -> Finding:
    """Report whether pidfds or the slower portable mode are in use. Both count as OK."""
    if WHY_PORTABLE:
        return Finding("pidfd", OK, f"not used: portable mode, which is slower, because {WHY_PORTABLE}")
    return Finding("pidfd", OK, "available: a killed leader is detected immediately")


def check_facilities() -> Finding:
    """Try each facility of the platform, in the mode that is in use."""
    from zcluster.host.platform.trials import TRIALS

    failures = []
    for name, trial in TRIALS.items():
        try:
            if not trial():
                failures.append(f"{name}: wrong result")
        except OSError as error:
            failures.append(f"{name}: {error.strerror or error}")
    if failures:
        advice = "" if WHY_PORTABLE else "; try ZCLUSTER_PLATFORM=portable"
        return Finding("facilities", FAIL, ", ".join(failures) + advice)
    return Finding("facilities", OK, ", ".join(TRIALS))


def check_boot_id() -> Finding:
    """Report the machine's boot id. If it cannot be read, `_attempt` turns the exception into a failure."""
    return Finding("boot id", OK, boot_id())


def check_libraries() -> Finding:
    try:
        import msgspec
        import zmq
    except ImportError as error:
        return Finding("libraries", FAIL, f"{error}; reinstall zcluster")
    return Finding(
        "libraries", OK, f"libzmq {zmq.zmq_version()} · pyzmq {zmq.__version__} · msgspec {msgspec.__version__}"
    )


def check_installation() -> Finding:
    """Warn if another installed distribution shares the package `zcluster`. On PyPI that name is another project's."""
    from importlib import metadata

    def find(name: str) -> metadata.Distribution | None:
        try:
            return metadata.distribution(name)
        except metadata.PackageNotFoundError:
            return None

    ours, other = find(DISTRIBUTION), find("zcluster")
    found = f"{DISTRIBUTION} {ours.version}" if ours else f"not installed; running from {Path(__file__).parents[3]}"
    if other is None:
        return Finding("installed", OK, found)
    packages = (other.read_text("top_level.txt") or "").split()
    if packages and "zcluster" not in packages:
        return Finding(
            "installed", OK, f"{found}; zcluster {other.version} belongs to a different project (import {packages[0]})"
        )
    return Finding(
        "installed",
        WARN,
        f"{found} and zcluster {other.version} share the same files, so uninstalling one breaks the other. Remove "
        f"both, then install {DISTRIBUTION} again: {sys.executable} -m pip uninstall zcluster {DISTRIBUTION}",
    )


def check_home() -> Finding:
    """Check that the directory for clusters is writable. Warn if it is in memory or on a network file system."""
    from zcluster.config import home

    path = home()
    base = existing(path)
    if not base.is_dir() or not os.access(base, os.W_OK | os.X_OK):
        return Finding("home", FAIL, f"{path} is not writable; set ZCLUSTER_HOME to a directory that you own")
    kind = file_system(base)
    if kind in IN_MEMORY:
        return Finding(
            "home", WARN, f"{path} is in memory ({kind}): nothing there survives a reboot; set ZCLUSTER_HOME"
        )
    if kind in ("nfs", "nfs4", "cifs", "9p", "fuse.sshfs"):
        return Finding(
            "home",
            WARN,
            f"{path} is on a network file system ({kind}): locks and syncs may be unreliable; set ZCLUSTER_HOME",
        )
    return Finding("home", OK, f"{path} ({kind or 'unknown file system'})")


def check_settings() -> Finding:
    """Check the settings that `up` would find in files and in the environment, and name their sources."""
    from zcluster.errors import Error

    try:
        _, origins = _new_settings()
    except Error as error:
        return Finding("settings", FAIL, str(error))
    return Finding("settings", OK, ", ".join(origins) or "the defaults")


def _new_settings() -> tuple[Settings, list[str]]:
    """The settings of a new cluster, and where they come from.

    Raises:
        InvalidInput: A settings file or variable is invalid, or the settings do not fit together.
    """
    from zcluster.cli.shared.settings import gather
    from zcluster.config import check_accept_quorum, make_settings

    given = gather({})
    settings = make_settings(**{name: sourced.value for name, sourced in given.items()})
    check_accept_quorum(settings)
    return settings, sorted({sourced.origin for sourced in given.values()})


def check_cluster(name: str) -> Finding:
    """Whether `up` can use the directory of the chosen cluster. Only reads."""
    from zcluster.config import find_directory, load_spec
    from zcluster.errors import Error, NotRunning
    from zcluster.system.shared_data import read_addresses

    try:
        directory = find_directory(name)
        read_addresses(load_spec(directory))
    except Error as error:
        if not isinstance(error, NotRunning) or os.sep in name:
            return Finding("cluster", FAIL, str(error))
        if directory.exists() and not directory.is_dir():
            return Finding("cluster", FAIL, f"{directory} is not a directory; move it away, or choose another name")
        return Finding("cluster", OK, f"{name} does not exist yet")
    if not os.access(directory, os.W_OK | os.X_OK):
        return Finding("cluster", FAIL, f"{directory} is not writable; it belongs to another user or is read-only")
    return Finding("cluster", OK, str(directory))


def needed_connections(spec: ClusterSpec) -> int:
    """Estimate a busy host's connections to PostgreSQL. A process needs 1, with a reader 2, and with many calls 3."""
    from zcluster.system.deployments import read_valid

    needed = len(spec.nodes) * spec.settings.workers + (3 if spec.settings.gateway else 0)
    for module in read_valid(spec.path):
        needed += 3 + sum(module.workers.values()) + sum(2 * one.members for one in module.declared.consumers)
    return needed


def check_connections(name: str) -> Finding | None:
    """Compare that estimate with the server's limit, if the data is in PostgreSQL. This only ever warns."""
    from zcluster.config import find_directory, load_spec
    from zcluster.errors import Error
    from zcluster.system.shared_data import read_addresses

    address = ""
    with suppress(Error):  # `check_cluster` reports it
        spec = load_spec(find_directory(name))
        address = read_addresses(spec).kv
    if not address.startswith(POSTGRES_PREFIXES):
        return None
    try:
        from zcluster.adapters.postgres.capacity import read_capacity

        limit, room, used, is_pooled = read_capacity(address)
    except (Error, ImportError) as error:
        return Finding("PostgreSQL", WARN, f"cannot count its connections: {error}")
    needed = max(needed_connections(spec), 0 if is_pooled else used)
    text = f"this host needs about {needed} connections, and 1 to 3 for each further process that uses the data"
    if is_pooled:
        advice = f"the pooler must admit those of all hosts (max_client_conn), and {limit} leaves {room} for its pool"
        return Finding("PostgreSQL", OK, f"{text}; {advice}")
    text += f"; {limit} leaves {room} beside the other clients"
    if needed > room * CONNECTIONS_SHARE_MAX:
        return Finding("PostgreSQL", WARN, f"{text}. Raise it, run fewer workers, or use PgBouncer in transaction mode")
    return Finding("PostgreSQL", OK, text)


def check_sockets() -> Finding:
    """Check that a cluster's longest socket path fits the system's limit, using a trial directory that is removed."""
    from zcluster import config
    from zcluster.errors import Error

    try:
        directory = config.socket_directory(config.home() / f"{TRIAL_PREFIX}{os.getpid()}")
        longest = config.ipc_endpoint(str(directory), "supervisor.control").removeprefix("ipc://")
    except (Error, OSError) as error:
        return Finding("sockets", FAIL, str(error))
    directory.rmdir()
    size = f"{len(os.fsencode(longest))} of {config.IPC_PATH_BYTES_MAX} bytes"
    return Finding("sockets", OK, f"in {directory.parent}, paths take {size}")


def check_disk_free() -> Finding:
    from zcluster.config import home

    free = shutil.disk_usage(existing(home())).free
    if free < FREE_BYTES_MIN:
        return Finding("disk free", WARN, f"{size_text(free)}; nodes stop when the disk is full")
    return Finding("disk free", OK, size_text(free))


def check_sync() -> Finding:
    """Time a small synced write on the disk for the clusters' data. No durable `put` can be faster."""
    from zcluster.config import home

    try:
        with tempfile.TemporaryFile(dir=existing(home())) as file:
            descriptor = file.fileno()
            os.write(descriptor, bytes(BLOCK_BYTES * SYNCS))
            sync(descriptor)
            times = []
            for i in range(SYNCS):
                began = time.perf_counter()
                os.pwrite(descriptor, b"z" * BLOCK_BYTES, i * BLOCK_BYTES)
                sync_data(descriptor)
                times.append((time.perf_counter() - began) * 1000)
    except OSError as error:
        return Finding("sync time", FAIL, f"cannot write to {existing(home())}: {error.strerror}")
    median = statistics.median(times)
    text = f"{median:.2f} ms (median of {SYNCS}), {max(times):.2f} ms at most"
    if median > SLOW_SYNC_MS:
        return Finding("sync time", WARN, f"{text}: slow; try another disk, or --durability buffered")
    return Finding("sync time", OK, text)


def check_limits() -> Finding:
    import resource

    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    cores = allowed_processors()
    if soft != resource.RLIM_INFINITY and soft < OPEN_FILES_MIN:
        return Finding("limits", WARN, f"{soft} open files; raise it: ulimit -n 4096")
    files = "unlimited" if soft == resource.RLIM_INFINITY else f"{soft:,}"
    return Finding("limits", OK, f"{cores} cores · {files} open files")


def check_trial() -> Finding:
    """Start a private cluster where `up` would, and use it: this finds what no single check foresees."""
    from msgspec.structs import asdict, replace

    from zcluster.admin.local import LocalCluster
    from zcluster.config import home
    from zcluster.errors import Error

    settings, _ = _new_settings()
    workers = min(settings.workers, 1)
    began = time.monotonic()
    try:
        with (
            tempfile.TemporaryDirectory(prefix=TRIAL_PREFIX, dir=existing(home())) as place,
            LocalCluster(
                data_dir=Path(place, "trial"),
                **asdict(replace(settings, workers=workers, quota_bytes=0, archive="", archive_env_file="")),
            ) as cluster,
            cluster.connect() as client,
        ):
            client.kv.put("doctor", b"")
            if workers:
                client.submit(abs, -1).result(TRIAL_TASK_S)
    except TimeoutError as error:
        return Finding("trial", FAIL, f"a temporary cluster failed: {str(error) or 'its task never finished'}")
    except (Error, OSError) as error:
        return Finding("trial", FAIL, f"a temporary cluster failed: {error}")
    done = "stored a key and ran a task" if workers else "stored a key"
    return Finding("trial", OK, f"a temporary cluster started, {done} in {time.monotonic() - began:.1f}s")


def examine(name: str) -> list[Finding]:
    """All checks; one that itself fails is a finding too. Those that start processes run only if none has failed."""
    checks: list[Callable[[], Finding]] = [
        check_python,
        check_system,
        check_libraries,
        check_pidfd,
        check_boot_id,
        check_limits,
        check_installation,
        check_home,
        check_settings,
        partial(check_cluster, name),
        check_sockets,
        check_disk_free,
        check_sync,
    ]
    findings = [_attempt(check) for check in checks]
    if connections := check_connections(name):
        findings.append(connections)
    for trial in (check_facilities, check_trial):
        if all(finding.verdict != FAIL for finding in findings):
            findings.append(_attempt(trial))
    return findings


def _attempt(check: Callable[[], Finding]) -> Finding:
    """Run a check, and turn any exception into a failed finding that is named after the check's function."""
    try:
        return check()
    except Exception as error:
        label = getattr(check, "func", check).__name__.removeprefix("check_").replace("_", " ")
        return Finding(label, FAIL, f"{type(error).__name__}: {error}")


_MARKS: Final = {OK: ("✓", "green"), WARN: ("!", "yellow"), FAIL: ("✗", "red")}


@verb("doctor")
@pass_app
@click.pass_context
def doctor(ctx: click.Context, app: App) -> None:
    """Check that this machine can run zcluster, and measure its disk; exit 8 if it cannot.

    The last check starts a temporary cluster with your settings and removes it again. Your own clusters are only read.
    """
    ctx.with_resource(on_termination())
    app.notice("   checking …")
    findings = examine(app.name)
    fields: list[dict[str, Any]] = [finding._asdict() for finding in findings]
    failed = any(finding.verdict == FAIL for finding in findings)
    app.outcome = CHECK_FAILED if failed else 0
    app.emit({"ok": not failed, "checks": fields})
    for finding in findings:
        mark, color = _MARKS[finding.verdict]
        app.explain(" " + styled(mark, color) + f" {finding.name:<10} {finding.text}")
    ctx.exit(app.outcome)
