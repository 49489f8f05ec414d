"""The map and reduce steps of a streaming job, which are commands as in Hadoop Streaming."""

import bz2
import gzip
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.errors import InvalidInput, JobFailed
from zcluster.mapreduce import job
from zcluster.mapreduce.files import reporting
from zcluster.mapreduce.job import Job, Task
from zcluster.mapreduce.lines import FileRange
from zcluster.mapreduce.shuffle import partition_of
from zcluster.mapreduce.streaming import properties as names
from zcluster.mapreduce.streaming.aggregate import aggregate
from zcluster.mapreduce.streaming.keys import KeyFields, LineFormat, Record, format_lines, parse_key_fields
from zcluster.mapreduce.streaming.properties import Properties, as_environment, hadoop_class
from zcluster.mapreduce.streaming.scripts import Command, Launcher, Messages, parse_command

RECORD_OVERHEAD_BYTES: Final = 150
COMBINED_BYTES_MAX: Final = 512 << 20
"""A combiner's output is kept in memory. Its input is about `job.BUFFER_BYTES`."""
BATCH_RECORDS: Final = 4096
_SUFFIXES: Final = {"GzipCodec": ".gz", "BZip2Codec": ".bz2"}


class Report(NamedTuple):
    """The result of a task. `name` is like "map 3"; `records` counts those that the mapper or reducer wrote."""

    name: str
    records: int
    messages: Messages


class Surroundings(NamedTuple):
    """Where the scripts of a run start.

    Attributes:
        directory: the working directory or, if `is_private`, the files that each task's own directory links to.
        run_id: like the two numbers in Hadoop's id of a job.
    """

    directory: Path
    is_private: bool
    environment: Mapping[str, str]
    run_id: str


class StreamingJob(Job):
    """A job whose steps are commands; a step without one passes its records on.

    Raises:
        InvalidInput: A command cannot be parsed, or a property has a value that is not supported.
    """

    surroundings: Surroundings
    """Set before the job is submitted."""

    def __init__(self, mapper: str | None, combiner: str | None, reducer: str | None, properties: Properties) -> None:
        self.partitions = 0
        if reducer != "NONE":
            self.partitions = properties.number(names.REDUCES, 1)
        self.aggregates = reducer is not None and reducer.lower() == "aggregate"
        # Hadoop runs no combiner without a reduce step, and `aggregate` replaces it.
        texts = {"mapper": mapper}
        if self.partitions and not self.aggregates:
            texts.update(combiner=combiner, reducer=reducer)
        self.commands: dict[str, Command] = {}
        for role, text in texts.items():
            if text is not None and hadoop_class(text) not in ("IdentityMapper", "IdentityReducer"):
                self.commands[role] = parse_command(role, text)
        self._exit_is_failure = properties.flag(names.EXIT_IS_FAILURE, True)
        self._reporter_prefix = os.fsencode(properties.values.get(names.REPORTER_PREFIX, "reporter:"))
        self._choose_formats(properties)
        self._choose_key_fields(properties)
        self.suffix = ""
        if properties.flag(names.COMPRESS, False):
            if names.CODEC not in properties.values:
                raise InvalidInput(f"compressed output needs -D {names.CODEC}=org.apache.hadoop.io.compress.GzipCodec")
            self.suffix = _SUFFIXES[properties.java_class(names.CODEC, *_SUFFIXES)]

    def _choose_formats(self, properties: Properties) -> None:
        """Read from the properties how each step's lines divide into a key and a value, and are joined again."""

        def line_format(separator: str, key_fields: str) -> LineFormat:
            return LineFormat(properties.separator(separator), properties.number(key_fields, 1, minimum=1))

        properties.java_class(names.OUTPUT_FORMAT, "TextOutputFormat")
        keyed = properties.java_class(names.INPUT_FORMAT, "TextInputFormat", "KeyValueTextInputFormat")
        self._input_format = None
        if keyed == "KeyValueTextInputFormat":
            self._input_format = LineFormat(properties.separator(names.INPUT_KEY_SEPARATOR)[:1])
        self._map_input_separator = properties.separator(names.MAP_INPUT_SEPARATOR, may_be_empty=True)
        self._map_format = line_format(names.MAP_OUTPUT_SEPARATOR, names.MAP_KEY_FIELDS)
        self._reduce_input_separator = properties.separator(names.REDUCE_INPUT_SEPARATOR, may_be_empty=True)
        self._reduce_format = line_format(names.REDUCE_OUTPUT_SEPARATOR, names.REDUCE_KEY_FIELDS)
        self._output_separator = properties.separator(names.OUTPUT_SEPARATOR, may_be_empty=True)
        # DIFFERS: Hadoop reads a combiner as it reads a reducer, which by default cuts keys of several fields short.
        self._combine_format = self._reduce_format
        if self._reduce_format == LineFormat() and self._map_format.separator == self._reduce_input_separator:
            self._combine_format = self._map_format

    def _choose_key_fields(self, properties: Properties) -> None:
        """Read from the properties which fields of a key choose its partition, and which its order."""
        separator = properties.separator(names.KEY_FIELD_SEPARATOR)
        self._partition_fields: KeyFields | None = None
        if properties.java_class(names.PARTITIONER, "HashPartitioner", "KeyFieldBasedPartitioner") != "HashPartitioner":
            options = properties.values.get(names.PARTITIONER_OPTIONS, "")
            if names.PARTITIONER_FIELDS in properties.values:
                options = f"-k1,{properties.number(names.PARTITIONER_FIELDS, 0)}"
            self._partition_fields = parse_key_fields(options, separator)
        self.sort_key = itemgetter(0)
        if names.COMPARATOR in properties.values:
            properties.java_class(names.COMPARATOR, "KeyFieldBasedComparator")
            if self.aggregates:
                raise InvalidInput("the reducer aggregate does not support a comparator")
            self.sort_key = parse_key_fields(properties.values.get(names.COMPARATOR_OPTIONS, ""), separator).order

    def record_size(self, record: Record) -> int:
        return len(record[0]) + len(record[1]) + RECORD_OVERHEAD_BYTES

    # -- map ----------------------------------------------------------------------------------------------------------
    def map(self, split: FileRange, task: Task) -> Report:
        """Run a map task: pipe the range through the mapper. Spill its records, or write them if none are reduced."""
        variables = {
            "mapreduce.map.input.file": split.file.path,
            "mapreduce.map.input.start": split.start,
            "mapreduce.map.input.length": split.end - split.start,
        }
        with self._launcher(task, "map", split.describe(), variables) as launcher, ExitStack() as running:
            blocks = split.byte_blocks()
            input_format = self._input_format
            line_format = input_format or self._map_format
            mapper = self.commands.get("mapper")
            if mapper:
                if input_format:
                    blocks = (format_lines(input_format.parse(block), self._map_input_separator) for block in blocks)
                blocks = running.enter_context(launcher.run(mapper, blocks))
                line_format = self._map_format
            batches = map(line_format.parse, blocks)
            count = self._spill_all(batches, task, launcher) if task.partitions else self._write(batches, task)
        return Report(f"map {task.number}", count, launcher.messages)

    def _spill_all(self, batches: Iterable[list[Record]], task: Task, launcher: Launcher) -> int:
        """Collect records, and spill them whenever the buffer is full and at the end. Return their number."""
        buffered: list[Record] = []
        count = size = 0
        for batch in batches:
            task.check()
            buffered += batch
            count += len(batch)
            size += sum(map(len, chain.from_iterable(batch))) + len(batch) * RECORD_OVERHEAD_BYTES
            if size >= job.BUFFER_BYTES:
                self._spill(buffered, task, launcher)
                buffered = []
                size = 0
        self._spill(buffered, task, launcher)
        return count

    def _spill(self, records: list[Record], task: Task, launcher: Launcher) -> None:
        """Divide records into partitions, run the combiner on each, and hand them to the shuffle."""
        by_partition = [records]
        if task.partitions > 1:
            by_partition = [[] for _ in range(task.partitions)]
            select = self._partition_fields.select if self._partition_fields else itemgetter(0)
            for record in records:
                by_partition[partition_of(select(record), task.partitions)].append(record)
        combiner = self.commands.get("combiner")
        if combiner:
            by_partition = [self._combine(combiner, each, launcher) if each else [] for each in by_partition]
        task.spill(by_partition)

    def _combine(self, combiner: Command, records: list[Record], launcher: Launcher) -> list[Record]:
        records.sort(key=self.sort_key)
        combined: list[Record] = []
        size = 0
        with launcher.run(combiner, self._reducer_input(_in_batches(records))) as output:
            for block in output:
                combined += self._combine_format.parse(block)
                size += len(block)
                if size + len(combined) * RECORD_OVERHEAD_BYTES > COMBINED_BYTES_MAX:
                    raise JobFailed(
                        f"on {launcher.subject}, the output of the combiner ({combiner.text}) takes more than "
                        f"{COMBINED_BYTES_MAX >> 20} MiB of memory; a combiner must shrink its input, so leave it out"
                    )
        return combined

    # -- reduce -------------------------------------------------------------------------------------------------------
    def reduce(self, batches: Iterator[list[Record]], task: Task) -> Report:
        """Run a reduce task: pipe a partition's sorted records through the reducer, and write its part file."""
        with self._launcher(task, "reduce", f"partition {task.number}", {}) as launcher, ExitStack() as running:
            if self.aggregates:
                batches = _in_batches(aggregate(chain.from_iterable(batches)))
            elif "reducer" in self.commands:
                first = next(batches, None)
                if first:  # without input the reducer is not started, because Hadoop would discard its output
                    blocks = self._reducer_input(chain([first], batches))
                    output = running.enter_context(launcher.run(self.commands["reducer"], blocks))
                    batches = map(self._reduce_format.parse, output)
            count = self._write(batches, task)
        return Report(f"reduce {task.number}", count, launcher.messages)

    def _reducer_input(self, batches: Iterable[list[Record]]) -> Iterator[bytes]:
        return (format_lines(batch, self._reduce_input_separator) for batch in batches)

    # -- both ---------------------------------------------------------------------------------------------------------
    def _write(self, batches: Iterable[list[Record]], task: Task) -> int:
        """Write the task's part file, and return the number of records."""
        assert task.output is not None
        count = 0
        with ExitStack() as closing:
            write = task.output.write
            if self.suffix == ".gz":
                write = closing.enter_context(gzip.GzipFile("", "wb", 6, task.output, mtime=0)).write
            elif self.suffix == ".bz2":
                write = closing.enter_context(bz2.BZ2File(task.output, "wb")).write
            for batch in batches:
                task.check()
                write(format_lines(batch, self._output_separator))
                count += len(batch)
        return count

    @contextmanager
    def _launcher(self, task: Task, step: str, subject: str, variables: Mapping[str, object]) -> Iterator[Launcher]:
        """Prepare the directories and the environment of this attempt's scripts."""
        directory, is_private, environment, run_id = self.surroundings
        task_id = f"{run_id}_{step[0]}_{task.number:06}"
        identity = {
            "mapreduce.task.id": f"task_{task_id}",
            "mapreduce.task.attempt.id": f"attempt_{task_id}_{_count_attempts(task.directory / task_id)}",
            "mapreduce.task.ismap": str(step == "map").lower(),
            "mapreduce.task.partition": task.number,
        }
        with ExitStack() as cleanup:
            with reporting("create a directory in", task.directory):
                temporary = tempfile.TemporaryDirectory(dir=task.directory, ignore_cleanup_errors=True)
                own = Path(cleanup.enter_context(temporary))
                if is_private:
                    shipped = directory
                    directory = own / "work"
                    directory.mkdir()
                    for path in shipped.iterdir():
                        (directory / path.name).symlink_to(path)
            environment = {
                **environment,
                **as_environment({**identity, **variables}),
                # The cluster finds its processes by these variables.
                **{name: value for name, value in os.environ.items() if name.startswith("ZCLUSTER_")},
                "PWD": str(directory),
                "TMPDIR": str(own),
            }
            messages = Messages(self._reporter_prefix)
            yield Launcher(directory, environment, messages, self._exit_is_failure, subject, task.check)


def _count_attempts(path: Path) -> int:
    """Add a byte to the file of a task, and return the number of attempts before this one."""
    with reporting("write", path), path.open("ab", buffering=0) as file:
        file.write(b".")
        return file.tell() - 1


def _in_batches(records: Iterable[Record]) -> Iterator[list[Record]]:
    iterator = iter(records)
    return iter(lambda: list(islice(iterator, BATCH_RECORDS)), [])
