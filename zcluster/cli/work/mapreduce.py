"""`mapreduce`: run Hadoop Streaming scripts, with zcluster's options or with Hadoop's."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plain_table, plural
from zcluster.cli.main import Verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.completion import AnyFile
from zcluster.cli.shared.signals import on_termination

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

_REFERENCE: Final = """\
Hadoop's spellings of the options:

\b
  -input, -output                --input, --output
  -mapper, -combiner, -reducer   --mapper, --combiner, --reducer
  -numReduceTasks                --partitions
  -file, -files, -cacheFile      --file, for a file or a directory
  -archives, -cacheArchive       --archive, for tar, zip or jar
  -cmdenv                        --env
  -jobconf                       --define

Inputs may be repeated or separated by commas. Patterns take *, ?, [a-z], [^a], {a,b} and a backslash. Files are found
and decompressed as for zcluster.lines, but wildcards also skip names that begin with _ or a dot. The output directory
must not exist, and appears when the job has succeeded. After a failure, Ctrl-C or kill -9, no files and no script
processes remain.

A command is split at spaces outside quotes, and no shell runs it. Its program is looked up in the working directory,
then on the PATH. Scripts run in the current directory. With --file or --archive, each task has its own directory with
only those files. Such scripts need not be executable, and may keep their path, as in -file src/map.sh -mapper
src/map.sh.

A command may also be IdentityMapper or IdentityReducer. With the reducer NONE, or with 0 partitions, each map task
writes an unsorted part file. With the reducer aggregate, the mapper prints keys of the form FUNCTION:NAME, and the
output has one line for each. The functions are LongValueSum, LongValueMax, LongValueMin, DoubleValueSum,
StringValueMax, StringValueMin, UniqValueCount and ValueHistogram.

Lines are bytes, in any encoding that ASCII is part of, and have at most 128 MiB. CRLF and CR become LF, and UTF-8's
byte-order mark is removed. An input with a NUL, such as UTF-16, is refused unless you pass --raw. Each map task reads
one file, or one part of an uncompressed file above 16 MiB. A part may begin inside a quoted CSV field, and a large
split.minsize keeps files whole.

The key is the text before the first tab. Reducers get their lines in the byte order of the keys. A line without a tab
is a key with an empty value. As in Hadoop, it gains a final tab, in the reducer's input and in the part files. To write
a reducer's lines unchanged, pass:

\b
  -D stream.reduce.output.field.separator=$'\\n'
  -D mapreduce.output.textoutputformat.separator=

On standard error, reporter:counter:GROUP,NAME,AMOUNT adds to a counter, and reporter:status:TEXT sets the task's
status. The totals and the last ten statuses are printed at the end, and --json has all. The last 16 KiB of a task's
other lines are printed when it ends. If a worker dies, its task runs again, and only one attempt counts.

Scripts inherit this command's environment, with a TMPDIR that is removed with the task. Every property is added, with _
for each character that is not a letter or digit. These variables are always set, also under the older names:

\b
  mapreduce_map_input_file, map_input_file
      In a map task, the absolute path of its file.
  mapreduce_map_input_start, map_input_start
  mapreduce_map_input_length, map_input_length
      Its part of that file, in bytes.
  mapreduce_task_partition, mapred_task_partition
      The number of the task, from 0.
  mapreduce_task_ismap, mapred_task_is_map
      Either true or false.
  mapreduce_task_id, mapred_tip_id
  mapreduce_task_attempt_id, mapred_task_id
      The ids of the task and of this attempt.
  mapreduce_job_id, mapred_job_id
  mapreduce_job_name, mapred_job_name
      The id and the name of the job.
  mapreduce_job_maps, mapred_map_tasks
  mapreduce_job_reduces, mapred_reduce_tasks
      The numbers of tasks.
  mapreduce_job_local_dir, job_local_dir
      A directory that the tasks share, which is removed with the job.
  mapreduce_input_fileinputformat_inputdir, mapred_input_dir
      The inputs as given.
  mapreduce_output_fileoutputformat_outputdir, mapred_output_dir
      The output directory.

The following properties are supported, also under older names such as mapred.reduce.tasks. A class may be given with or
without its package. Each separator is a tab by default.

\b
  mapreduce.job.reduces
      The same as --partitions.
  mapreduce.job.maps
      Divide the input into about this many map tasks.
  mapreduce.input.fileinputformat.split.minsize
  mapreduce.input.fileinputformat.split.maxsize
      Bounds for the bytes of a map task.
  stream.map.output.field.separator
  stream.num.map.output.key.fields
      The mapper's key ends at this separator, after this many fields (1).
  stream.reduce.output.field.separator
  stream.num.reduce.output.key.fields
      The same for the reducer.
  stream.reduce.input.field.separator
  mapreduce.output.textoutputformat.separator
      Written between key and value, for the reducer and in the part files.
  mapred.partitioner.class (-partitioner)
      HashPartitioner or KeyFieldBasedPartitioner.
  mapreduce.partition.keypartitioner.options
  num.key.fields.for.partition
      The key fields of KeyFieldBasedPartitioner.
  mapreduce.job.output.key.comparator.class
      KeyFieldBasedComparator.
  mapreduce.partition.keycomparator.options
      Its key fields.
  mapreduce.map.output.key.field.separator
      Separates the fields of a key for those two classes.
  mapred.input.format.class (-inputformat)
      TextInputFormat or KeyValueTextInputFormat.
  mapreduce.input.keyvaluelinerecordreader.key.value.separator
  stream.map.input.field.separator
      The separators of KeyValueTextInputFormat.
  mapred.output.format.class (-outputformat)
      TextOutputFormat.
  mapreduce.output.fileoutputformat.compress
  mapreduce.output.fileoutputformat.compress.codec
      With true, the output is compressed by GzipCodec or BZip2Codec.
  stream.non.zero.exit.is.failure
      With false, any exit code is accepted.
  stream.stderr.reporter.prefix
      Replaces "reporter:".

Properties that only tune a Hadoop cluster (memory, queues, timeouts, attempts, speculation) have no effect. Any other
property that begins with "mapreduce.", "mapred.", "stream." or "textinputformat." is refused, because ignoring it might
change the result. Your own properties are passed to the scripts.

The differences from Hadoop:

\b
  * Paths are local. file: URIs work, and other URIs are refused.
    mapreduce_map_input_file is a path, not a URI.
  * ** in a pattern matches any depth. In Hadoop it is the same as *.
  * Another hash function assigns keys to partitions, so a key may be in
    another part file.
  * A script that fails is not tried again, and one that is silent has no
    time limit.
  * A script may exit with 0 before it has read all its input, as head does.
    That gives a warning.
  * The reducer of an empty partition is not started. Hadoop starts it, and
    discards its output.
  * The identity mapper passes on each line without its byte offset.
  * A combiner's keys have as many fields as the mapper's, unless the
    properties for the reducer's output are set.
  * The key field options give a warning if their class is not chosen. They
    have no effect then, as in Hadoop.
  * Other Java classes, input formats and binary protocols are refused. So
    are -conf, -libjars, -inputreader, -io, -lazyOutput, -background,
    -mapdebug, -reducedebug, -fs and -jt.
"""
"""The end of the command's help."""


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


@click.command("mapreduce", cls=_TakesHadoopOptions, epilog=_REFERENCE)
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
@click.option("--raw", is_flag=True, help="Pass on input lines that hold a NUL, instead of refusing them.")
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

    Hadoop's spellings and properties also work; they are listed below. If the default cluster is not running, a private
    one runs the job. Exits 10 if a script fails.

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
