"""`archive --changes`, which lists when the keys with a prefix have changed.

There may be more changes than fit in memory. Text is printed as it is found, and JSON waits in a file.
"""

from __future__ import annotations

import math
import shlex
import tempfile
import time
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import IO, Any, Final

import click

from zcluster import config
from zcluster.admin.archive_writers import wait_for_archivers
from zcluster.admin.directory import staging_directory
from zcluster.archive.changes import Change, Gap, Query, list_changes
from zcluster.archive.history import EPOCH, History, Moment, time_text
from zcluster.archive.reading import read_histories
from zcluster.archive.replay import Source
from zcluster.archive.target import Target
from zcluster.cli.backup import progress_lines
from zcluster.cli.shared.app import VERSION, App, json_line
from zcluster.cli.shared.arguments import parse_duration, parse_moment
from zcluster.cli.shared.values import line_text
from zcluster.errors import DamagedBackup, InvalidInput
from zcluster.gateway.tokens import RESERVED
from zcluster.storage.disk import storage_error
from zcluster.text.escaping import escape
from zcluster.text.formatting import plural

COPY_BYTES: Final = 1 << 20
_time_text = lru_cache(maxsize=1)(time_text)


def show_changes(
    app: App, target: Target, prefix: str, since: str | None, until: str | None, history: str | None
) -> None:
    query = Query(prefix, _time_ms("--since", since, -math.inf), _time_ms("--until", until, math.inf))
    if query.since_ms > query.until_ms:
        raise click.UsageError("--since is later than --until")
    progress = progress_lines(app)
    with staging_directory(config.home()) as scratch, tempfile.TemporaryFile(dir=scratch) as spool:
        output = _Output(app, spool)
        newest = Moment(target.address, at_ms=None if until is None else int(query.until_ms))
        wait_for_archivers(newest, app.cluster_given, progress, output.warn)
        histories = read_histories(target, progress)
        chosen = [one for one in histories if one.is_called(history)]
        if not chosen:
            names = "".join(f"\n  {one.title}" for one in histories)
            raise InvalidInput(f"{target.address} has no history {history!r}, but these:{names}")
        problems = []
        for one in chosen:
            output.begin(one)
            problems += list_changes(Source(target, one, scratch, progress), query, output.add)
        output.emit({"archive": target.address, "prefix": prefix, "problems": problems})
    app.say(f"{plural(output.count, 'change')} of keys that begin with {prefix!r}.")
    if output.example is not None and not prefix.startswith(RESERVED):
        name, change = output.example
        words = ["restore", target.address, *(["--history", name] if len(histories) > 1 else [])]
        words += ["--index", str(change.entry - 1), f"--keys={prefix}"]
        app.say(f"The state before a change has its index minus 1. To go back to before entry {change.entry}:")
        app.say(escape(f"  {app.command} {shlex.join(words)}"))
    if problems:
        raise DamagedBackup("\n".join(problems))


def _time_ms(option: str, text: str | None, default: float) -> float:
    """Parse a date, or an age such as 2h."""
    if text is None:
        return default
    with suppress(ValueError):
        return (parse_moment(text) - EPOCH) // timedelta(milliseconds=1)
    with suppress(ValueError):
        return (time.time() - parse_duration(text)) * 1000
    raise click.UsageError(f"{option} needs a time such as 2027-01-05T14:03, or an age such as 2h, not {text!r}")


class _Output:
    """Takes the changes and gaps of one history after another.

    Attributes:
        example: for advice, a history's name with its last deletion, or else its last put. An expiry is no example,
            because the restored key would expire again at once.
    """

    def __init__(self, app: App, spool: IO[bytes]) -> None:
        self.count = 0
        self.example: tuple[str, Change] | None = None
        self._app = app
        self._spool = spool
        self._history = ""
        self._gaps: list[dict[str, Any]] = []
        self._warnings: list[str] = []

    def warn(self, text: str) -> None:
        self._warnings.append(text)
        self._app.warn(text)

    def begin(self, history: History) -> None:
        self._history = history.name
        if ranges := history.ranges():
            times = f"{time_text(ranges[0].first_ms)} to {time_text(ranges[-1].last_ms)}"
            self._app.say(escape(f"{history.title}, {times}"))
            self._app.say(f"{'INDEX':>10}  {'TIME':<29}  {'CHANGE':<6}  KEY")
        else:
            self.warn(f"history {history.name} has no base, so its changes are unknown")

    def add(self, found: Change | Gap) -> None:
        if isinstance(found, Gap):
            self._add_gap(found)
            return
        has_deletion = self.example is not None and self.example[1].operation == "delete"
        if found.operation == "delete" or (found.operation == "put" and not has_deletion):
            self.example = self._history, found
        elif not has_deletion and self.example is not None and self.example[1].key == found.key:
            self.example = None  # that put has expired
        when = _time_text(found.time_ms)
        if self._app.json:
            fields = {"index": found.entry, "time": when, "operation": found.operation, "key": found.key}
            line = json_line({**fields, "history": self._history})
            try:
                self._spool.write(f"{', ' if self.count else ''}{line}".encode())
            except OSError as error:
                raise storage_error("store the changes", config.home(), error) from error
        else:
            self._app.show(f"{found.entry:>10}  {when}  {found.operation:<6}  {line_text(found.key)}")
        self.count += 1

    def _add_gap(self, gap: Gap) -> None:
        start, end = gap
        self._gaps.append(
            {
                "history": self._history,
                "after_index": start.entry,
                "after_time": time_text(start.time_ms),
                "last_index": None if end is None else end.entry,
                "last_time": None if end is None else time_text(end.time_ms),
            }
        )
        up_to = "" if end is None else f" up to entry {end.entry} ({time_text(end.time_ms)})"
        self.warn(f"a gap: the changes after entry {start.entry} ({time_text(start.time_ms)}){up_to} are unknown")

    def emit(self, fields: dict[str, Any]) -> None:
        """Like `App.emit`, with the changes from the file as the last field."""
        if not self._app.json:
            return
        self._spool.seek(0)
        self._app.emitted = True
        start = json_line({"version": VERSION, **fields, "gaps": self._gaps, "warnings": self._warnings})
        self._app.show_bytes(f'{start.removesuffix("}")}, "changes": ['.encode())
        while piece := self._spool.read(COPY_BYTES):
            self._app.show_bytes(piece)
        self._app.show_bytes(b"]}\n")
