"""Settings from where users put them, each with its origin.

    flag > ZCLUSTER_<SETTING> > ./zcluster.toml (or --config FILE) > $XDG_CONFIG_HOME/zcluster/config.toml > default

A file holds settings at its top level, by their names in `config.Settings`: `nodes = 5`. Not here: their ranges
(`config.make_settings` checks those); here a value only has to have the right type, so that the message can name the
file or variable it came from.
"""

from __future__ import annotations

import os
import re
import reprlib
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from zcluster.cli.app import App, pass_app
from zcluster.cli.arguments import parse_size
from zcluster.cli.main import VerbGroup
from zcluster.config import Settings, decode_text, make_settings, user_directory
from zcluster.errors import InvalidInput
from zcluster.system.inputs import read_limited

FLAG = "flag"
DEFAULT = "default"
FILE_NAME = "zcluster.toml"
FILE_BYTES_MAX = 64 << 10
LINE_MAX = 500
"""Characters of a line without its comment. This bounds numbers and dotted keys, which are slow to parse when long."""
_BEFORE_COMMENT = re.compile(r"""([^#"']|"([^"\\]|\\.)*"|'[^']*')*#""")


class Sourced(NamedTuple):
    """A setting's value and where it was given. `explicit`: on the command line, by a flag or in the --config file."""

    value: Any
    origin: str
    explicit: bool = False


def gather(
    flags: Mapping[str, Any],
    *,
    config_file: Path | None = None,
    environment: Mapping[str, str] | None = None,
    directory: Path | None = None,
) -> dict[str, Sourced]:
    """Merge the settings from all sources by precedence. Settings that no source has are omitted.

    Args:
        flags: from the command line; None means not given.
        config_file: replaces ./zcluster.toml; it must exist.
        environment, directory: default to the process's own.
    Raises: InvalidInput, naming the file or variable and the key.
    """
    environment = os.environ if environment is None else environment
    found: dict[str, Sourced] = {}
    for path, required in _files(config_file, environment, directory or Path.cwd()):
        for key, value in read_file(path, required=required).items():
            found[key] = Sourced(value, str(path), explicit=required)
    for key, kind in _kinds().items():
        variable = f"ZCLUSTER_{key.upper()}"
        if environment.get(variable):
            found[key] = Sourced(_parse(variable, environment[variable], kind), f"environment {variable}")
    for key, value in flags.items():
        if value is not None:
            found[key] = Sourced(value, FLAG, explicit=True)
    for key, sourced in found.items():  # each by itself, so that the message can say where it came from
        try:
            make_settings(**_with_partner(key, sourced.value, found))
        except InvalidInput as error:
            raise InvalidInput(str(error) if sourced.origin == FLAG else f"{sourced.origin}: {error}") from None
    return found


def with_defaults(given: Mapping[str, Sourced]) -> dict[str, Sourced]:
    """Every setting, in the order of `Settings`."""
    defaults = msgspec.structs.asdict(Settings())
    return {key: given.get(key, Sourced(value, DEFAULT)) for key, value in defaults.items()}


def read_file(path: Path, *, required: bool) -> dict[str, Any]:
    """The settings in a file; an absent one holds none unless `required`. Raises: InvalidInput."""
    try:
        with open(path, "rb") as file:
            text = decode_text(read_limited(file, FILE_BYTES_MAX, str(path), "a settings file"))
    except (FileNotFoundError, NotADirectoryError):
        if required:
            raise InvalidInput(f"there is no file {path}") from None
        return {}
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        raise InvalidInput(f"{path} is not UTF-8 text (at byte {error.start}); save it as UTF-8") from None
    content = _parse_toml(path, text)
    kinds = _kinds()
    for key, value in content.items():
        if key not in kinds:
            advice = (
                "choose a cluster with -c or ZCLUSTER_NAME"
                if key in ("name", "cluster")
                else f"known: {', '.join(kinds)}"
            )
            raise InvalidInput(f"{path}: unknown key {key!r}; {advice}")
        if _is_size(key) and isinstance(value, str):
            content[key] = _parse_size(f"{path}: {key}", value)
        elif type(value) is not kinds[key]:
            wanted = "a whole number" if kinds[key] is int else "text in quotes"
            raise InvalidInput(f"{path}: {key} must be {wanted}, not {reprlib.repr(value)}")
    return content


def _parse_toml(path: Path, text: str) -> dict[str, Any]:
    for number, line in enumerate(text.split("\n"), 1):
        if len(line) > LINE_MAX and not _BEFORE_COMMENT.match(line, 0, LINE_MAX):
            raise InvalidInput(f"{path}, line {number}: a line may have at most {LINE_MAX} characters")
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise InvalidInput(f"{path} is not valid TOML: {error}") from None
    except RecursionError:
        raise InvalidInput(f"{path} is nested too deeply; a setting is one line, such as: nodes = 5") from None


def _files(config_file: Path | None, environment: Mapping[str, str], directory: Path) -> list[tuple[Path, bool]]:
    """(path, must exist), the weakest first."""
    base = environment.get("XDG_CONFIG_HOME")
    own = (Path(base) if base else user_directory() / ".config") / "zcluster" / "config.toml"
    return [(own, False), (config_file, True) if config_file is not None else (directory / FILE_NAME, False)]


def _kinds() -> dict[str, type]:
    """Setting -> int or str, as its default is."""
    return {key: type(value) for key, value in msgspec.structs.asdict(Settings()).items()}


def _is_size(setting: str) -> bool:
    return "_bytes" in setting


def _parse_size(origin: str, text: str) -> int:
    try:
        return parse_size(text)
    except ValueError as error:
        raise InvalidInput(f"{origin}: {error}") from None


def _parse(variable: str, text: str, kind: type) -> Any:
    if _is_size(variable.lower()):
        return _parse_size(f"environment {variable}", text)
    if kind is int:
        try:
            return int(text)
        except ValueError:
            raise InvalidInput(f"environment {variable}: must be a whole number, not {reprlib.repr(text)}") from None
    return text


_PARTNERS = {"heartbeat_ms": "election_timeout_ms", "election_timeout_ms": "heartbeat_ms"}


def _with_partner(key: str, value: Any, found: Mapping[str, Sourced]) -> dict[str, Any]:
    """Two settings bound each other: judged together where both were given."""
    partner = _PARTNERS.get(key)
    return {key: value} | ({partner: found[partner].value} if partner in found and partner is not None else {})


# -- config show ------------------------------------------------------------------------------------------------------
@click.group("config", cls=VerbGroup)
def config() -> None:
    """Show the settings that a new cluster would get: `config show`."""


@config.command("show")
@click.option("--origin", is_flag=True, help="Show where each setting comes from.")
@click.option(
    "--config",
    "config_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Read settings from FILE instead of ./zcluster.toml.",
)
@pass_app
def show(app: App, origin: bool, config_file: Path | None) -> None:
    """Print the settings in the format of zcluster.toml.

    Precedence, highest first: a flag of `up`, ZCLUSTER_<SETTING>, ./zcluster.toml,
    $XDG_CONFIG_HOME/zcluster/config.toml,
    the default.
    """
    settings = with_defaults(gather({}, config_file=config_file))
    app.emit({"settings": {k: {"value": s.value, "origin": s.origin} for k, s in settings.items()}})
    assignments = [f"{key} = {_toml(sourced.value)}" for key, sourced in settings.items()]
    longest = max(map(len, assignments))
    for assignment, sourced in zip(assignments, settings.values(), strict=True):
        app.show(f"{assignment:<{longest}}  # {sourced.origin}" if origin else assignment)


def _toml(value: Any) -> str:
    import json

    return json.dumps(value)  # whole numbers and plain text are written alike in both
