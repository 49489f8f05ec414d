"""`client.map_reduce`: check the arguments, choose splits and partitions, and run the job."""

import inspect
import os
from collections.abc import Iterable
from typing import Any, Final

from zcluster.errors import InvalidInput, WrongType
from zcluster.mapreduce.batches import Batches, short_repr
from zcluster.mapreduce.copies import Observer
from zcluster.mapreduce.driver import SPLITS_PER_WORKER, Run, Where, split_size
from zcluster.mapreduce.folding import Fold
from zcluster.mapreduce.functions import FunctionJob, Mapper, Reduced, Reducer
from zcluster.mapreduce.lines import Lines
from zcluster.mapreduce.result import MapReduceResult
from zcluster.mapreduce.rows import Rows
from zcluster.tasks.client.pool import TaskPool

PARTITIONS_PER_WORKER: Final = 2
PARTITION_BYTES: Final = 256 << 20
"""Large files get a partition for this much input, so that a lost reduce task costs little ..."""
DEFAULT_PARTITIONS_MAX: Final = 256
"""... up to this many."""


def map_reduce(
    pool: TaskPool,
    mapper: Mapper,
    reducer: Any,
    inputs: Any,
    combine: Reducer | None,
    fold: Fold | None,
    partitions: int | None,
    output: Where | None,
    scratch: Where | None,
    progress: bool,
) -> MapReduceResult[Any, Any]:
    """Check the arguments, run a job on `pool`, and return its result; see `zcluster.api.Client.map_reduce`."""
    if fold is not None and inputs is None:
        reducer, inputs = None, reducer
    _check_function("mapper", mapper)
    if reducer is not None or fold is None:
        _check_function("reducer", reducer)
    if combine is not None:
        _check_function("combine", combine)
    if fold is not None:
        _check_function("fold", fold)
        if combine is not None:
            raise InvalidInput("fold and combine cannot be used together; leave out combine, because fold does its job")
    _check_inputs(inputs)
    workers = max(1, pool.backend.count_workers())
    if partitions is None:
        by_size = inputs.size // PARTITION_BYTES if isinstance(inputs, Lines | Rows) else 0
        partitions = max(PARTITIONS_PER_WORKER * workers, min(by_size, DEFAULT_PARTITIONS_MAX))
    elif isinstance(partitions, bool) or not isinstance(partitions, int):
        raise WrongType(f"partitions must be a whole number or None, not {short_repr(partitions)}")
    elif partitions < 1:
        raise InvalidInput(f"partitions must be at least 1, not {short_repr(partitions)}")

    observer = Observer((mapper, reducer, combine, fold), workers)
    job = FunctionJob(mapper, reducer, combine, fold, observer.probes)
    reduced: list[Reduced] = []
    with Run(pool, partitions, output, scratch, progress) as run:
        if isinstance(inputs, Lines | Rows):
            size = inputs.size
            splits = inputs.splits(split_size(size, workers))
            run.map(job, splits, size, observer.accept)
        else:
            batches = Batches(inputs, SPLITS_PER_WORKER * workers)

            def record(result: Any) -> None:
                mapped = observer.accept(result)
                batches.record(mapped.size, mapped.seconds)

            run.map(job, batches, batches.total, record)
        run.reduce(job, lambda result: reduced.append(observer.accept(result)))
        run.commit()
        extents = [partition.results for partition in sorted(reduced)]
        count = sum(partition.keys for partition in reduced)
        return MapReduceResult._from_files(count, run.codec.classes, extents, run.keep_results())


def _check_function(name: str, function: object) -> None:
    if not callable(function):
        raise WrongType(
            f"{name} must be a function, not {short_repr(function)}; call map_reduce(mapper, reducer, inputs) "
            "or map_reduce(mapper, inputs, fold=function)"
        )
    if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise WrongType(f"{name} must not be `async def`; call asyncio.run() inside an ordinary function")
    if name != "mapper" and inspect.isgeneratorfunction(function):
        raise WrongType(f"{name} must return one value for the key, not yield; return a list for several")


def _check_inputs(inputs: object) -> None:
    if isinstance(inputs, str | bytes | os.PathLike):
        raise WrongType(
            f"inputs must be an iterable of items, not {short_repr(inputs)}; for the lines of files use "
            "zcluster.lines(path), and for CSV or JSON Lines zcluster.rows(path)"
        )
    if not isinstance(inputs, Iterable) and not hasattr(inputs, "__getitem__"):
        raise WrongType(f"inputs must be an iterable of items, not {short_repr(inputs)}")
