"""`archive --changes`, which lists when the keys with a prefix have changed.

There may be more changes than fit in memory. Text is printed as it is found, and JSON waits in a file.
"""

import math
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import IO, Any, Final

import click

from zcluster import config
from zcluster.admin.archive.changes import STATES_MAX, Change, Gap, Query, Undo, list_changes
from zcluster.admin.archive.history import EPOCH, History, Moment, time_text
from zcluster.admin.archive.reading import read_histories
from zcluster.admin.archive.replay import Source
from zcluster.admin.archive.target import Target
from zcluster.admin.directory import staging_directory
from zcluster.admin.restoring.archive_writers import wait_for_archivers
from zcluster.base.text.escaping import escape, shell_line
from zcluster.base.text.formatting import plural
from zcluster.cli.data.backup import progress_lines
from zcluster.cli.shared.app import VERSION, App, json_line
from zcluster.cli.shared.arguments import parse_duration, parse_moment
from zcluster.cli.shared.values import line_text
from zcluster.errors import DamagedBackup, InvalidInput
from zcluster.gateway.tokens import RESERVED
from zcluster.storage.disk import storage_error

COPY_BYTES: Final = 1 << 20
_time_text = lru_cache(maxsize=1)(time_text)


def show_changes(
    app: App,
    target: Target,
    prefix: str,
    env_file: str | None,
    since: str | None,
    until: str | None,
    history: str | None,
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
    for name, undo in reversed(output.undos.items()):
        words = ["restore", target.address, *(["--history", name] if len(histories) > 1 else [])]
        words += [f"--archive-env-file={env_file}"] if env_file else []
        _suggest(app, undo, f"  {app.command} {shell_line(*words)}", f"--keys={shell_line(prefix)}")
    if problems:
        raise DamagedBackup("\n".join(problems))


def _suggest(app: App, undo: Undo, restore: str, keys: str) -> None:
    if len(undo.before_deletions) > STATES_MAX:
        app.say(f"The deleted keys are spread over more than {STATES_MAX} states. Give --since or a longer prefix.")
        return
    if undo.before_deletions:
        app.say("To put back the deleted keys, and overwrite none:")
    for index in reversed(undo.before_deletions):
        app.say(f"{restore} --index {index} {keys} --only-missing")
    if undo.has_puts:
        app.say("To undo the puts on keys that existed before these changes, overwriting any later value too:")
        app.say(f"{restore} --index {undo.before_all} {keys}")
        app.say("To go back only to before a later change, give its index minus 1.")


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
    """Takes the changes and gaps of one history after another."""

    def __init__(self, app: App, spool: IO[bytes]) -> None:
        self.count = 0
        self.undos: defaultdict[str, Undo] = defaultdict(Undo)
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
        if not found.key.startswith(RESERVED):
            self.undos[self._history].add(found)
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
        self.undos[self._history].forget_until((end or start).entry)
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
