"""Catch mistyped options before they become data, and suggest what a mistyped command may have meant.

A word that begins with a dash is an option, unless it is `-`, a negative number, or follows `--`.
"""

import os
import re
from collections.abc import Collection, Sequence
from itertools import groupby, pairwise
from typing import Final

import click

from zcluster.base.text.addresses import hide_secrets_in

_NEGATIVE_NUMBER: Final = re.compile(r"-(\d[\d_]*\.?\d*|\.\d+)(e[-+]?\d+)?|-inf(inity)?", re.IGNORECASE)
_DASHES: Final = "-\u2010\u2011\u2012\u2013\u2014\u2212"
"""Word processors and web pages turn `--` into one of these."""
_SHOWN_MAX: Final = 40
_DESTRUCTIVE_OPTIONS: Final = frozenset(
    {"--purge", "--wipe", "--delete", "--force", "--force-new", "--accept-loss", "--all", "--yes"}
)

READ_ONLY: Final = frozenset(
    {"ls", "wait", "status", "top", "inspect", "metrics", "verify", "logs", "events", "doctor", "get", "keys", "ttl"}
    | {"watch", "tasks", "sim", "check", "config", "completion", "version", "help", "dashboard", "demo"}
    | {"jobs", "streams", "show", "list", "read", "compare", "entries"}
)
"""Commands and sub-commands that change no cluster, so that any similar word may lead to them."""
_SYNONYMS: Final = {
    "status": ("health", "healthy", "healthcheck", "info", "state", "stat", "stats", "ps", "ping", "members", "show"),
    "ls": ("list", "clusters"),
    "get": ("cat", "read"),
    "keys": ("scan", "count"),
    "logs": ("tail",),
    "put": ("set", "write"),
    "del": ("delete", "rm", "remove", "unset"),
    "incr": ("inc", "increment", "decr", "decrement"),
    "renew": ("expire", "touch"),
    "jobs": ("queue", "queues", "cron"),
    "streams": ("topic", "topics"),
    "bench": ("benchmark",),
}
"""Other tools' words for our commands. A command that changes things has only words that ask for that change."""
_LONG_NAME: Final = 6
"""With a letter missing, a shorter name is often another word: `stat`, `own`, `low`."""


# -- commands ---------------------------------------------------------------------------------------------------------
def suggest_command(word: str, commands: Collection[str]) -> str | None:
    """Choose the command that `word` probably means. Mere similarity never leads to one that changes things.

    >>> [suggest_command(word, ["heal", "status", "start"]) for word in ("health", "strat", "head")]
    ['status', 'start', None]
    """
    from difflib import get_close_matches

    word = word.lower()
    if len(word) > _SHOWN_MAX:
        return None
    for command in commands:
        if word in _SYNONYMS.get(command, ()):
            return command
    for command in commands:
        if _is_slip(word, command):
            return command
    return next(iter(get_close_matches(word, READ_ONLY.intersection(commands), n=1, cutoff=0.7)), None)


def _is_slip(word: str, name: str) -> bool:
    """Whether `word` is `name` with two neighbours swapped, a letter doubled or not, or one lost from a long name."""
    swapped = (name[:i] + name[i + 1] + name[i] + name[i + 2 :] for i in range(len(name) - 1))
    shortened = (name[:i] + name[i + 1 :] for i in range(len(name)) if len(name) >= _LONG_NAME)
    same_letters = [letter for letter, _ in groupby(word)] == [letter for letter, _ in groupby(name)]
    return same_letters or word in swapped or word in shortened


def unknown_command(word: str, commands: Collection[str]) -> str:
    """Return the error message for a word that is none of `commands`, with a suggestion if there is one."""
    message = f"no command {_shortened(word)!r}"
    meant = suggest_command(word, commands)
    if meant:
        message += f"; did you mean {meant!r}?"
    return message


def _shortened(word: str) -> str:
    word = hide_secrets_in(word, [word])
    if len(word) <= _SHOWN_MAX:
        return word
    return word[:_SHOWN_MAX] + "…"


# -- options ----------------------------------------------------------------------------------------------------------
def check_options(ctx: click.Context, words: Sequence[str]) -> None:
    """Parse a command's words strictly, without acting on them.

    Commands that take negative numbers let click ignore unknown options, so this is what refuses all other ones.

    Raises:
        click.UsageError: An option is unknown, or another option stands in place of its value.
    """
    options: dict[str, click.Option] = {}
    for parameter in ctx.command.get_params(ctx):
        if isinstance(parameter, click.Option):
            options.update(dict.fromkeys([*parameter.opts, *parameter.secondary_opts], parameter))
    takes_numbers = ctx.ignore_unknown_options
    parser = ctx.command.make_parser(ctx)
    parser.ignore_unknown_options = False
    try:
        values, _, _ = parser.parse_args([_probe(word, options, takes_numbers) for word in words])
    except click.NoSuchOption as error:
        raise click.UsageError(_unknown_option(error.option_name, words, options, takes_numbers), ctx) from None
    for name, word in pairwise(words):
        option = options.get(name)
        if option is not None and re.match(r"--?[a-zA-Z]", word) and not _NEGATIVE_NUMBER.fullmatch(word):
            value = values.get(option.name or "")
            if _probe(word, options, takes_numbers) in (value if isinstance(value, list) else [value]):
                joined = f"{max(option.opts, key=len)}={_shortened(word)}"
                raise click.UsageError(
                    f"{name} needs a value, but an option follows; if that is the value, write: {joined}", ctx
                )


def callers_hint(command: click.Command, cluster: str | None) -> str:
    """Return advice for `-c 64`, which means 64 connections to wrk; "" if a cluster has that name."""
    flags = [flag for parameter in command.params for flag in parameter.opts if flag in ("--callers", "--callers-max")]
    if not flags or cluster is None or not cluster.isdecimal():
        return ""
    from zcluster.config import home

    if os.path.exists(home() / cluster / "cluster.json"):
        return ""
    return f"use `{flags[0]} {cluster}` for that many callers, because -c names a cluster"


def _probe(word: str, options: Collection[str], takes_numbers: bool) -> str:
    """Replace a word by one that click's strict parser judges as we do."""
    if takes_numbers and _NEGATIVE_NUMBER.fullmatch(word):
        return "0"
    if _with_two_dashes(word) in options and not word.startswith("--"):  # `-count` is not `-c ount`
        return f"--{word}"
    return word


def _with_two_dashes(word: str) -> str:
    """Rewrite a word that begins with any kind of dash as a long option, without its `=value`."""
    if not word.startswith(tuple(_DASHES)):
        return word
    return "--" + word.lstrip(_DASHES).partition("=")[0]


def _unknown_option(name: str, words: Sequence[str], options: Collection[str], takes_data: bool) -> str:
    """Return the error message for an unknown option, with a suggestion if there is one.

    Args:
        name: the option as click reports it. For `-abc` that is one letter, but the message names the whole word.
        takes_data: whether the command has arguments that may begin with a dash.
    """
    from difflib import get_close_matches

    typed = [word.partition("=")[0] for word in words]
    if name not in typed:
        if name.startswith("--"):
            name = name[2:]  # `_probe` added these dashes
        else:
            short_options = [word for word in typed if re.match(r"-[^-]", word) and word not in options]
            name = next((word for word in short_options if name[1] in word), name)
    if not takes_data and name[1:2].isdigit():
        return f"a number here cannot be negative: {_shortened(name)}"
    wanted = _with_two_dashes(_shortened(name))
    harmless = [option for option in options if option not in _DESTRUCTIVE_OPTIONS]
    close = [option for option in options if option.startswith("--") and _is_slip(wanted, option)]
    close += get_close_matches(wanted, harmless, n=1, cutoff=0.7)
    message = f"no option {_shortened(name)!r}"
    if close:
        message += f"; did you mean {close[0]}?"
    elif takes_data:
        message += "."
    if takes_data:
        message += " Data that begins with a dash goes after `--`"
    return message
