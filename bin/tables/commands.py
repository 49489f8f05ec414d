"""The table of commands and their options, from click."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import takewhile

import click

from tables.markdown import names, table
from zcluster.cli.main import root
from zcluster.config import RULES

Options = tuple[tuple[str, str], ...]
"""The flags of a command, each with its default."""
DEFAULT_IN_HELP = re.compile(r"\(default:? ([^)]+)\)|(\w+) \(default\)")
"""Matches "(default 10s)", "(default: a follower)" and "raft (default)"."""
SHARED_MIN = 8
"""A command that has this many options in common with an earlier one of its group refers to that one."""


def commands(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    """Yield each command that can be called, with its full name."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if not isinstance(command, click.Group) or command.invoke_without_command:
            yield path + name, command
        if isinstance(command, click.Group):
            yield from commands(command, f"{path}{name} ")


def usage(name: str, command: click.Command) -> str:
    context = click.Context(command)
    arguments = [piece for parameter in command.params for piece in parameter.get_usage_pieces(context)]
    return " ".join([name, *arguments]).replace("]...", "…]").replace("...", "…")


def default(option: click.Option) -> str:
    """Return an option's default in the words of its help, or else as click has it. Empty if there is none."""
    if stated := DEFAULT_IN_HELP.search(option.help or ""):
        return (stated[1] or stated[2]).partition(": ")[0]
    return option.default if isinstance(option.default, str) else ""


def flag(option: click.Option) -> str:
    """Return an option's longest name. Of a switch that is on by default, return the name that turns it off."""
    return max((option.default is True and option.secondary_opts) or option.opts, key=len)


def options(name: str, command: click.Command) -> Options:
    shown = [option for option in command.params if isinstance(option, click.Option) and not option.hidden]
    settings = RULES if name == "up" else {}  # the table of settings has their defaults
    return tuple((flag(option), "" if option.name in settings else default(option)) for option in shown)


def with_defaults(own: Iterable[tuple[str, str]]) -> str:
    return ", ".join(f"`{flag}` ({value})" if value else f"`{flag}`" for flag, value in own)


def option_cell(own: Options, usages: dict[Options, list[str]]) -> str:
    for earlier in takewhile(lambda other: other != own, usages):
        shared = [flag for flag, value in own if (flag, value) in earlier]
        if len(shared) >= SHARED_MIN and usages[earlier][0].split()[0] == usages[own][0].split()[0]:
            others = with_defaults(option for option in own if option not in earlier)
            return f"as for `{usages[earlier][0]}`: {names(shared)}; and {others}"
    return with_defaults(own)


def command_table() -> str:
    """Return the table in the order of `--help`. Commands with the same options share the row of the first."""
    usages: dict[Options, list[str]] = {}
    for name, command in commands(root):
        usages.setdefault(options(name, command), []).append(usage(name, command))
    rows = [(names(same), option_cell(own, usages)) for own, same in usages.items()]
    return table(("command", "options (default)"), rows)


TABLES = {("docs/reference/settings.md", "commands"): command_table}
