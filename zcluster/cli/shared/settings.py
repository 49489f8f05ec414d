"""Settings from where users put them, each with its origin.

    flag > ZCLUSTER_<SETTING> > ./zcluster.toml (or --config FILE) > $XDG_CONFIG_HOME/zcluster/config.toml > default

A file holds settings at its top level, by their names in `config.Settings`: `nodes = 5`. Hyphens may stand for
underscores. Not here: their ranges (`config.make_settings` checks those); here a value only has to have the right type,
so that the message can name the file or variable it came from.
"""

import os
import re
import reprlib
import shlex
import tomllib
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

from zcluster.cli.shared.app import App
from zcluster.cli.shared.arguments import Size, parse_duration, parse_size
from zcluster.cli.shared.cores import parse_workers
from zcluster.config import (
    PATH_SETTINGS,
    RULES,
    Settings,
    balance_name,
    find_directory,
    load_spec,
    make_settings,
    setting_description,
    user_directory,
)
from zcluster.errors import Error, InvalidInput
from zcluster.system.inputs import decode, read_limited
from zcluster.system.setting_changes import NEVER

FLAG = "flag"
DEFAULT = "default"
FILE_NAME = "zcluster.toml"
FILE_BYTES_MAX = 64 << 10
LINE_MAX = 500
"""Characters of a line without its comment. This bounds numbers and dotted keys, which are slow to parse when long."""
_KINDS = {key: type(value) for key, value in msgspec.structs.asdict(Settings()).items()}  # int or str
_BEFORE_COMMENT = re.compile(r"""([^#"']|"([^"\\]|\\.)*"|'[^']*')*#""")


class Sourced(NamedTuple):
    """A setting's value and where it was given. `explicit`: on the command line, by a flag or in the --config file."""

    value: Any
    origin: str
    explicit: bool = False


def setting_option(setting: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the decorator that gives a command a setting's flag. A time stays text, for `parse_flags`."""
    *names, metavar = RULES[setting].flag.split()
    kind: Any = str if _is_time(setting) else _KINDS[setting]
    if _is_size(setting):
        kind = Size()
    elif setting == "workers":
        kind = parse_workers
    first_line = setting_description(setting).partition("\n")[0]
    return click.option(*names, setting, type=kind, metavar=metavar, help=first_line)


def parse_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of settings' flags, with times in seconds. Raise InvalidInput if a time is malformed."""
    times = {name: text for name, text in flags.items() if _is_time(name) and text is not None}
    return {**flags, **{name: parse_value(name, text) for name, text in times.items()}}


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

    Raises:
        InvalidInput: A setting is invalid. The message names the file or variable, and the key.
    """
    environment = os.environ if environment is None else environment
    found: dict[str, Sourced] = {}
    for path, required in _files(config_file, environment, directory or Path.cwd()):
        for key, value in read_file(path, required=required).items():
            found[key] = Sourced(value, str(path), explicit=required)
    for key in _KINDS:
        variable = f"ZCLUSTER_{key.upper()}"
        if environment.get(variable):
            found[key] = Sourced(
                _parse(key, f"environment {variable}", environment[variable]), f"environment {variable}"
            )
    for key, value in flags.items():
        if value is not None:
            found[key] = Sourced(value, FLAG, explicit=True)
    for key, sourced in found.items():  # each by itself, so that the message can say where it came from
        try:
            checked = make_settings(**_with_partner(key, sourced.value, found))
        except InvalidInput as error:
            raise InvalidInput(str(error) if sourced.origin == FLAG else f"{sourced.origin}: {error}") from None
        found[key] = sourced._replace(value=getattr(checked, key))
    return found


def with_defaults(given: Mapping[str, Sourced]) -> dict[str, Sourced]:
    """Every setting, in the order of `Settings`."""
    defaults = msgspec.structs.asdict(Settings())
    return {key: given.get(key, Sourced(value, DEFAULT)) for key, value in defaults.items()}


def read_file(path: Path, *, required: bool) -> dict[str, Any]:
    """The settings in a file; an absent one holds none unless `required`.

    Raises:
        InvalidInput: The file is required but missing, unreadable or not valid TOML, or has an unknown key, a setting
            in two spellings or a value of the wrong type.
    """
    try:
        with open(path, "rb") as file:
            text = decode(read_limited(file, FILE_BYTES_MAX, str(path), "a settings file"), str(path))
    except FileNotFoundError, NotADirectoryError:
        if required:
            raise InvalidInput(f"there is no file {path}") from None
        return {}
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None
    settings: dict[str, Any] = {}
    keys: dict[str, str] = {}  # by setting, as the file spells them
    for key, value in _parse_toml(path, text).items():
        setting = key.replace("-", "_")
        if setting in ("name", "cluster"):
            raise InvalidInput(f"{path}: unknown key {key!r}; choose a cluster with -c or ZCLUSTER_NAME")
        if setting not in _KINDS:
            raise InvalidInput(f"{path}: unknown key {key!r}; {_advice_for_unknown(setting)}")
        if setting in keys:
            raise InvalidInput(f"{path}: {keys[setting]} and {key} are the same setting; remove one of them")
        keys[setting] = key
        settings[setting] = _file_value(path, key, setting, value)
    return settings


def _file_value(path: Path, key: str, setting: str, value: Any) -> Any:
    """Return the value of a setting that a file has under `key`. A size or a time may be text with a unit."""
    if isinstance(value, str) and (_is_size(setting) or _is_time(setting)):
        return _parse(setting, f"{path}: {key}", value)
    kind = _KINDS[setting]
    if type(value) is not kind:
        wanted = "a whole number" if kind is int else "text in quotes"
        raise InvalidInput(f"{path}: {key} must be {wanted}, not {reprlib.repr(value)}")
    if setting not in PATH_SETTINGS:
        return value
    try:
        return PATH_SETTINGS[setting](value, path.parent)
    except InvalidInput as error:
        raise InvalidInput(f"{path}: {error}") from None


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
    """Return the settings files as (path, whether it must exist), with the lowest precedence first."""
    base = environment.get("XDG_CONFIG_HOME")
    own = (Path(base) if base else user_directory() / ".config") / "zcluster" / "config.toml"
    return [(own, False), (config_file, True) if config_file is not None else (directory / FILE_NAME, False)]


def _is_size(setting: str) -> bool:
    return "_bytes" in setting


def _is_time(setting: str) -> bool:
    return setting.endswith("_seconds")


def _parse_size(origin: str, text: str) -> int:
    try:
        return parse_size(text)
    except ValueError as error:
        raise InvalidInput(f"{origin}: {error}") from None


def _parse(setting: str, origin: str, text: str) -> Any:
    if _is_size(setting):
        return _parse_size(origin, text)
    wanted = "a whole number"
    if _is_time(setting):
        wanted = "whole seconds, such as 30 or 5m"
        with suppress(ValueError):
            seconds = float(parse_duration(text))
            if seconds.is_integer():
                return int(seconds)
    if _KINDS[setting] is int:
        try:
            return int(text)
        except ValueError:
            raise InvalidInput(f"{origin}: must be {wanted}, not {reprlib.repr(text)}") from None
    return text


_PARTNERS = {"heartbeat_ms": "election_timeout_ms", "election_timeout_ms": "heartbeat_ms"}


def _with_partner(key: str, value: Any, found: Mapping[str, Sourced]) -> dict[str, Any]:
    """Return a setting to validate, together with the setting that bounds it if that was given too."""
    partner = _PARTNERS.get(key)
    return {key: value} | ({partner: found[partner].value} if partner in found and partner is not None else {})


def parse_value(setting: str, text: str) -> Any:
    """Return the value of a setting that was typed on the command line.

    Raises:
        InvalidInput: There is no such setting, or the text is not the size or whole number that it needs.
    """
    check_known(setting)
    if setting in PATH_SETTINGS:
        return PATH_SETTINGS[setting](text)
    if setting == "balance":
        return balance_name(text)
    return _parse(setting, setting, text)


def check_known(setting: str) -> None:
    """Raise InvalidInput, with the closest name, if there is no such setting."""
    if setting not in _KINDS:
        raise InvalidInput(f"unknown setting {setting!r}; {_advice_for_unknown(setting)}")


def _advice_for_unknown(setting: str) -> str:
    """Name the closest setting, or all if none is close."""
    from difflib import get_close_matches

    for close in get_close_matches(setting.lower(), _KINDS, n=1):
        return f"did you mean {close}?"
    return f"known: {', '.join(_KINDS)}"


# -- values that an existing cluster does not have --------------------------------------------------------------------
def warn_of_unused(app: App, found: Mapping[str, Sourced] | None = None, overridden: Collection[str] = ()) -> list[str]:
    """Warn, also with -q, of each value in a file or a variable that differs from the chosen cluster's.

    Args:
        found: The result of `gather`, if the command has read the sources already.
        overridden: The settings that the command has got explicitly.

    Returns:
        The names of those settings; none if there is no such cluster.
    """
    current = cluster_settings(app)
    if not current:
        return []
    try:
        found = gather({}) if found is None else found
    except InvalidInput as error:
        app.warn(f"{error}; the cluster keeps its settings")
        return []
    unused = [name for name, sourced in found.items() if name not in overridden and sourced.value != current[name]]
    for name in unused:
        value, origin, _ = found[name]
        advice = f"To change the cluster: {app.command} config set {name} {shlex.quote(str(value))}"
        if name in NEVER:
            advice = f"That cannot change, because {NEVER[name]}"
        difference = f"{name} = {as_toml(value)} in {origin} is not used: the cluster has {as_toml(current[name])}"
        app.warn(f"{difference}. {advice}")
    return unused


def warn_of_misspelt_variables(app: App) -> None:
    """Warn of each ZCLUSTER_ variable that is no setting, but is spelt almost like one."""
    known = [f"ZCLUSTER_{name.upper()}" for name in _KINDS]
    for variable in sorted(os.environ):
        if variable.upper().startswith("ZCLUSTER_") and variable not in known:
            from difflib import get_close_matches

            for close in get_close_matches(variable[len("ZCLUSTER_") :].lower(), _KINDS, n=1, cutoff=0.8):
                app.warn(f"the variable {variable} is not a setting; did you mean ZCLUSTER_{close.upper()}?")


def cluster_settings(app: App) -> dict[str, Any]:
    """Return the settings of the chosen cluster, or none if it does not exist or cannot be read."""
    try:
        return msgspec.structs.asdict(load_spec(find_directory(app.name)).settings)
    except Error, OSError:
        return {}


def as_toml(value: Any) -> str:
    """Return a setting's value as a settings file has it."""
    import json

    return json.dumps(value)  # whole numbers and plain text are written alike in both
