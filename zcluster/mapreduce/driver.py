"""The program's side of a job: submit its tasks, and keep one outcome of each."""

import os
from collections.abc import Callable, Iterable
from concurrent.futures import FIRST_COMPLETED, wait
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from zcluster.errors import Error, InvalidInput, TaskTimeout, TooLarge, WorkerDied, WrongType
from zcluster.mapreduce import files
from zcluster.mapreduce.batches import short_repr
from zcluster.mapreduce.codec import Codec
from zcluster.mapreduce.input_files import PATH_LENGTH_MAX
from zcluster.mapreduce.job import Job, Layout, Outcome, Split, map_task, reduce_task
from zcluster.mapreduce.output import Output
from zcluster.mapreduce.scratch import Scratch, default_place
from zcluster.system.run_files import remove_tree
from zcluster.tasks.client.backend import TaskFuture
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.client.progress import bar
from zcluster.tasks.worker.startup import worker_number

SPLITS_PER_WORKER: Final = 4
SPLIT_BYTES_MIN: Final = 256
SMALL_SHARE_BYTES: Final = 4 << 20
SPLIT_BYTES_MAX: Final = 32 << 20
IN_FLIGHT_PER_WORKER: Final = 2
PARTITIONS_MAX: Final = 100_000
NAME_BYTES_MAX: Final = 255

Where = str | os.PathLike[str]
Collect = Callable[[Any], object]


def split_size(total_bytes: int, workers: int) -> int:
    """Return a size of split that gives each worker the same number of tasks, none of them long.

    Each task combines and spills its keys again, so large inputs get fewer splits. A small input may be a list of slow
    jobs, which several splits spread more evenly.
    """
    share = -(-total_bytes // max(1, workers))
    count = SPLITS_PER_WORKER if share <= SMALL_SHARE_BYTES else max(2, -(-share // SPLIT_BYTES_MAX))
    return max(SPLIT_BYTES_MIN, -(-share // count))


class _Call(NamedTuple):
    """A task to submit. `size` is its share of the progress bar."""

    function: Callable[..., Outcome]
    arguments: tuple[Any, ...]
    size: int
    description: str


class Run:
    """One run of a job. Call `map`, `reduce` and `commit` in a `with` block, whose end removes all that is left.

    Args:
        partitions: the number of reduce tasks. With 0, the map tasks write the part files.
        scratch: where the scratch directory is created.

    Attributes:
        directory: the scratch directory that the tasks share.
        codec: knows the classes that the tasks' files refer to.

    Raises:
        Conflict: The output exists.
        StorageError: The scratch or staging directory cannot be created.
        InvalidInput: There are too many partitions, or a path is empty, too long or a URL.
        WrongType: `output` or `scratch` is not a path.
    """

    def __init__(
        self,
        pool: TaskPool,
        partitions: int,
        output: Where | None = None,
        scratch: Where | None = None,
        progress: bool = False,
    ) -> None:
        if partitions > PARTITIONS_MAX:
            raise InvalidInput(f"partitions must be at most {PARTITIONS_MAX:,}, not {short_repr(partitions)}")
        self._pool = pool
        self._progress = progress
        self._spills: dict[int, list[str]] = {}
        self._parts: dict[int, Path] = {}
        self.codec = Codec()
        with ExitStack() as cleanup:
            self._output = None if output is None else Output(_absolute("output", output))
            if self._output is not None:
                cleanup.callback(self._output.staging.remove)
            self._scratch: Scratch | None = Scratch(
                default_place() if scratch is None else _absolute("scratch", scratch)
            )
            cleanup.callback(self._remove_scratch)
            self.directory = self._scratch.path / "work"
            with files.reporting("create", self.directory):
                self.directory.mkdir()
            staging = None if self._output is None else self._output.staging.path
            self._layout = Layout(partitions, self.directory, self._scratch.path, staging)
            self._cleanup = cleanup.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()

    def map(self, job: Job, splits: Iterable[Split], total: int | None, collect: Collect) -> None:
        """Run a map task for each split, reading only a few splits ahead.

        Args:
            total: the sum of the splits' sizes, if it is known.
            collect: receives the value of each task, once, as the tasks finish.
        """
        # Fails before any input is consumed if workers lack the directories, or if this caller must not wait for tasks.
        self._pool.submit(Layout.check, self._layout).result()
        calls = (
            _Call(map_task, (job, self._layout, number, split), split.size, f"the map task for {split.describe()}")
            for number, split in enumerate(splits)
        )
        self._run_all(calls, total, "map", collect)

    def reduce(self, job: Job, collect: Collect) -> None:
        """Run a reduce task for each partition."""
        spills = tuple(name for _, names in sorted(self._spills.items()) for name in names)
        classes = dict(self.codec.classes)
        calls = (
            _Call(
                reduce_task, (job, self._layout, number, spills, classes), 1, f"the reduce task of partition {number}"
            )
            for number in range(self._layout.partitions)
        )
        self._run_all(calls, self._layout.partitions, "reduce", collect)

    def commit(self, suffix: str = "") -> None:
        """Publish the output directory, if there is one; see `Output.commit`.

        Raises:
            Conflict: The output directory has appeared since the run began.
            StorageError: The part files cannot be moved or synced.
        """
        if self._output is not None:
            self._output.commit([part for _, part in sorted(self._parts.items())], suffix)

    def keep_results(self) -> Scratch:
        """Remove all but the files in `Layout.results`, and leave the removal of those to the caller."""
        assert self._scratch is not None
        remove_tree(self.directory)
        scratch, self._scratch = self._scratch, None
        return scratch

    def _remove_scratch(self) -> None:
        if self._scratch is not None:
            self._scratch.remove()

    def _run_all(self, calls: Iterable[_Call], total: int | None, step: str, collect: Collect) -> None:
        """Run the calls, a few at a time, and pass each value to `collect`. After an error, cancel the rest."""
        in_flight: dict[TaskFuture[Outcome], tuple[int, _Call]] = {}
        in_flight_max = IN_FLIGHT_PER_WORKER * max(1, self._pool.backend.count_workers())
        done = 0

        def accept_finished(block: bool) -> None:
            nonlocal done
            if block:
                _wait_for_one(list(in_flight))
            for future in [future for future in in_flight if future.done()]:
                number, call = in_flight.pop(future)
                collect(self._accept(future, number, call))
                done += call.size

        try:
            with bar(lambda: done, total, step) if self._progress else nullcontext():
                for number, call in enumerate(calls):
                    future = self._pool.submit(call.function, *call.arguments)
                    in_flight[future] = number, call._replace(arguments=())
                    accept_finished(block=len(in_flight) >= in_flight_max)
                while in_flight:
                    accept_finished(block=True)
        finally:
            for future in reversed(in_flight):  # queued tasks first, or they would start in place of the running ones
                with suppress(Error):  # Dask cannot stop a running task; it ends at its next `Task.check`
                    future.cancel(running=True)

    def _accept(self, future: TaskFuture[Outcome], number: int, call: _Call) -> Any:
        """Record the files and classes of a finished task, and return its value. Raise its error if it has failed."""
        try:
            outcome = future.result()
        except (WorkerDied, TaskTimeout) as error:
            error.add_note(f"in {call.description}")
            raise
        self.codec.learn(outcome.classes)
        if outcome.spills:
            self._spills[number] = outcome.spills
        if outcome.part is not None:
            self._parts[number] = outcome.part
        return outcome.value


def _wait_for_one(futures: list[TaskFuture[Outcome]]) -> None:
    if worker_number() is None:
        wait(futures, return_when=FIRST_COMPLETED)
    else:  # a waiting task runs the awaited tasks itself, and `wait` would run all of them at once
        futures[0].exception()


def _absolute(name: str, path: Where) -> Path:
    """Check a directory argument and make it absolute, because workers may have another current directory."""
    if not isinstance(path, str | os.PathLike):
        raise WrongType(f"{name} must be the path of a directory, not {short_repr(path)}")
    text = os.fspath(path)
    if not text or "://" in text or "\0" in text:
        raise InvalidInput(f"{name} must be the path of a local or mounted directory, not {short_repr(path)}")
    if len(text) > PATH_LENGTH_MAX or max(map(len, os.fsencode(text).split(b"/"))) > NAME_BYTES_MAX:
        limits = f"{PATH_LENGTH_MAX:,} characters, and each name in it {NAME_BYTES_MAX} bytes"
        raise TooLarge(f"{name} may have {limits}, unlike {short_repr(path)}")
    try:
        return Path(text).expanduser().absolute()
    except RuntimeError:
        raise InvalidInput(f"{name} begins with the home of an unknown user: {text}") from None
