"""Shell completion for options that take one of a few words, and for files.

Completions are chosen by the option's name, which has one meaning in all commands. `main` assigns the types.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import click
from click.types import StringParamType

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

Words = Callable[[click.Context, click.Parameter], Iterable[str]]

SIMULATED_FAULTS: Final = "network,crash,disk,pause,clock,membership,restore,stage"
"""The simulator's kinds of faults, repeated here because help and completion must not wait for its import."""


def _of_setting(ctx: click.Context, parameter: click.Parameter) -> Iterable[str]:
    """Return the built-in values of --engine, --balance or --transport, whichever is being completed."""
    from zcluster.config import BALANCERS, ENGINES, TRANSPORTS

    return {"engine": ENGINES, "balance": BALANCERS, "transport": TRANSPORTS}[str(parameter.name)]


def _signals(ctx: click.Context, parameter: click.Parameter) -> Iterable[str]:
    return ("KILL", "TERM", "INT", "HUP", "QUIT", "USR1", "USR2", "STOP", "CONT")


def _selectors(ctx: click.Context, parameter: click.Parameter) -> Iterable[str]:
    from zcluster.cli.shared.arguments import complete_selector

    return complete_selector(ctx, parameter, "")


def _nodes(ctx: click.Context, parameter: click.Parameter) -> Iterable[str]:
    return [word for word in _selectors(ctx, parameter) if word[1:].isdigit()]


def _faults(ctx: click.Context, parameter: click.Parameter) -> Iterable[str]:
    if ctx.info_name == "sim":
        return ("all", "none", *SIMULATED_FAULTS.split(","))
    from zcluster.chaos.schedule import KINDS

    return tuple(KINDS)


OPTIONS: Final[dict[str, Words]] = {
    "--engine": _of_setting,
    "--balance": _of_setting,
    "--transport": _of_setting,
    "--durability": lambda ctx, parameter: ("fsync", "buffered", "interval:10ms", "none"),
    "--consistency": lambda ctx, parameter: ("linearizable", "cached", "lease", "bounded:50ms", "eventual"),
    "--node": _nodes,
    "--preferred-leader": _nodes,
    "--isolate": _selectors,
    "--bridge": _selectors,
    "--signal": _signals,
    "--faults": _faults,
}
FILES: Final = frozenset({"file", "script"})
"""Arguments that are files, by their names."""


class Offered(StringParamType):
    """A text parameter whose shell completion offers `words`. In a comma-separated list, the last item is completed."""

    def __init__(self, words: Words) -> None:
        self._words = words

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        before, comma, last = incomplete.rpartition(",")
        return [CompletionItem(before + comma + word) for word in self._words(ctx, param) if word.startswith(last)]


class AnyFile(StringParamType):
    """Any text; completion offers files."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem]:
        from click.shell_completion import CompletionItem

        return [CompletionItem(incomplete, type="file")]


def offer(parameters: Iterable[Any]) -> None:
    """Add shell completion to the text parameters that FILES or OPTIONS name, by replacing their types."""
    for parameter in parameters:
        if parameter.type is not click.STRING:
            continue
        if isinstance(parameter, click.Argument):
            if parameter.name in FILES:
                parameter.type = AnyFile()
        elif (words := OPTIONS.get(max(parameter.opts, key=len))) is not None:
            parameter.type = Offered(words)
