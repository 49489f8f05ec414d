"""docs/reference/settings.md lists every setting, command, option, exit code and environment variable."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec

import zcluster
from tests.reference_page import code, rows, section
from zcluster import config, errors, task_errors
from zcluster.cli import main
from zcluster.cli.shared import app

PACKAGE = Path(zcluster.__file__).parent
COMMON = {"--cluster", "--json", "--quiet", "--verbose", "--no-color", "--yes", "--help", "--version"}
SETTINGS = msgspec.structs.asdict(config.Settings())


def verbs(group: click.Group, path: str = "") -> Iterator[tuple[str, set[str]]]:
    """Yield each command with the long names of its options."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        options = {
            max(parameter.opts, key=len)
            for parameter in command.params
            if isinstance(parameter, click.Option) and not parameter.hidden
        }
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield f"{path}{name}", options - COMMON
        if isinstance(command, click.Group):
            yield from verbs(command, f"{path}{name} ")


def plain(number: str) -> str:
    """Convert a default from the page to its spelling in Python."""
    return number.replace(",", "").strip("`")


def test_settings_with_their_defaults_and_bounds() -> None:
    table = {code(row[0])[0]: row for row in rows(section("Settings"))}
    assert list(table) == list(SETTINGS)
    flags = dict(verbs(main.root))["up"]
    for name, (_, flag, default, allowed, _) in table.items():
        assert plain(default) == str(SETTINGS[name]), name
        expected = f"--{name.replace('_', '-')}"
        assert code(flag) == ([expected] if expected in flags else []), name
        if name in config.settings._RANGES:
            low, high = allowed.replace(",", "").split(" – ")
            power = str.maketrans("⁰¹²³⁴⁵⁶⁷⁸⁹", "0123456789")
            top = 2 ** int(high[1:].translate(power)) if re.fullmatch("2[⁰-⁹¹²³]+", high) else int(high)
            assert (int(low), top) == config.settings._RANGES[name], name
        elif name in config.settings._CHOICES:
            assert tuple(code(allowed)) == config.settings._CHOICES[name], name


def test_commands_with_their_options() -> None:
    documented: dict[str, set[str]] = {}
    for commands, options in rows(section("Commands")):
        for command in code(commands):
            words = [word for word in command.split() if re.fullmatch("[a-z][a-z-]*", word)]
            documented[" ".join(words)] = {option for option in code(options) if option.startswith("--")}
    actual = dict(verbs(main.root))
    actual["up"] -= {f"--{name.replace('_', '-')}" for name in SETTINGS}
    assert documented == actual


def test_exit_codes_with_their_errors() -> None:
    classes = [*vars(errors).values(), *vars(task_errors).values()]
    actual = {kind for kind in classes if isinstance(kind, type) and issubclass(kind, errors.Error)}
    table = {int(row[0]): set(code(row[2])) for row in rows(section("Exit codes"))}
    for kind in actual:
        assert kind.__name__ in table[kind.exit_code], kind
    assert sum(map(len, table.values())) == len(actual)
    assert {app.NOT_FOUND, app.NOT_SWAPPED, app.TASK_RAISED, app.INTERRUPTED} <= set(table)


def test_environment_variables() -> None:
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    actual = set(re.findall(r"\bZCLUSTER_[A-Z_]*[A-Z]\b", source)) | set(
        re.findall(r"environ(?:ment)?\.get\(\"(\w+)\"", source)
    )
    named = {name.split("=")[0] for name in code(section("Environment variables"))}
    usual = {"TMPDIR", "PYTHONPATH", "XDG_RUNTIME_DIR", "DISPLAY", "WAYLAND_DISPLAY", "RAY_JOB_ID"}  # standard meanings
    assert actual - named - usual == set()
