"""`Executor.map` for a subclass that overrides `submit`. As in concurrent.futures, every task goes through `submit`."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from itertools import islice
from typing import Any

from zcluster.host.platform.clock import monotonic
from zcluster.tasks.client.chunks import Chunker
from zcluster.tasks.client.progress import bar


def submitting_map(
    submit: Callable[..., Future[Any]],
    function: Callable[..., Any],
    iterables: tuple[Iterable[Any], ...],
    timeout: float | None,
    chunksize: int,
    buffersize: int | None,
    progress: bool,
) -> Iterator[Any]:
    """Submit one task for each chunk, and return an iterator of the results in order.

    At most `buffersize` chunks are submitted ahead of the consumed results. With None, all are submitted at once.
    """
    deadline = None if timeout is None else monotonic() + timeout
    chunks = Chunker(zip(*iterables, strict=False), chunksize)
    submissions = ((submit(partial(_call_each, function), chunk), len(chunk)) for chunk in chunks)
    pending = deque(islice(submissions, buffersize))
    total = sum(count for _, count in pending) if buffersize is None else None

    def results() -> Iterator[Any]:
        done = 0
        try:
            with bar(lambda: done, total) if progress else nullcontext():
                while pending:
                    values = pending[0][0].result(None if deadline is None else max(0, deadline - monotonic()))
                    done += pending.popleft()[1]
                    pending.extend(islice(submissions, 1))
                    yield from values
        finally:
            for future, _ in pending:
                future.cancel()

    return results()


def _call_each(function: Callable[..., Any], chunk: list[tuple[Any, ...]]) -> list[Any]:
    return [function(*arguments) for arguments in chunk]
