"""The shared parts of the `bench` commands: options of temporary clusters, and what casts doubt on a result."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from zcluster.base.text.escaping import escape
from zcluster.cli.shared.app import App
from zcluster.cli.shared.arguments import STREAM, Size, file_option, write_text
from zcluster.config import find_directory
from zcluster.errors import InvalidInput

if TYPE_CHECKING:
    from zcluster.bench import Result

    _ListType = click.ParamType[list[Any]]
else:
    _ListType = click.ParamType  # not generic before click 8.4

F = TypeVar("F", bound=Callable[..., Any])
SETTING_OPTIONS: Final = ("engine", "nodes", "durability", "transport", "balance", "workers")
BOTH: Final = "both"
POLICY_WORKERS: Final = 4
FAILOVERS: Final = 5
OTHER_WORK: Final = "zcluster.bench.other_work"
"""The key of the command's `OtherWork` in the `meta` of click's context."""
OF_PRIVATE_CLUSTERS: Final = {
    "nodes": "-n",
    "durability": "--durability",
    "transport": "--transport",
    "rounds": "--rounds",
    "failover": "--failover",
    "fault": "--fault",
    "power_cut": "--power-cut",
    "restart": "--restart",
    "use_settings": "--[no-]use-settings",
}


def together(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Return a decorator that adds all of these options to a command."""

    def decorate(function: F) -> F:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


use_settings_option = click.option(
    "--use-settings/--no-use-settings",
    default=None,
    help="Whether temporary clusters get the settings of zcluster.toml and the environment (default: all but archive).",
)
csv_option = file_option("--csv", writes="csv", text="Also write each round or step to FILE as CSV.")
kv_options = together(
    click.option("--read-ratio", type=float, metavar="X", help="Fraction of reads, 0 to 1 (default 0: writes only)."),
    click.option("--value-size", type=Size(), metavar="SIZE", help="Size of each value, such as 4K (default 256)."),
    click.option("--keys", type=int, metavar="N", help="Number of keys (default 10000)."),
    click.option(
        "--distribution",
        type=click.Choice(["uniform", "zipf"]),
        help="How often each key is used (default uniform). zipf: the n-th key 1/n as often as the first.",
    ),
    click.option(
        "--consistency", metavar="HOW", help="Of reads: linearizable (default), cached, lease, bounded:50ms, eventual."
    ),
)


class Values(_ListType):
    """Values of one type, separated by commas. Use it with `multiple=True` and the callback `distinct_values`."""

    name = "values"

    def __init__(self, item_type: click.ParamType[Any]) -> None:
        self._item_type = item_type

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> list[Any]:
        return [self._item_type.convert(part.strip(), param, ctx) for part in value.split(",")]


def distinct_values(ctx: click.Context, parameter: click.Parameter, given: Iterable[list[Any]]) -> tuple[Any, ...]:
    """Return the values of all uses of an option, each once, in the order given."""
    return tuple(dict.fromkeys(value for values in given for value in values))


def check_belongs_together(app: App, is_temporary: bool, given: Mapping[str, Any]) -> None:
    """Refuse a mix of options for the running cluster and for temporary clusters.

    Raises:
        click.UsageError: -c is given with temporary clusters, or one of their options with the running cluster.
    """
    if not is_temporary:
        find_directory(app.name)  # refuses an address
        for name, option in OF_PRIVATE_CLUSTERS.items():
            if given.get(name) not in (None, ()):
                has_engine = "engine" in click.get_current_context().params
                flag, value = ("--engine", "raft or paxos") if has_engine else ("--vary", "nodes=3")
                raise click.UsageError(
                    f"{option} applies only to temporary clusters: add {flag} {value}. Without {flag}, the "
                    f"running cluster {app.name!r} is measured with its own settings"
                )
    elif app.cluster_given is not None and given.get("engine"):
        raise click.UsageError(
            f"--engine and -c contradict each other: --engine measures temporary clusters, not cluster {app.name!r}. "
            "Use only one of them"
        )
    elif app.cluster_given is not None:
        raise click.UsageError(f"these options measure temporary clusters, not cluster {app.name!r}; leave out -c")


def check_files_differ(options: Mapping[str, Any]) -> None:
    """Raise InvalidInput if two options name the same file."""
    names = [name for name in ("output", "csv", "svg", "timeline") if name in options]
    if len({options[name].resolve() for name in names}) < len(names):
        raise InvalidInput(f"{' and '.join(f'--{name}' for name in names)} each need a file of their own")


def report_other_work(app: App, is_temporary: bool) -> dict[str, Any]:
    """Warn if other programs have kept the machine busy since the command began. Return the fields for the result."""
    from zcluster.bench.other_work import busy_warning
    from zcluster.system.run_files import read_run_files

    cluster_pids = []  # a temporary cluster descends from this process
    if not is_temporary:
        cluster_pids = [identity.pid for identity in read_run_files(find_directory(app.cluster_given)).values()]
    other_cores = click.get_current_context().meta[OTHER_WORK].cores(cluster_pids)
    warning = busy_warning(other_cores)
    if warning is not None:
        app.warn(warning)
    return {"other_cpu": other_cores, "machine_busy": warning is not None}


def result_warnings(encoded: Mapping[str, Any]) -> list[str]:
    """Return the warnings that the `report_` functions have printed for a result."""
    from zcluster.bench.other_work import busy_warning

    return list(filter(None, [*encoded["stalls"], *encoded["caveats"], busy_warning(encoded["other_cpu"])]))


def report_stalls(app: App, warnings: Sequence[str]) -> dict[str, Any]:
    """Print the warnings about stalls. Return the fields for the result."""
    for warning in warnings:
        app.warn(escape(warning))
    return {"stalls": list(warnings)}


def report_caveats(app: App, by_label: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Print each caveat once, with the variants that have it unless all do. Return the fields for the result."""
    warnings = []
    for caveat in dict.fromkeys(caveat for caveats in by_label.values() for caveat in caveats):
        labels = [label for label, caveats in by_label.items() if caveat in caveats]
        warnings.append(caveat if len(labels) == len(by_label) else f"{'; '.join(labels)}: {caveat}")
        app.warn(escape(warnings[-1]))
    return {"caveats": warnings}


def write_picture(app: App, path: Path, svg: str) -> None:
    write_text(path, svg)
    if path != STREAM:
        app.say(escape(f"wrote the plot to {path}"))


def reason(cut_short: BaseException) -> dict[str, str]:
    """Why a measurement ended early, as part of its result."""
    if isinstance(cut_short, KeyboardInterrupt):
        return {"type": "Interrupted", "message": "interrupted"}
    return {"type": type(cut_short).__name__, "message": str(cut_short)}


def no_result(message: str) -> dict[str, str]:
    """Return the `error` of a result in which a run has completed nothing."""
    return {"type": "NoResult", "message": message}


def why_nothing(result: Result) -> str:
    """Explain a run that has completed nothing."""
    if result.errors:
        return f"no request succeeded: {', '.join(result.errors_by_type)}"
    if result.stall_s or result.unsent:
        return "no request began in the measured time, because those of the warm-up were still waiting"
    return "no request began in the measured time; raise --duration"
