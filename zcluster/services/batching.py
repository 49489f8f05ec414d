"""The decorator `@zcluster.batched`, and how a batch is run. A replica decides which calls form a batch."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence, Sized
from collections.abc import Set as AbstractSet
from functools import wraps
from typing import Any, NamedTuple, TypeVar, cast, overload

from zcluster.actors.handle import BATCHED
from zcluster.base.types import SECOND
from zcluster.errors import InvalidInput, WrongType
from zcluster.jobs.options import Duration, checked_duration, checked_integer
from zcluster.tasks.interrupt import Interrupted

F = TypeVar("F", bound=Callable[..., Any])

Item = tuple[Any, ...]
"""The arguments of one call, one for each parameter of the method."""


class Batching(NamedTuple):
    """The checked arguments of `batched`."""

    size: int
    wait_s: float


class Result(NamedTuple):
    """The outcome of one item."""

    value: Any = None
    error: BaseException | None = None


@overload
def batched(method: F, /) -> F: ...
@overload
def batched(*, size: int = 32, wait: Duration = 0.005) -> Callable[[F], F]: ...
def batched(method: F | None = None, /, *, size: int = 32, wait: Duration = 0.005) -> F | Callable[[F], F]:
    """Let a method of a service answer several calls at once. Called directly, the method takes lists.

    A caller passes one item and gets one result. The method gets a list for each of its parameters, and returns a
    sequence of as many results. If it raises, each item is tried alone.

    Args:
        size: the most calls in a batch.
        wait: the longest time for which a call waits for others, in seconds.
    Raises: InvalidInput, WrongType.
    """
    batching = Batching(checked_integer("size", size, 1), checked_duration("wait", wait) / SECOND)

    def decorate(method: F) -> F:
        if not inspect.isfunction(method):
            raise WrongType(
                f"@zcluster.batched decorates a function and takes its options by keyword, but got {method!r:.100}"
            )
        inner = inspect.unwrap(method)
        if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
            raise InvalidInput(f"{method.__qualname__} is a generator, which cannot be batched; return a list")
        kinds = [one.kind for one in inspect.signature(method).parameters.values()]
        if not kinds or inspect.Parameter.VAR_POSITIONAL in kinds or inspect.Parameter.VAR_KEYWORD in kinds:
            raise InvalidInput(f"{method.__qualname__} is batched, so it needs named parameters, which get lists")
        checked = _refusing_text(method)
        setattr(checked, BATCHED, batching)
        return cast(F, checked)

    return decorate if method is None else decorate(method)


def _refusing_text(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a batched method, which in a direct call would take each character of a text for an item."""

    def check(*arguments: object) -> None:
        for argument in arguments:
            if isinstance(argument, str | bytes | bytearray):
                raise WrongType(
                    f"{method.__qualname__}() is batched, so a direct call takes a list for each parameter, not "
                    f"{type(argument).__name__}. Pass [item], or call it through the service's handle"
                )

    def call(*args: Any, **kwargs: Any) -> Any:
        check(*args, *kwargs.values())
        return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    return wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)


def batching_of(method: object) -> Batching | None:
    batching = getattr(method, BATCHED, None)
    return batching if isinstance(batching, Batching) else None


class BatchedMethod:
    """A batched method of an instance. `name` is for messages."""

    def __init__(self, method: Callable[..., Any], name: str, batching: Batching) -> None:
        self.size, self.wait_s = batching
        self._method = method
        self._name = name
        self._signature = inspect.signature(method)
        parameters = self._signature.parameters.values()
        self._keywords = [one.name for one in parameters if one.kind is one.KEYWORD_ONLY]
        self._positional = len(parameters) - len(self._keywords)

    def item(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Item:
        """Match the arguments of one call to the parameters. Raises: TypeError."""
        if len(args) == self._positional and not kwargs and not self._keywords:
            return tuple(args)
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def run(self, items: Sequence[Item]) -> list[Result]:
        """Return the outcome of each item. Raises: Interrupted."""
        attempts, outcome = self._attempts(items), None
        while not isinstance(step := attempts.send(outcome), list):  # type: ignore[arg-type]
            try:
                outcome = Result(self._call(step))
            except Interrupted:
                raise
            except BaseException as error:
                outcome = Result(error=error)
        return step

    async def run_async(self, items: Sequence[Item]) -> list[Result]:
        """Like `run`, for a method that may be async."""
        attempts, outcome = self._attempts(items), None
        while not isinstance(step := attempts.send(outcome), list):  # type: ignore[arg-type]
            try:
                value = self._call(step)
                outcome = Result(await value if inspect.isawaitable(value) else value)
            except (Interrupted, GeneratorExit):
                raise
            except BaseException as error:
                if _is_cancelling():
                    raise
                outcome = Result(error=error)
        return step

    def _attempts(self, items: Sequence[Item]) -> Generator[tuple[Item, ...] | list[Result], Result, None]:
        """Yield each batch to try, as a tuple, and receive its outcome. At last, yield the list of the results."""
        if not items:
            yield []
        outcome = yield tuple(items)
        if outcome.error is None or len(items) == 1:
            yield self._split(outcome, len(items))
        del outcome  # its traceback holds the memory of the failed attempt, such as a GPU's
        results = []
        for item in items:
            results += self._split((yield (item,)), 1)
        yield results

    def _call(self, items: Sequence[Item]) -> Any:
        columns = [list(column) for column in zip(*items, strict=True)]
        keywords = dict(zip(self._keywords, columns[self._positional :], strict=True))
        return self._method(*columns[: self._positional], **keywords)

    def _split(self, outcome: Result, count: int) -> list[Result]:
        """Return the outcome of each item, given that of the method."""
        if outcome.error is not None:
            return [outcome]
        returned, error = outcome.value, None
        try:
            if not isinstance(returned, Sized) or isinstance(returned, Mapping | AbstractSet | str | bytes):
                raise TypeError
            values = [returned[index] for index in range(len(returned))]  # type: ignore[index]
        except Exception:
            error = f"an object of type {type(returned).__name__}"
        else:
            if len(values) == count:
                return [Result(value) for value in values]
            error = f"{len(values)} result{'' if len(values) == 1 else 's'}"
        message = (
            f"{self._name}() returned {error} for a batch of {count}; "
            "a batched method must return a list with one result for each item, in their order"
        )
        return [Result(error=InvalidInput(message)) for _ in range(count)]


def batched_methods(instance: object, names: Iterable[str]) -> dict[str, BatchedMethod]:
    """Return the batched ones among the methods of an instance."""
    cls = type(instance)
    return {
        name: BatchedMethod(getattr(instance, name), f"{cls.__name__}.{name}", batching)
        for name in names
        if (batching := batching_of(getattr(cls, name, None))) is not None
    }


def _is_cancelling() -> bool:
    import asyncio

    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
