"""Check the request for a streaming job, and run it on a pool."""

import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from zcluster.errors import TooLarge
from zcluster.mapreduce.driver import Run, split_size
from zcluster.mapreduce.input_files import local_path
from zcluster.mapreduce.lines import Lines
from zcluster.mapreduce.streaming import properties as names
from zcluster.mapreduce.streaming.job import Report, StreamingJob, Surroundings
from zcluster.mapreduce.streaming.patterns import find_inputs
from zcluster.mapreduce.streaming.properties import Properties, as_environment
from zcluster.mapreduce.streaming.shipped import choose_shipped, shipped_name, stage
from zcluster.tasks.client.pool import TaskPool

SPLIT_BYTES_MIN: Final = 16 << 20
"""Each split starts a process, and scripts written for Hadoop expect to see a small file whole."""
SMALL_SPLITS_MAX: Final = 100_000
"""Properties may ask for this many splits below SPLIT_BYTES_MIN."""
VARIABLE_LENGTH_MAX: Final = 20_000
"""A longer list of inputs is cut in the environment, where the system limits each variable."""


class Request(NamedTuple):
    """A job as the command line describes it.

    Attributes:
        definitions: the properties, of which later ones override earlier ones.
        environment: the scripts' variables, to which the properties are added.
        raw: the inputs may hold NULs.
    """

    inputs: Sequence[str]
    output: str
    mapper: str | None = None
    combiner: str | None = None
    reducer: str | None = None
    definitions: Sequence[tuple[str, str]] = ()
    environment: Mapping[str, str] = os.environ
    files: Sequence[str] = ()
    archives: Sequence[str] = ()
    scratch: str | None = None
    raw: bool = False


@dataclass
class Summary:
    """The totals of a run. Each task counts once, however often it ran.

    Attributes:
        map_records, output_records: the lines that the mappers wrote, and those in the part files.
        statuses: the last status of each task that reported one.
        stopped_early: by role, the number of tasks whose script succeeded without reading all its input.
    """

    output: Path
    partitions: int
    map_tasks: int = 0
    map_records: int = 0
    output_records: int = 0
    counters: Counter[tuple[str, str]] = field(default_factory=Counter)
    statuses: dict[str, str] = field(default_factory=dict)
    stopped_early: Counter[str] = field(default_factory=Counter)

    def add(self, report: Report) -> None:
        is_map = report.name.startswith("map")
        if is_map:
            self.map_tasks += 1
            self.map_records += report.records
        if not is_map or not self.partitions:
            self.output_records += report.records
        self.counters.update(report.messages.counters)
        self.stopped_early.update(report.messages.stopped_early)
        if report.messages.status:
            self.statuses[report.name] = report.messages.status


class Plan:
    """A request that has been checked as far as is possible without a cluster.

    Raises:
        InvalidInput: A property, a command, a shipped file, an input or the output path is unusable.
    """

    def __init__(self, request: Request) -> None:
        self._request = request
        self._properties = Properties(request.definitions)
        self.warnings = self._properties.warnings()
        self._job = StreamingJob(request.mapper, request.combiner, request.reducer, self._properties)
        self._shipped = choose_shipped(request.files, request.archives)
        self._output = local_path(request.output)
        paths = (path for argument in request.inputs for path in find_inputs(argument))
        self._lines = Lines(paths, errors="surrogateescape" if request.raw else "strict", caller=None)

    def run(self, pool: TaskPool, on_stderr: Callable[[str, str], object], progress: bool = False) -> Summary:
        """Run the job.

        Args:
            on_stderr: receives the name of a task that has succeeded, and what its scripts wrote to standard error.

        Raises:
            JobFailed: A script failed.
            InvalidInput: A program cannot be executed, or an input or an archive cannot be read.
            Conflict: The output exists.
            StorageError: The scratch or output files cannot be written or read.
            WorkerDied: A task has lost its process in every attempt.
        """
        job = self._job
        splits = list(self._lines.ranges(self._split_size(pool.backend.count_workers())))
        with Run(pool, job.partitions, self._output, self._request.scratch, progress) as run:
            summary = Summary(Path(self._output).expanduser().absolute(), job.partitions)

            def collect(report: Report) -> None:
                summary.add(report)
                if report.messages.text:
                    on_stderr(report.name, report.messages.text)

            self._prepare_scripts(run.directory, summary.output, len(splits))
            run.map(job, splits, sum(split.size for split in splits), collect)
            if job.partitions:
                run.reduce(job, collect)
            run.commit(job.suffix)
        return summary

    def _split_size(self, workers: int) -> int:
        number = self._properties.number
        total = sum(each.file.size for each in self._lines.files())
        size = max(SPLIT_BYTES_MIN, split_size(total, workers))
        if maps := number(names.MAPS, 0):
            size = -(-total // maps)
        size = max(1, number(names.SPLIT_MIN, 0), min(size, number(names.SPLIT_MAX, 0) or size))
        if size < SPLIT_BYTES_MIN and total // size > SMALL_SPLITS_MAX:
            raise TooLarge(
                f"the job would have {total // size:,} small map tasks, and the limit is {SMALL_SPLITS_MAX:,}; "
                f"lower {names.MAPS}, or raise {names.SPLIT_MAX}"
            )
        return size

    def _prepare_scripts(self, scratch: Path, output: Path, maps: int) -> None:
        """Give the job its working directory and environment, and find its programs."""
        job = self._job
        directory, hint = Path.cwd(), " in the current directory or on the PATH"
        if self._shipped:
            directory, hint = scratch / "files", " on the PATH or among the job's files; add it with --file"
            stage(self._shipped, directory)
        run_id = f"{time.time_ns() // 1_000_000}_{os.getpid():04}"
        properties = {
            "mapreduce.job.name": "streamjob",
            **self._properties.values,
            "mapreduce.job.id": f"job_{run_id}",
            "mapreduce.job.local.dir": scratch,
            "mapreduce.input.fileinputformat.inputdir": ",".join(self._request.inputs)[:VARIABLE_LENGTH_MAX],
            "mapreduce.output.fileoutputformat.outputdir": output,
            names.MAPS: maps,
            names.REDUCES: job.partitions,
        }
        environment = {**self._request.environment, **as_environment(properties)}
        job.surroundings = Surroundings(directory, bool(self._shipped), environment, run_id)
        search_path = os.pathsep.join(str(directory / each) for each in os.get_exec_path(environment))
        for role, command in job.commands.items():
            words = (shipped_name(command.words[0], self._shipped, directory), *command.words[1:])
            job.commands[role] = command._replace(words=words).resolve(directory, search_path, hint)
