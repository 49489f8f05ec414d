"""The `streams` commands: the overview, append, read, configure, trim, seek, skip-lost, resume, replay-dead and delete.

STREAM  FIRST  NEXT    RECORDS  SIZE  RETENTION
orders  0      18,204  18,204   4.1M  1d, 1.0G

STREAM  GROUP    OFFSET  LAG  PARTITIONS  MEMBERS
orders  billing  18,190  12   4           2
"""

from __future__ import annotations

import codecs
import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from io import BufferedIOBase
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Literal, NoReturn

import click

from zcluster.admin.status import overview
from zcluster.admin.status.plain import plain
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.text.formatting import count_text, plain_table, plural, shorten, size_text
from zcluster.cli.main import LITERAL, VerbGroup
from zcluster.cli.shared.app import INTERRUPTED, VERSION, App, close_when_unread, json_line, pass_app
from zcluster.cli.shared.arguments import DURATION, parse_duration, parse_moment, parse_size
from zcluster.cli.shared.values import line_text, not_found, timeout_option, value_bytes, value_fields, value_text
from zcluster.cli.work.trend import group_trends
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.admin.status.records import StreamStatus
    from zcluster.api import Client
    from zcluster.machines.streams.records import Record, StreamInfo
    from zcluster.streams.blocking import Reader, Stream
    from zcluster.streams.groups.info import GroupInfo

Position = int | datetime | Literal["start", "end"]

CHUNK_BYTES: Final = 256 << 10
BATCH_RECORDS: Final = 4_096
"""One append takes at most this much input and this many lines. A single line may be longer."""
ERROR_CHARACTERS_MAX: Final = 200
OBJECTS_PREFIX: Final = "zcluster/objects/"

stream_argument = click.argument("name", metavar="STREAM")


def parse_position(text: str) -> Position:
    """Parse an offset, `start`, `end`, a date, or a duration that counts back from now.

    Raises:
        click.BadParameter: The text is none of these.
    """
    if text == "start":
        return "start"
    if text == "end":
        return "end"
    if re.fullmatch(r"[0-9]{1,18}", text):
        return int(text)
    try:
        return (
            datetime.now(UTC) - timedelta(seconds=parse_duration(text)) if text[-1:].islower() else parse_moment(text)
        )
    except ValueError:
        raise click.BadParameter(
            f"{shorten(text, 40)!r} is not a position; use an offset, start, end, a date such as 2030-01-31T09:00, or "
            "an age such as 10m"
        ) from None


def parse_start(text: str) -> Position | str:
    """Like `parse_position`, but also return a reader's saved position as it is."""
    from zcluster.machines.streams.jumps import Bookmark

    return text if Bookmark.parse(text) else parse_position(text)


def _not_found(app: App, message: str) -> NoReturn:
    app.emit({"error": {"type": "NotFound", "message": message}})
    not_found(app, message)


def _existing(app: App, client: Client, name: str) -> tuple[Stream, StreamInfo]:
    """Return a stream and its description; exit 9 if there is no such stream."""
    stream = client.stream(name)
    info = stream.info()
    if not info.exists:
        _not_found(app, f"no stream {name!r}; list them: {app.command} streams")
    return stream, info


def _refuse_object(name: str) -> None:
    """Refuse to change the stream of a replicated object, whose records must match its snapshots."""
    if name.startswith(OBJECTS_PREFIX):
        raise click.UsageError(f"{name!r} holds the calls of a replicated object; it can only be read or deleted")


def _require_group(app: App, stream: Stream, group: str) -> None:
    names = [info.name for info in stream.groups()]
    if group not in names:
        _not_found(app, f"stream {stream.name!r} has no group {group!r}; its groups: {', '.join(names) or 'none'}")


# -- the overview -----------------------------------------------------------------------------------------------------
@click.group("streams", cls=VerbGroup, invoke_without_command=True)
@pass_app
@click.pass_context
def streams(ctx: click.Context, app: App) -> None:
    """Show the streams with their offsets and sizes, each consumer group's lag, and records that block a group."""
    if ctx.invoked_subcommand is not None:
        return
    with app.connect() as client:
        described = overview.streams(client, timeout=10)
        problems = list(_problems(client, described, app.command))
    app.emit({"streams": plain(described)})
    if not described:
        app.explain(f"No streams. The first append creates one: {app.command} streams append STREAM VALUE")
        return
    groups = [group for stream in described for group in stream.groups]
    sections = [
        plain_table(["STREAM", "FIRST", "NEXT", "RECORDS", "SIZE", "RETENTION"], [_stream_row(s) for s in described]),
        plain_table(["STREAM", "GROUP", "OFFSET", "LAG", "PARTITIONS", "MEMBERS"], [_group_row(g) for g in groups])
        if groups
        else [],
        list(map(escape, problems)),
    ]
    app.explain("\n\n".join("\n".join(lines) for lines in sections if lines))


streams.add_command(group_trends)


def _stream_row(stream: StreamStatus) -> list[str]:
    counts = map(count_text, (stream.info.first, stream.info.end, stream.records))
    return [stream.info.name, *counts, size_text(stream.info.size_bytes), overview.retention_text(stream.info)]


def _group_row(group: GroupInfo) -> list[str]:
    counts = [group.offset, group.lag, len(group.partitions), len(group.members)]
    return [group.stream, group.name, *map(count_text, counts)]


def _problems(client: Client, described: list[StreamStatus], command: str) -> Iterator[str]:
    for stream in described:
        for group in stream.groups:
            yield from _group_problems(group, overview.absence(client, stream, group, timeout=10), command)


def _group_problems(group: GroupInfo, absence: str, command: str) -> Iterator[str]:
    subject = f"group {group.name} of {group.stream}"
    if absence:
        yield f"Waiting: {subject} lags because {absence}"
        yield "Fix: let that program commit and ask for the next batch, or close its group"
    if group.compacted:
        yield f"Compacted: retention has removed records that {subject} has not read"
        yield f"Fix: to go on without them: {command} streams skip-lost {shlex.join([group.stream, group.name])}"
    for record in group.blocked:
        times, error = plural(record.attempts, "time"), shorten(headline(record.error), ERROR_CHARACTERS_MAX)
        if not record.attempts:
            yield f"Blocked: {subject} waits at offset {record.offset}, and no record is at fault: {error}"
            continue
        yield f"Blocked: {subject} has failed {times} at offset {record.offset}: {error}"
        read = f"{command} streams read {shlex.quote(group.stream)} --from {record.offset} --limit 1"
        yield f"Fix: correct the consumer, or give its group dead_letters=; see the record: {read}"


# -- append -----------------------------------------------------------------------------------------------------------
@streams.command("append", context_settings=LITERAL)
@stream_argument
@click.argument("values", nargs=-1, metavar="[VALUE]...")
@click.option("--key", metavar="KEY", help="The key of every record.")
@click.option("--keyed", is_flag=True, help="Each line or VALUE is a key, a tab, and the value.")
@click.option("--whole", is_flag=True, help="Append all of standard input as one record.")
@click.option("--raw", is_flag=True, help="Split the input at newlines, and keep every other byte.")
@click.option("--expect", type=click.IntRange(0), metavar="OFFSET", help="Exit 6 unless the records start at OFFSET.")
@timeout_option
@pass_app
def append(
    app: App,
    name: str,
    values: tuple[str, ...],
    key: str | None,
    keyed: bool,
    whole: bool,
    raw: bool,
    expect: int | None,
    timeout: float,
) -> None:
    """Append each VALUE as a record, all of them or none. The first append creates the stream.

    Without a VALUE, or with `-`, each line of standard input becomes a record, without its LF or CRLF and without a
    byte-order mark. Lines are appended as they arrive, so the input may be endless. After an error, the message says
    how many were appended.

    \b
    zcluster streams append orders '{"id": 17}' --key ada
    tail -f access.log | zcluster streams append visits

    An empty line is a record too. Without --raw, a NUL, as in UTF-16, and lines that end with CR alone are refused.
    """
    _refuse_object(name)
    from_input = values in ((), ("-",))
    if keyed and (key is not None or whole):
        raise click.UsageError("--keyed cannot be combined with --key or --whole")
    if whole and not from_input:
        raise click.UsageError("--whole reads standard input, so it takes no VALUE")
    if not values and (sys.stdin is None or sys.stdin.isatty()):
        raise click.UsageError("VALUE is missing; pass it as an argument, or pipe lines into this command")
    with app.connect() as client:
        stream = client.stream(name)
        batches: Iterator[list[bytes]]
        if from_input and not whole:
            batches = line_batches(_standard_input(), stream.backend.record_bytes_max + keyed, raw=raw)
            if not stream.backend.appends_several:
                batches = ([line] for lines in batches for line in lines)
        elif whole:
            batches = iter([[value_bytes("-")]])
        else:
            batches = iter([[os.fsencode(value) for value in values]])
        appender = Appender(stream, key, keyed, expect, timeout)
        try:
            for batch in batches:
                appender.append(batch)
                app.transient(f"   {plural(appender.count, 'record')} appended …")
        except BaseException:
            progress = appender.progress_text()
            if progress:
                app.clear_transient()
                app.tell(app.fit(progress, sys.stderr))
            raise
    app.emit({"stream": name, "count": appender.count, "first": appender.first, "last": appender.last})
    message = f"appended {plural(appender.count, 'record')}"
    if appender.count == 1:
        message += f", offset {appender.last}"
    elif appender.count:
        message += f", offsets {appender.first} to {appender.last}"
    app.say(message)


class Appender:
    """Appends batches of lines, and counts those that were acknowledged. `first` and `last` are their offsets."""

    def __init__(self, stream: Stream, key: str | None, keyed: bool, expect: int | None, timeout: float) -> None:
        self._stream = stream
        self._key = key
        self._keyed = keyed
        self._expect = expect
        self._timeout = timeout
        self._in_doubt = 0  # lines that were sent, and neither acknowledged nor refused
        self.count = 0
        self.first: int | None = None
        self.last: int | None = None

    def append(self, lines: Sequence[bytes]) -> None:
        """Append all of the lines or none.

        Raises:
            InvalidInput: With `keyed`, a line has no tab, or its key is not UTF-8.
            Exception: The errors of `Stream.append_all`.
        """
        from zcluster.errors import Error, Unknown

        numbered = enumerate(lines, self.count + 1)
        records = [_split_key(line, number) if self._keyed else (self._key, line) for number, line in numbered]
        expect = None if self._expect is None else self._expect + self.count
        self._in_doubt = len(records)
        try:
            offsets = self._stream.append_all(records, expect=expect, timeout=self._timeout)
        except Error as error:
            if not isinstance(error, Unknown):  # the records were certainly not appended
                self._in_doubt = 0
            raise
        if self.first is None:
            self.first = offsets[0]
        self.count += len(offsets)
        self.last = offsets[-1]
        self._in_doubt = 0

    def progress_text(self) -> str:
        """Say how far an append came that has failed or was interrupted."""
        text = ""
        if self.count:
            text = f"the first {plural(self.count, 'line')} had been appended, up to offset {self.last}\n"
        if self._in_doubt:
            text += (
                f"the {'next' if self.count else 'first'} {plural(self._in_doubt, 'line')} may have been appended; "
                "check the stream's end before you send more\n"
            )
        return text


def _split_key(line: bytes, number: int) -> tuple[str | None, bytes]:
    from zcluster.errors import InvalidInput

    key, tab, value = line.partition(b"\t")
    if not tab:
        raise InvalidInput(f"line {number} has no tab between a key and a value")
    try:
        return key.decode(), value
    except UnicodeDecodeError:
        raise InvalidInput(f"the key in line {number} is not UTF-8 text") from None


def _standard_input() -> BufferedIOBase:
    if sys.stdin is None:
        raise click.UsageError("cannot read standard input: it is closed")
    assert isinstance(sys.stdin.buffer, BufferedIOBase)
    return sys.stdin.buffer


def line_batches(source: BufferedIOBase, line_bytes_max: int, *, raw: bool = False) -> Iterator[list[bytes]]:
    """Yield the lines that have arrived, without waiting for more. `raw`: the input is not taken for text.

    Raises:
        TooLarge: Raised after all earlier lines.
        InvalidInput: The text has a NUL, or cannot be split at LF. The lines that have arrived with it are left out.
    """
    from zcluster.errors import InvalidInput, TooLarge

    rest = b""
    count = 0
    has_ended = False
    while not has_ended:
        chunk = source.read1(CHUNK_BYTES)
        has_ended = not chunk
        data = rest + chunk
        if not raw and b"\0" in chunk:
            number = count + data.count(b"\n", 0, data.index(b"\0")) + 1
            raise InvalidInput(
                f"line {number} of the input has a NUL byte, as UTF-16 and binary data have; convert text with "
                "`iconv -f UTF-16 -t UTF-8`, or keep its bytes with --whole or --raw"
            )
        lines = data.split(b"\n") if raw else data.replace(b"\r\n", b"\n").split(b"\n")
        is_endless = len(lines[-1]) > line_bytes_max + len(codecs.BOM_UTF8 + b"\r")
        if not (is_endless or (has_ended and rest)):
            rest = lines.pop()
        if lines and not raw and not count:
            lines[0] = lines[0].removeprefix(codecs.BOM_UTF8)
            if b"\n" not in data and b"\r" in data.rstrip(b"\r"):
                raise InvalidInput("the input's lines end with CR alone; use `tr '\\r' '\\n'`, or pass --raw")
            if data == codecs.BOM_UTF8:
                return
        too_long = next((i for i, line in enumerate(lines) if len(line) > line_bytes_max), None)
        fitting = lines[:too_long]
        yield from (fitting[start : start + BATCH_RECORDS] for start in range(0, len(fitting), BATCH_RECORDS))
        if too_long is not None:
            raise TooLarge(f"line {count + too_long + 1} is longer than record_bytes_max allows")
        count += len(lines)


# -- read -------------------------------------------------------------------------------------------------------------
@streams.command("read", context_settings=LITERAL)
@stream_argument
@click.option(
    "--from",
    "position",
    type=parse_start,
    default="start",
    metavar="POSITION",
    help="An offset, a saved position, start (default), end, a date, or an age such as 10m.",
)
@click.option("--last", type=click.IntRange(0), metavar="N", help="Start N records before the end.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new records until Ctrl-C.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Exit after N records.")
@click.option("--meta", is_flag=True, help="Print each record's offset, time and key before its value.")
@click.option("--timeout", type=DURATION, metavar="TIME", help="Exit 7 if no record arrives for this long.")
@pass_app
def read(
    app: App,
    name: str,
    position: Position | str,
    last: int | None,
    follow: bool,
    limit: int | None,
    meta: bool,
    timeout: float | None,
) -> None:
    """Print the values of a stream's records, each followed by a newline. No group's offset moves.

    Exits 6 if a wanted record has been removed, and 9 if there is no such stream; --follow waits for it. With --json
    each line is an object, with the offset, time, key and value of one record, and the `position` after it. To go on
    later, give that to --from: unlike an offset, it exits 6 if the record was lost or the stream was deleted.
    """
    if last is not None and position != "start":
        raise click.UsageError("--last and --from contradict each other")
    with app.connect("records") as client:
        if follow:
            stream = client.stream(name)
            info = stream.info()
        else:
            stream, info = _existing(app, client, name)
        if not info.exists:
            app.say(f"there is no stream {name!r} yet; waiting for its first record")
        start: int | str | datetime | None
        if position == "end" or last is not None:
            start = max(info.first, info.end - (last or 0))
        elif position == "start":
            start = None
        else:
            start = position
        try:
            with stream.read(start, follow=follow, timeout=timeout or 10) as reader:
                records = _follow(reader, timeout) if follow else reader
                _print_records(app, reader, islice(records, limit and min(limit, sys.maxsize)), meta)
        except KeyboardInterrupt:  # the usual end; a reader of objects gets no error among them
            sys.exit(INTERRUPTED)


def _follow(reader: Reader, timeout: float | None) -> Iterator[Record]:
    """Yield records until the output loses its reader, and flush it after each.

    Raises:
        Timeout: No record arrives for `timeout` seconds.
    """
    close_when_unread(reader.close)
    with suppress(StopIteration):
        while True:
            yield reader.next(timeout)
            sys.stdout.buffer.flush()


def _print_records(app: App, reader: Reader, records: Iterator[Record], meta: bool) -> None:
    """Write one line for each record. Values are escaped on a terminal, and written unchanged elsewhere."""
    output = sys.stdout.buffer
    terminal = sys.stdout.isatty()
    app.clear_transient()
    try:
        for record in records:
            if app.json:
                line = _json_record(record, reader.position).encode()
            elif meta:
                line = _meta_record(record).encode()
            elif terminal:
                line = escape_lines(record.value.decode(errors="backslashreplace")).encode()
            else:
                line = record.value
            output.write(line + b"\n")
    finally:
        output.flush()


def _json_record(record: Record, position: str | None) -> str:
    time_text = record.time.isoformat(timespec="milliseconds")
    fields = {"version": VERSION, "offset": record.offset, "time": time_text, "key": record.key}
    return json_line(fields | value_fields(record.value) | {"position": position})


def _meta_record(record: Record) -> str:
    time_text = record.time.astimezone().isoformat(timespec="milliseconds")
    return "\t".join([str(record.offset), time_text, line_text(record.key or ""), value_text(record.value)])


# -- retention, offsets, deletion -------------------------------------------------------------------------------------
@streams.command("configure", context_settings=LITERAL)
@stream_argument
@click.option("--max-age", metavar="TIME", help="Remove records older than this, such as 7d; `none` keeps them.")
@click.option("--max-bytes", metavar="SIZE", help="Remove the oldest records above this size, such as 1G; or `none`.")
@click.option(
    "--until-consumed/--no-until-consumed",
    default=None,
    help="Keep each record until all groups have committed it; without another limit, remove it then.",
)
@pass_app
def configure(app: App, name: str, max_age: str | None, max_bytes: str | None, until_consumed: bool | None) -> None:
    """Set a stream's retention, and create the stream if needed. Options that are left out keep their values."""
    _refuse_object(name)
    change: dict[str, Any] = {} if until_consumed is None else {"until_consumed": until_consumed}
    for field, text, parse in (("max_age", max_age, parse_duration), ("max_bytes", max_bytes, parse_size)):
        if text is not None:
            try:
                change[field] = None if text == "none" else parse(text)
            except ValueError as error:
                raise click.UsageError(f"--{field.replace('_', '-')}: {error}, or none") from None
    with app.connect() as client:
        described = client.stream(name).configure(**change)
    app.emit(described._asdict())
    app.explain(escape(f"Retention of {name}: {overview.retention_text(described)}"))


@streams.command("trim", context_settings=LITERAL)
@stream_argument
@click.option(
    "--before",
    "position",
    type=parse_position,
    required=True,
    metavar="POSITION",
    help="An offset, a date, an age such as 7d, or `end` for all records.",
)
@pass_app
def trim(app: App, name: str, position: Position) -> None:
    """Remove the records before a position, even those that a group has not read. The others keep their offsets."""
    _refuse_object(name)
    with app.connect() as client:
        stream, info = _existing(app, client, name)
        before = _offset_of(stream, info, position)
        if info.first < before <= info.end:
            unread = [group.name for group in stream.groups() if group.offset < before]
            warning = f" They are not all read by: {', '.join(unread)}." if unread else ""
            app.confirm(f"This removes {plural(before - info.first, 'record')} of {name!r}.{warning} Go on?")
        first = stream.trim(before)
    app.emit({"stream": name, "first": first, "removed": first - info.first})
    app.explain(escape(f"Removed {plural(first - info.first, 'record')}; {name} starts at offset {first}"))


def _offset_of(stream: Stream, info: StreamInfo, position: Position) -> int:
    """Return the offset that a position names. For a time, that is the first record from then on."""
    from zcluster.errors import Compacted

    if isinstance(position, int):
        return position
    if position == "start":
        return info.first
    if not isinstance(position, datetime):
        return info.end
    try:
        return stream.fetch(position).start
    except Compacted:  # every record that is left is newer
        return info.first


@streams.command("seek", context_settings=LITERAL)
@stream_argument
@click.argument("group")
@click.argument("position", type=parse_position)
@pass_app
def seek(app: App, name: str, group: str, position: Position) -> None:
    """Move a consumer group, so that it reads records again or skips them. Its members may be running.

    POSITION is an offset, start, end, a date such as 2030-01-31T09:00, or an age such as 10m.
    """
    with app.connect() as client:
        stream, _ = _existing(app, client, name)
        _require_group(app, stream, group)
        previous = stream.group(group).info().offset
        offset = stream.group(group).seek(position)
    app.emit({"stream": name, "group": group, "offset": offset, "previous": previous})
    app.explain(escape(f"Group {group} of {name} moved from offset {previous} to {offset}"))


@streams.command("skip-lost", context_settings=LITERAL)
@stream_argument
@click.argument("group")
@pass_app
def skip_lost(app: App, name: str, group: str) -> None:
    """Let a consumer group go on without the records that retention has removed. No committed record comes again."""
    with app.connect() as client:
        stream, _ = _existing(app, client, name)
        _require_group(app, stream, group)
        app.transient("   counting the lost records …")
        skipped = stream.group(group).skip_lost()
    app.clear_transient()
    app.emit({"stream": name, "group": group, "skipped": skipped})
    app.explain(escape(f"Group {group} of {name} has skipped {plural(skipped, 'lost record')}"))


@streams.command("resume", context_settings=LITERAL)
@stream_argument
@click.argument("group")
@click.argument("partition", type=click.IntRange(0))
@click.option("--repeat", is_flag=True, help="Hand out the records that are in doubt again.")
@click.option("--skip", is_flag=True, help="Count them as processed.")
@pass_app
def resume(app: App, name: str, group: str, partition: int, repeat: bool, skip: bool) -> None:
    """Let a partition go on that has stopped, because its consumer may have handled only a part of a batch.

    At least one transaction of that batch is applied. Undo its writes before --repeat, or add the missing ones before
    --skip. A transaction with `through=` stops no partition.
    """
    if repeat == skip:
        raise click.UsageError("choose either --repeat or --skip for the records that are in doubt")
    with app.connect() as client:
        stream, _ = _existing(app, client, name)
        _require_group(app, stream, group)
        count = stream.group(group).resume(partition, repeat=repeat)
    app.emit({"stream": name, "group": group, "partition": partition, "records": count})
    if count:
        app.explain(escape(f"Group {group} of {name} {'repeats' if repeat else 'skips'} {plural(count, 'record')}"))
    else:
        app.explain(escape(f"Partition {partition} of group {group} is not stopped, so nothing was changed"))


@streams.command("replay-dead", context_settings=LITERAL)
@stream_argument
@click.argument("group")
@click.option("--from", "source", metavar="STREAM", help="Also take this stream's letters whose group is unknown.")
@pass_app
def replay_dead(app: App, name: str, group: str, source: str | None) -> None:
    """Give a consumer group its dead letters again, each once. No other group gets them.

    The group's members may be running. If the command is interrupted, run it again for the remaining letters.
    """
    with app.connect() as client:
        stream, _ = _existing(app, client, name)
        _require_group(app, stream, group)
        replayed = stream.group(group).replay_dead(
            source, progress=lambda count: app.transient(f"   {plural(count, 'dead letter')} replayed …")
        )
    app.clear_transient()
    app.emit({"stream": name, "group": group, "replayed": replayed.letters, "unknown": replayed.unknown})
    command = f"{app.command} streams replay-dead {shlex.join([name, group])} --from"
    if replayed.letters:
        app.explain(escape(f"Group {group} of {name} gets {plural(replayed.letters, 'dead letter')} again"))
    else:
        app.explain(escape(f"No dead letters of group {group} of {name} are known"))
        if not replayed.unknown and source is None:
            app.explain(escape(f"If an earlier zcluster has written some, name their stream: {command} STREAM"))
    for other, count in replayed.unknown.items():
        app.explain(escape(f"{other} keeps {plural(count, 'letter')} whose group is unknown"))
        app.explain(escape(f"To give those to this group: {command} {shlex.quote(other)}"))


@streams.command("delete", context_settings=LITERAL)
@stream_argument
@click.option("--group", metavar="NAME", help="Delete only this consumer group, and keep the stream.")
@pass_app
def delete(app: App, name: str, group: str | None) -> None:
    """Delete a stream with its records and its groups; exit 9 if it does not exist.

    The stream zcluster/objects/NAME holds the calls of a replicated object. Deleting it removes the object, and
    `append`, `configure` and `trim` refuse it.
    """
    with app.connect() as client:
        stream, info = _existing(app, client, name)
        if group is None and name.startswith(OBJECTS_PREFIX):
            from zcluster import objects

            app.confirm(f"Delete the replicated object {name.removeprefix(OBJECTS_PREFIX)!r} with its state?")
            objects.delete(client, name.removeprefix(OBJECTS_PREFIX))
        elif group is None:
            app.confirm(f"Delete stream {name!r} with its {plural(info.end - info.first, 'record')}?")
            stream.delete()
        else:
            _require_group(app, stream, group)
            app.confirm(f"Delete group {group!r} of {name!r} with its offsets?")
            stream.group(group).delete()
    app.emit({"stream": name, "group": group, "deleted": True})
    app.explain(escape(f"Deleted stream {name}" if group is None else f"Deleted group {group} of {name}"))
