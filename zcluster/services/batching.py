"""The decorator `@zcluster.batched`, and how a batch is run. A replica decides which calls form a batch."""

import inspect
import logging
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from functools import wraps
from typing import Any, Final, NamedTuple, TypeVar, cast, overload

from zcluster.actors.handle import BATCHED
from zcluster.base.signatures import read_signature
from zcluster.base.text.formatting import plural
from zcluster.base.types import SECOND
from zcluster.errors import InvalidInput, WrongType
from zcluster.jobs.options import Duration, checked_duration, checked_integer
from zcluster.services import splitting
from zcluster.services.responses import HTTPException
from zcluster.tasks.interrupt import Interrupted

LOGGER: Final = logging.getLogger("zcluster.services")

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


class Batch(NamedTuple):
    """The calls that are run together.

    Attributes:
        items: for the first attempt, which may change them.
        original: returns the item with this index as its caller has sent it. It is asked at most once for each.
        answer: takes the outcome of the item with this index, before the method is called again.
    """

    items: Sequence[Item]
    original: Callable[[int], Item]
    answer: Callable[[int, Result], None]


@overload
def batched[F: Callable[..., Any]](method: F, /) -> F: ...
@overload
def batched(*, size: int = 32, wait: Duration = 0.005) -> Callable[[F], F]: ...
def batched[F: Callable[..., Any]](
    method: F | None = None, /, *, size: int = 32, wait: Duration = 0.005
) -> F | Callable[[F], F]:
    """Let a method of a service answer several calls at once. Called directly, the method takes lists.

    A caller passes one item and gets one result. The method gets a list for each of its parameters, and returns a
    sequence of as many results, in the same order. If it raises, each item is tried alone. An `HTTPException` among
    the results is raised for that item's caller.

    The method may return a list, an array, a tensor, or a pandas series or frame, which is split by position. A wrong
    number of results, or columns such as `return labels, scores`, raise InvalidInput.

    Items also run again alone, with their original arguments, if the result is ambiguous: a tuple that may hold
    columns, or a pandas index with the items' positions in another order. With `retries`, so do the items of a replica
    that has died. No item runs again because of an `HTTPException` among the results.

    The method may be `async def`. A replica runs one of its batches at a time. Called directly, it refuses a str or
    bytes with WrongType.

    Args:
        size: the most calls in a batch.
        wait: the longest time for which a call waits for others, in seconds.

    Raises:
        InvalidInput: `size` or `wait` is out of range, or the method is a generator, has no parameters, or has `*args`
            or `**kwargs`.
        WrongType: The decorated object is not a function, or an option has the wrong type.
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
        kinds = [one.kind for one in read_signature(method).parameters.values()]
        if not kinds or inspect.Parameter.VAR_POSITIONAL in kinds or inspect.Parameter.VAR_KEYWORD in kinds:
            raise InvalidInput(f"{method.__qualname__} is batched, so it needs named parameters, which get lists")
        checked = _refusing_text(method)
        setattr(checked, BATCHED, batching)
        return cast(F, checked)

    if method is None:
        return decorate
    return decorate(method)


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

    if inspect.iscoroutinefunction(method):
        return wraps(method)(call_async)
    return wraps(method)(call)


def batching_of(method: object) -> Batching | None:
    batching = getattr(method, BATCHED, None)
    return batching if isinstance(batching, Batching) else None


class BatchedMethod:
    """A batched method of an instance. `name` is for messages."""

    def __init__(self, method: Callable[..., Any], name: str, batching: Batching) -> None:
        self.size, self.wait_s = batching
        self._method = method
        self._name = name
        self._signature = read_signature(method)
        parameters = self._signature.parameters.values()
        self._keywords = [one.name for one in parameters if one.kind is one.KEYWORD_ONLY]
        self._positional = len(parameters) - len(self._keywords)
        self._returns_tuple_of_results = False
        self._has_warned = False

    def item(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Item:
        """Match the arguments of one call to the parameters.

        Raises:
            TypeError: They do not fit the signature of the method.
        """
        if len(args) == self._positional and not kwargs and not self._keywords:
            return tuple(args)
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._name}(): {error}") from None
        bound.apply_defaults()
        return tuple(bound.arguments.values())

    def run(self, batch: Batch) -> None:
        """Answer each item of a batch.

        Raises:
            Interrupted: The replica is being ended.
        """
        attempts = self._attempts(batch)
        items = next(attempts)
        while items:
            items = attempts.send(self._try(items))

    async def run_async(self, batch: Batch) -> None:
        """Like `run`, for a method that may be async."""
        attempts = self._attempts(batch)
        items = next(attempts)
        while items:
            items = attempts.send(await self._try_async(items))

    def _try(self, items: Sequence[Item]) -> Result:
        try:
            return Result(self._call(items))
        except Interrupted:
            raise
        except BaseException as error:
            return Result(error=error)

    async def _try_async(self, items: Sequence[Item]) -> Result:
        try:
            value = self._call(items)
            if inspect.isawaitable(value):
                value = await value
            return Result(value)
        except Interrupted, GeneratorExit:
            raise
        except BaseException as error:
            if _is_cancelling():
                raise
            return Result(error=error)

    def _attempts(self, batch: Batch) -> Generator[Sequence[Item], Result]:
        """Yield the items of each call of the method, and receive its outcome. At the end, yield no items."""
        count = len(batch.items)
        outcome = yield batch.items
        if count == 1 or (outcome.error is None and not self._is_ambiguous(outcome.value, count)):
            for index, result in enumerate(self._split(outcome, count)):
                batch.answer(index, result)
            yield ()
        del outcome  # its traceback holds the memory of the failed attempt, such as a GPU's
        for index in range(count):
            try:
                item = batch.original(index)
            except Exception as error:
                batch.answer(index, Result(error=error))
            else:
                batch.answer(index, self._split((yield [item]), 1)[0])
        yield ()

    def _call(self, items: Sequence[Item]) -> Any:
        columns = [list(column) for column in zip(*items, strict=True)]
        keywords = dict(zip(self._keywords, columns[self._positional :], strict=True))
        return self._method(*columns[: self._positional], **keywords)

    def _is_ambiguous(self, returned: Any, count: int) -> bool:
        """Return whether a result has two readings, which agree only in a batch of one."""
        if splitting.may_be_columns(returned, count):
            return not self._returns_tuple_of_results
        if not splitting.has_shuffled_index(returned, count):
            return False
        if not self._has_warned:
            self._has_warned = True
            LOGGER.warning(
                "%s() returned a pandas object whose index and whose order assign the rows to different items, so "
                "each item of such a batch is run again alone. Return .reset_index(drop=True) if the order is right, "
                "or .sort_index() if the index is",
                self._name,
            )
        return True

    def _split(self, outcome: Result, count: int) -> list[Result]:
        """Return the outcome of each item, given that of the method."""
        if outcome.error is not None:
            return [outcome]
        returned = outcome.value
        values = splitting.by_position(returned)
        if values is not None and len(values) == count:
            if count == 1 and isinstance(returned, tuple):  # the number of columns would not follow the batch's size
                self._returns_tuple_of_results = True
            return [Result(error=value) if isinstance(value, HTTPException) else Result(value) for value in values]
        advice = "a batched method must return a list with one result for each item, in their order"
        found = f"an object of type {type(returned).__name__}"
        if values is not None:
            found = plural(len(values), "result")
        if isinstance(returned, tuple):
            advice += ". If the tuple holds columns, return list(zip(*columns))"
        message = f"{self._name}() returned {found} for a batch of {count}; {advice}"
        return [Result(error=InvalidInput(message)) for _ in range(count)]


def batched_methods(
    instance: object, names: Iterable[str], get_method: Callable[[str], Callable[..., Any]]
) -> dict[str, BatchedMethod]:
    """Return the batched ones among the methods of an instance, which `get_method` looks up."""
    cls = type(instance)
    methods = {}
    for name in names:
        batching = batching_of(getattr(cls, name, None))
        if batching is not None:
            methods[name] = BatchedMethod(get_method(name), f"{cls.__name__}.{name}", batching)
    return methods


def _is_cancelling() -> bool:
    import asyncio

    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
