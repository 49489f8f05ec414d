"""Argument types: durations, dates, sizes, fractions, selectors and result files."""

from __future__ import annotations

import json
import os
import re
import reprlib
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from zcluster.cli.shared.app import VERSION, App

if TYPE_CHECKING:
    from datetime import datetime

    _MomentType = click.ParamType[datetime]
    _FloatType = click.ParamType[float]
    _IntType = click.ParamType[int]
else:
    _MomentType = _FloatType = _IntType = click.ParamType  # not generic before click 8.4

F = TypeVar("F", bound=Callable[..., Any])
_UNITS_S: Final = {"w": 604_800.0, "d": 86_400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_NUMBER: Final = r"\d{1,16}(?:\.\d{1,9})?"
_SPAN: Final = rf"({_NUMBER})(ms|[wdhms])"
DURATION_S_MAX: Final = 100 * 365 * _UNITS_S["d"]


def parse_duration(text: str) -> float:
    """Parse a duration into seconds. A number without a unit means seconds.

    Raises:
        ValueError: The text is not a valid duration.

    >>> parse_duration("500ms"), parse_duration("1.5m"), parse_duration("3"), parse_duration("1d12h")
    (0.5, 90.0, 3.0, 129600.0)
    """
    spans = text.strip() + ("s" if re.fullmatch(_NUMBER, text.strip()) else "")
    if not re.fullmatch(f"(?:{_SPAN}){{1,6}}", spans):
        raise ValueError(f"{reprlib.repr(text)} is not a duration; examples: 500ms, 10s, 2m, 1h30m or 7d")
    seconds = sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_SPAN, spans))
    if seconds > DURATION_S_MAX:
        raise ValueError(f"{text!r} is more than 100 years")
    return seconds


def parse_size(text: str) -> int:
    """Parse a size into bytes. Units are powers of 1024, however they are spelt.

    Raises:
        ValueError: The text is not a valid size.

    >>> parse_size("4096"), parse_size("512M"), parse_size("1.5GiB"), parse_size("2 kb")
    (4096, 536870912, 1610612736, 2048)
    """
    match = re.fullmatch(rf"(\d{{1,18}}) ?B?|({_NUMBER}) ?([KMGT])(?:I?B|I)?", text.strip().upper())
    if match is None:
        raise ValueError(f"{reprlib.repr(text)} is not a size; examples: 65536, 512M or 2G")
    if match[1]:
        return int(match[1])
    size_bytes = float(match[2]) * (1 << 10 * " KMGT".index(match[3]))
    if 0 < size_bytes < 1:  # it would become 0, which often means "automatic" or "no limit"
        raise ValueError(f"{reprlib.repr(text)} is less than one byte; examples: 65536, 512M or 2G")
    return int(size_bytes)


class Duration(_FloatType):
    """The type of options that take a span of time; gives seconds as a float."""

    name = "duration"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        try:
            return parse_duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


DURATION: Final = Duration()


def parse_moment(text: str) -> datetime:
    """Parse an ISO 8601 date or time. Without a UTC offset it is local time.

    Raises:
        ValueError: The text is not a valid date or time.

    >>> parse_moment("2030-01-31T09:00+01:00").timestamp()
    1896076800.0
    """
    from datetime import datetime

    try:
        return datetime.fromisoformat(text.strip()).astimezone()
    except ValueError, OverflowError, OSError:
        examples = "2030-01-31, 2030-01-31T09:00 or 2030-01-31T09:00Z"
        raise ValueError(f"{reprlib.repr(text)} is not a date; examples: {examples}") from None


def time_text(epoch_seconds: float) -> str:
    """Format a moment in local time, with the name of the time zone."""
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(epoch_seconds))


class Moment(_MomentType):
    """The type of options that take a date or time; gives a `datetime` with a time zone."""

    name = "date"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> datetime:
        try:
            return parse_moment(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


MOMENT: Final = Moment()


class Size(_IntType):
    """The type of options that take a number of bytes."""

    name = "size"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            return parse_size(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Share(_FloatType):
    """5% or 0.05; gives a float from 0 to 1."""

    name = "share"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        text = str(value).strip()
        match = re.fullmatch(r"(\d{1,3}(?:\.\d{1,6})?)%|(0?\.\d{1,9}|0|1(?:\.0)?)", text)
        share = float(match[1]) / 100 if match and match[1] else float(match[2]) if match else 2.0
        if share > 1:
            self.fail(f"{text!r} is not a fraction; examples: 5% or 0.05", param, ctx)
        return share


SHARE: Final = Share()


# -- processes --------------------------------------------------------------------------------------------------------
def complete_selector(ctx: click.Context, parameter: click.Parameter, incomplete: str) -> list[str]:
    """Return the selectors that begin with `incomplete`, for shell completion. Node names need a readable cluster."""
    from zcluster.base.text import engine_words as words
    from zcluster.system.selectors import known

    nodes: list[str] = []
    engine = words.RAFT
    with suppress(Exception):
        spec = ctx.ensure_object(App).cluster().spec
        nodes, engine = [node.name for node in spec.nodes], spec.settings.engine
    return [word for word in known(nodes, engine) if word.startswith(incomplete)]


nodes_argument = click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=complete_selector)


# -- files of results -------------------------------------------------------------------------------------------------
STREAM: Final = Path("-")


def take_output(ctx: click.Context, _: click.Parameter, file: Path | None) -> Path | None:
    """Reserve standard output for an option's file if that is `-`, so that other output goes to standard error."""
    if file == STREAM:
        ctx.ensure_object(App).output_taken = True
    return file


def write_text(path: Path, text: str) -> None:
    """Write text to a file, or to standard output if the path is `-`.

    Raises:
        OSError: The file cannot be written.
    """
    from zcluster.config import sync_file

    if path == STREAM:
        click.echo(text, nl=False)
    else:
        path.write_text(text, encoding="utf-8", errors="backslashreplace")
        if path.is_file():
            with suppress(OSError):  # a report may go to a place that cannot be synced
                sync_file(path.resolve())


class _NewFile(click.Path):
    """The type of options that name a file to write. Its directory is checked before the command's work begins."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, writable=True, allow_dash=True)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Path:
        path = Path(os.fsdecode(super().convert(value, param, ctx)))
        if not os.access(path.parent, os.W_OK):
            self.fail(f"cannot write {path}: no such directory, or not writable", param, ctx)
        return path


NEW_FILE: Final = _NewFile()

_OPTIONS_BY_FORMAT: Final = {"json": "--output", "csv": "--csv", "svg": "--svg"}
_SUFFIXES: Final = (*_OPTIONS_BY_FORMAT, "tsv", "xls", "xlsx", "png", "jpg", "jpeg", "gif", "pdf", "html")


def file_option(*flags: str, writes: str, text: str) -> Callable[[F], F]:
    """Return an option that names a file in the format `writes`. It refuses the suffix of another format."""

    def check(ctx: click.Context, parameter: click.Parameter, file: Path | None) -> Path | None:
        suffix = "" if file is None else file.suffix[1:].lower()
        if file is not None and suffix in _SUFFIXES and suffix != writes and not ctx.resilient_parsing:
            other = _OPTIONS_BY_FORMAT.get(suffix)
            advice = f"write {file.with_suffix(f'.{writes}')} and convert it"
            if any(other in each.opts for each in ctx.command.params):
                advice = f"use {other} {file}"
            raise click.UsageError(f"{flags[-1]} writes {writes.upper()}; for {suffix.upper()}, {advice}", ctx)
        return take_output(ctx, parameter, file)

    return click.option(*flags, type=NEW_FILE, callback=check, metavar="FILE", help=text)


output_option = file_option("-o", "--output", writes="json", text="Also write the result to FILE as JSON.")


def write_result(path: Path | None, encoded: Mapping[str, Any]) -> None:
    """Write a command's --json object, indented, to a file or to `-`. Do nothing if `path` is None."""
    if path is not None:
        write_text(path, json.dumps({"version": VERSION, **encoded}, indent=2) + "\n")
