"""The seam between the engine and a kind of job, and the two functions that run as tasks."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, Protocol

from zcluster.errors import StorageError
from zcluster.host import platform
from zcluster.mapreduce import files
from zcluster.mapreduce.codec import Classes, Codec
from zcluster.mapreduce.shuffle import Records, Shuffle

BUFFER_BYTES: Final = 48 << 20
"""A map step spills when its records take this much memory."""


class Split(Protocol):
    """The input of one map task."""

    @property
    def size(self) -> int:
        """Its share of the total that the progress bar shows."""

    def describe(self) -> str:
        """Name it for an error message."""


class Job(ABC):
    """A kind of job. It is pickled for each task, and its steps may run more than once.

    Attributes:
        sort_key: orders the records of a partition, as for `list.sort`.
    """

    sort_key: Callable[[Any], Any] | None = None

    def record_size(self, record: Any) -> int:
        """Return the bytes of memory that a record takes."""
        return len(record) + 50

    @abstractmethod
    def map(self, split: Any, task: Task) -> Any:
        """Pass the records of a split to `task.spill`. The driver collects the returned value."""

    @abstractmethod
    def reduce(self, batches: Iterator[Records], task: Task) -> Any:
        """Consume the sorted records of a partition. The driver collects the returned value."""


class Layout(NamedTuple):
    """Where the tasks of a run write.

    Attributes:
        directory: for files that end with the run.
        results: for files that the program reads afterwards.
        staging: for part files; None without an output directory.
    """

    partitions: int
    directory: Path
    results: Path
    staging: Path | None

    def check(self) -> None:
        """Check that this process can use the directories.

        Raises:
            StorageError: The scratch or staging directory is missing, or this process cannot write to it.
        """
        for kind, path in (("scratch", self.results), ("output", self.staging)):
            if path is not None and not os.access(path, os.W_OK | os.X_OK):
                raise StorageError(
                    f"a worker on {os.uname().nodename} cannot use {path}: choose a {kind} directory ({kind}=...) "
                    "that the program and all workers see under the same path, as the same user, and that nothing "
                    "else empties during the run"
                )


class Outcome(NamedTuple):
    """The result of one attempt of a task.

    Attributes:
        value: returned by the job's step.
        spills: the names of its spill files, in order.
        part: its part file, if it has one.
        classes: those that its files refer to.
    """

    value: Any
    spills: list[str]
    part: Path | None
    classes: Classes


class Task:
    """One attempt of a map or reduce task, as the job's step sees it.

    Attributes:
        number: of the split or the partition, counted from 0.
        directory: the scratch directory that all tasks of the run share.
        output: the task's part file, if the run has an output directory and this is its last step.
    """

    def __init__(self, job: Job, layout: Layout, number: int) -> None:
        self.number = number
        self.partitions = layout.partitions
        self.directory = layout.directory
        self.output: BinaryIO | None = None
        self.codec = Codec()
        self.layout = layout
        self.shuffle = Shuffle(layout.directory, self.codec, job.sort_key, job.record_size)
        self._spills: list[str] = []
        self._created: dict[Path, BinaryIO] = {}

    def check(self) -> None:
        """Raise StorageError if the run has ended. This stops tasks where they cannot be cancelled."""
        self.layout.check()

    def create(self, directory: Path, kind: str) -> tuple[Path, BinaryIO]:
        """Create a file that is closed when the step ends, and removed if it fails."""
        path = directory / files.unique_name(kind)
        file = self._created[path] = files.create(path)
        return path, file

    def spill(self, by_partition: Sequence[Records]) -> None:
        """Sort the records of each partition in place, and hand them to the shuffle."""
        assert len(by_partition) == self.partitions
        if any(by_partition):
            path, file = self.create(self.directory, "spill")
            self.shuffle.write(file, by_partition)
            file.close()
            self._spills.append(path.name)

    def run(self, step: Callable[[Any, Task], Any], source: Any, is_last: bool) -> Outcome:
        """Run the job's step on `source`, with a part file if it `is_last`. If it fails, remove the files it made."""
        self.check()
        part = None
        try:
            if is_last and self.layout.staging is not None:
                part, self.output = self.create(self.layout.staging, "attempt")
            value = step(source, self)
            if part is not None and self.output is not None:
                self.output.flush()
                with files.reporting("write", part):
                    platform.sync(self.output.fileno())
            for file in self._created.values():
                file.close()
        except BaseException:
            for path, file in self._created.items():
                with suppress(OSError, StorageError):
                    file.close()
                with suppress(OSError):
                    path.unlink()
            raise
        return Outcome(value, self._spills, part, self.codec.classes)


def map_task(job: Job, layout: Layout, number: int, split: Split) -> Outcome:
    return Task(job, layout, number).run(job.map, split, is_last=not layout.partitions)


def reduce_task(job: Job, layout: Layout, number: int, spills: Sequence[str], classes: Classes) -> Outcome:
    task = Task(job, layout, number)
    task.codec.learn(classes)
    return task.run(job.reduce, task.shuffle.read(spills, number), is_last=True)
