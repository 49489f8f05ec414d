"""The `logs` command, which shows the ends of log files and follows them.

Many logs are shown as one. Lines that start with a time (`2026-01-31T12:00:00.123`) are ordered by it; a line without
one belongs to the one above it, as in a traceback; in a log without any it belongs to the file's last change. Files are
read from their ends, so that a log of any size costs what is shown. Following notices that a file was emptied (logs are
rotated by copying and emptying), replaced, or recreated.
"""

from __future__ import annotations

import os
import re
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app, pause, styled
from zcluster.cli.shared.arguments import complete_selector

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster


_PALETTE: Final = ("cyan", "magenta", "blue", "green", "yellow", "bright_cyan", "bright_magenta", "bright_blue")


@verb("logs")
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=complete_selector)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C.")
@click.option(
    "-n",
    "--lines",
    "count",
    type=click.IntRange(0),
    default=50,
    metavar="N",
    help="Number of recent lines to show (default 50).",
)
@pass_app
def logs(app: App, nodes: tuple[str, ...], follow: bool, count: int) -> None:
    """Show the logs of nodes with their workers, or of single processes (n1.w1, router, supervisor, jobs)."""
    if follow and app.json:
        raise click.UsageError("--json prints one object, so it cannot be used with --follow")
    cluster = app.cluster_with_files("read its logs")
    files = log_files(cluster, nodes)
    follower = Follower(files) if follow else None  # first: what is added while the rest is read is not lost
    lines = recent(files, count)
    app.emit({"cluster": cluster.name, "lines": [line._asdict() for line in lines]})
    if not app.json:
        print_lines(app, lines)
    if not lines and not follow:
        app.say("nothing has been logged yet")
    if follower is not None:
        for batch in follower.lines():
            print_lines(app, batch)


def log_files(cluster: Cluster, names: Iterable[str]) -> dict[str, Path]:
    """Return the log file of each named process, or of all. A node stands for its replica and its workers.

    Raises:
        InvalidInput: A name is neither a process nor a selector.
    """
    directory = cluster.directory / "logs"
    spec = cluster.spec
    of_node = {node.name: [node.name, *spec.worker_names(node.name)] for node in spec.nodes}
    everything = [
        *(p for group in of_node.values() for p in group),
        "router",
        "jobs",
        "gateway",
        "archiver",
        "supervisor",
    ]
    chosen: dict[str, None] = {}
    for name in names:
        if name == "supervisor" or name.partition(".")[0] == "jobs":  # all job runners share one log
            chosen[name.partition(".")[0]] = None
            continue
        for found in [name] if name in everything else cluster.resolve(name):
            chosen |= dict.fromkeys(of_node.get(found, [found]))
    return {process: directory / f"{process}.log" for process in chosen or everything}


def print_lines(app: App, lines: Iterable[Line]) -> None:
    """Print lines as `n1.w1 | text`, with a fixed colour for each process."""
    for line in lines:
        color = _PALETTE[sum(line.process.encode()) % len(_PALETTE)]
        app.show(styled(f"{line.process:<10}", color) + "| " + line.text)
    sys.stdout.flush()


# -- the ends of many files as one ------------------------------------------------------------------------------------
POLL_S: Final = 0.2
CHUNK_BYTES: Final = 64 << 10
LINE_BYTES_MAX: Final = 1 << 20
MARK_BYTES: Final = 256
_TIME = re.compile(rb"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?")


class Line(NamedTuple):
    process: str
    text: str


def tail(path: Path, count: int) -> list[bytes]:
    """Return the last `count` lines of a file, without line endings. An unreadable file has none."""
    if count <= 0:
        return []
    try:
        with open(path, "rb") as file:
            position = file.seek(0, os.SEEK_END)
            data = b""
            while position > 0 and data.count(b"\n") <= count and len(data) < count * LINE_BYTES_MAX:
                step = min(CHUNK_BYTES, position)
                position -= step
                file.seek(position)
                data = file.read(step) + data
    except OSError:
        return []
    return data.splitlines()[-count:]


def recent(files: Mapping[str, Path], count: int) -> list[Line]:
    """Return the last `count` lines of all files, merged by time. A short file is filled up from its `.1` file."""
    stamped: list[tuple[bytes, int, Line]] = []
    for process, path in files.items():
        lines = tail(path, count)
        if len(lines) < count:
            lines = tail(path.with_name(path.name + ".1"), count - len(lines)) + lines
        times = [_TIME.match(line) for line in lines]
        # Lines before the first time belong to a line that was cut off above, so they are older than all that follow.
        stamp = b"" if any(times) else _last_written(path)
        for line, found_time in zip(lines, times, strict=True):
            if found_time:
                stamp = found_time[0]
            stamped.append((stamp, len(stamped), Line(process, line.decode(errors="replace"))))
    stamped.sort(key=lambda entry: entry[:2])
    return [line for _, _, line in stamped][-count:] if count > 0 else []


def _last_written(path: Path) -> bytes:
    try:
        return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(path.stat().st_mtime)).encode()
    except OSError:
        return b""


class _Position:
    """A place in a file. The file stays open, so that its last lines can be read after a rename or a removal.

    Attributes:
        mark: the bytes before `offset`. They differ once the file has been emptied, even if it has grown again.
    """

    def __init__(self, path: Path, offset: int) -> None:
        self.descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.descriptor)
        self.offset = offset
        self.mark = self.read_mark()

    def read_mark(self) -> bytes:
        size_bytes = min(MARK_BYTES, self.offset)
        return os.pread(self.descriptor, size_bytes, self.offset - size_bytes)

    def read_lines(self) -> bytes:
        data = os.pread(self.descriptor, LINE_BYTES_MAX, self.offset)
        if b"\n" in data or len(data) < LINE_BYTES_MAX:  # an overlong line is shown in pieces
            data = data[: data.rfind(b"\n") + 1]
        self.offset += len(data)
        self.mark = (self.mark + data)[-MARK_BYTES:]
        return data


class _FollowedFile:
    """Reads the new lines of one log, across its rotations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._position: _Position | None = None
        with suppress(OSError):
            self._position = _Position(path, path.stat().st_size)

    def read(self) -> bytes:
        position = self._position
        if position is not None and position.read_mark() != position.mark:
            position = self._position = self._find_in_copy(position)
        if position is not None:
            is_current = os.path.exists(self._path) and os.path.samefile(self._path, position.descriptor)
            data = position.read_lines()
            if data or is_current:
                return data
        self._position = _Position(self._path, 0)
        return self._position.read_lines()

    def _find_in_copy(self, emptied: _Position) -> _Position | None:
        with suppress(OSError):
            copy = _Position(self._path.with_name(self._path.name + ".1"), emptied.offset)
            if copy.mark == emptied.mark:
                return copy
        return None


class Follower:
    """Follows the lines that are appended to files.

    Args:
        files: process -> path; the files need not exist yet.
    """

    def __init__(self, files: Mapping[str, Path]) -> None:
        self._files = {process: _FollowedFile(path) for process, path in files.items()}

    def poll(self) -> list[Line]:
        """Return the complete lines that were added since the last call."""
        added: list[Line] = []
        for process, file in self._files.items():
            with suppress(OSError):
                added += [Line(process, text.decode(errors="replace")) for text in file.read().splitlines()]
        return added

    def lines(self, wait: Callable[[float], None] = pause) -> Iterator[list[Line]]:
        """Yield batches of new lines forever, an empty one if there are none, so that the caller can stop.

        Args:
            wait: sleeps for a number of seconds; the default raises BrokenPipeError when standard output has no reader.
        """
        while True:
            added = self.poll()
            yield added
            if not added:
                wait(POLL_S)
