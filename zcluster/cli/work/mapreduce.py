"""`mapreduce`: run Hadoop Streaming scripts, with zcluster's options or with Hadoop's."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.cli.main import Verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.completion import AnyFile
from zcluster.cli.shared.signals import on_termination
from zcluster.text.escaping import escape
from zcluster.text.formatting import plain_table, plural

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.mapreduce.streaming.run import Summary

STATUSES_SHOWN_MAX: Final = 10

HADOOP_OPTIONS: Final = {
    "input": "--input",
    "output": "--output",
    "mapper": "--mapper",
    "combiner": "--combiner",
    "reducer": "--reducer",
    "numReduceTasks": "--partitions",
    "file": "--file",
    "files": "--file",
    "cacheFile": "--file",
    "archives": "--archive",
    "cacheArchive": "--archive",
    "cmdenv": "--env",
    "jobconf": "--define",
    "verbose": "--verbose",
    "help": "--help",
    "info": "--help",
}
"""Hadoop's options, which it accepts with one dash or two, and ours for them."""
CLASS_OPTIONS: Final = {
    "inputformat": "mapred.input.format.class",
    "outputformat": "mapred.output.format.class",
    "partitioner": "mapred.partitioner.class",
}
"""Hadoop's options that set a property."""
UNSUPPORTED_OPTIONS: Final = {
    **dict.fromkeys(("conf", "additionalconfspec"), "give each property with -D"),
    **dict.fromkeys(("fs", "dfs", "jt"), "the job runs on this machine, on its files"),
    **dict.fromkeys(("mapdebug", "reducedebug"), "the error of a failed script shows its standard error"),
    **dict.fromkeys(("inputreader", "io"), "scripts read and write lines of text"),
    "libjars": "no Java code is run",
    "lazyOutput": "every partition gets a part file",
    "background": "use your shell's &",
}
_TAKE_SEVERAL: Final = ("--input", "--file")


def translate(words: Sequence[str]) -> list[str]:
    """Rewrite Hadoop's options as ours.

    Raises:
        click.UsageError: Raised for one that is not supported.

    >>> translate(["-input", "a", "b", "-numReduceTasks", "2"])
    ['--input', 'a', '--input', 'b', '--partitions', '2']
    """
    translated: list[str] = []
    option = ""
    values = 0
    for word in words:
        if word.startswith("-"):
            name, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
            if name in UNSUPPORTED_OPTIONS:
                raise click.UsageError(f"Hadoop's option -{name} is not supported: {UNSUPPORTED_OPTIONS[name]}")
            option, values = HADOOP_OPTIONS.get(name, name), 0
            if name not in HADOOP_OPTIONS and name not in CLASS_OPTIONS:
                translated.append(word)
                continue
            translated.append("--define" if name in CLASS_OPTIONS else option)
            if not equals:
                continue
            word = value
        if values and option in _TAKE_SEVERAL:  # for example a pattern that the shell has expanded
            translated.append(option)
        translated.append(f"{CLASS_OPTIONS[option]}={word}" if option in CLASS_OPTIONS and not values else word)
        values += 1
    return translated


class _TakesHadoopOptions(Verb):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args if ctx.resilient_parsing else translate(args))


def _assignments(ctx: click.Context, parameter: click.Parameter, texts: Sequence[str]) -> list[tuple[str, str]]:
    """Split each NAME=VALUE of an option into a pair. This is a click callback."""
    for text in texts:
        if "=" not in text[1:]:
            raise click.BadParameter(f"expected NAME=VALUE, not {text!r}")
    return [text.partition("=")[::2] for text in texts]


_PATHS: Final[dict[str, Any]] = {"multiple": True, "type": AnyFile(), "metavar": "PATH"}
_PAIRS: Final[dict[str, Any]] = {"multiple": True, "callback": _assignments, "metavar": "NAME=VALUE"}


@click.command("mapreduce", cls=_TakesHadoopOptions)
@click.option("--input", "inputs", required=True, help="Files, directories or patterns to read.", **_PATHS)
@click.option("--output", required=True, type=AnyFile(), metavar="DIR", help="The directory to create.")
@click.option("--mapper", metavar="COMMAND", help="Reads input lines and prints KEY, a tab and VALUE (default: cat).")
@click.option("--combiner", metavar="COMMAND", help="Reduces the output of each mapper before the shuffle.")
@click.option("--reducer", metavar="COMMAND", help="Reads the mappers' lines sorted by key (default: cat).")
@click.option(
    "--partitions",
    type=click.IntRange(0),
    metavar="N",
    help="Number of reducers and of part files (default 1); with 0, the mappers write the output.",
)
@click.option("--file", "files", help="Put a file in the scripts' own working directory; PATH#NAME renames.", **_PATHS)
@click.option("--archive", "archives", help="Unpack a tar or zip archive into a directory there.", **_PATHS)
@click.option("--env", "variables", help="Set an environment variable for the scripts.", **_PAIRS)
@click.option("-D", "--define", "definitions", help="Set a property of Hadoop's job configuration.", **_PAIRS)
@click.option("--scratch", type=AnyFile(), metavar="DIR", help="Where intermediate files go (default: $TMPDIR).")
@pass_app
def mapreduce(
    app: App,
    /,
    partitions: int | None,
    variables: list[tuple[str, str]],
    definitions: list[tuple[str, str]],
    **options: Any,
) -> None:
    """Run a map-reduce job whose steps are commands, as Hadoop Streaming does.

    Hadoop's spellings also work, such as -input, -numReduceTasks, -files and -cmdenv. If the default cluster is not
    running, a private one runs the job. Exits 10 if a script fails.

    \b
    zcluster mapreduce --input logs/ --output counts --mapper ./map.py --reducer ./reduce.py
    zcluster mapreduce --input 'logs/*.gz' --output hosts --mapper "cut -d' ' -f1" --reducer 'uniq -c'
    """
    from zcluster.cli.shared.lock_processes import caller_environment
    from zcluster.mapreduce.streaming.properties import REDUCES
    from zcluster.mapreduce.streaming.run import Plan, Request

    began = time.monotonic()
    if partitions is not None:
        definitions.append((REDUCES, str(partitions)))
    plan = Plan(Request(definitions=definitions, environment=caller_environment() | dict(variables), **options))
    for warning in plan.warnings:
        app.say(f"warning: {warning}")

    def show_stderr(task: str, text: str) -> None:
        app.transient("")  # erases the progress bar, which is drawn again below
        app.say("\n".join(f"{task}: {line}" for line in text.split("\n")), verbatim=True)

    with on_termination(), _connect(app) as client:
        app.clear_transient()
        summary = plan.run(client.pool, show_stderr, progress=app.animates())
    _report(app, summary, time.monotonic() - began)


@contextmanager
def _connect(app: App) -> Iterator[Client]:
    """Connect to the chosen cluster. If none was chosen and the default one is not running, start a private one."""
    from zcluster.admin.local import LocalCluster
    from zcluster.config import WORKERS_MAX
    from zcluster.errors import NotRunning
    from zcluster.system.processors import usable_processors

    with ExitStack() as cleanup:
        try:
            client = app.connect(workers=True)
        except NotRunning:
            if app.cluster_given is not None or app.name != "default":
                raise
            app.transient("   starting a private cluster …")
            workers = min(usable_processors(), WORKERS_MAX)
            client = cleanup.enter_context(LocalCluster(nodes=1, workers=workers, durability="none")).connect()
        yield cleanup.enter_context(client)


def _report(app: App, summary: Summary, seconds: float) -> None:
    counters: dict[str, dict[str, int]] = {}
    for (group, name), amount in sorted(summary.counters.items()):
        counters.setdefault(group, {})[name] = amount
    app.emit(vars(summary) | {"counters": counters, "seconds": round(seconds, 3)})
    for task, status in list(summary.statuses.items())[-STATUSES_SHOWN_MAX:]:
        app.say(f"{task} status: {escape(status)}")
    for role, count in summary.stopped_early.items():
        app.say(f"warning: in {plural(count, 'task')}, the {role} exited before it had read all its input")
    parts = plural(summary.partitions or summary.map_tasks, "part file")
    app.explain(f"Wrote {plural(summary.output_records, 'line')} in {parts} to {escape(str(summary.output))}")
    if counters:
        rows = [[group, name, f"{amount:,}"] for group, named in counters.items() for name, amount in named.items()]
        app.show("\n".join(plain_table(["GROUP", "COUNTER", "VALUE"], rows)))
