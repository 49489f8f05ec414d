"""The static types of `submit` and `map`.

The types of `map` check the function's parameters against up to four iterables. Python can only express this with
overloads, which are written here once for blocking maps and once for async maps.
"""

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Protocol, TypedDict, TypeVar, Unpack, cast, overload

T = TypeVar("T")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
Inputs = Future[Any] | Iterable[Future[Any]] | Mapping[Any, Future[Any]]
"""An argument of `submit` that is or contains futures."""


class AsyncMapOptions(TypedDict, total=False):
    """The keywords of `AsyncClient.map`."""

    timeout: float | None
    chunksize: int | None


class MapOptions(AsyncMapOptions, total=False):
    """The keywords of `Client.map` and `Executor.map`."""

    buffersize: int | None
    progress: bool


class MapMethod(Protocol):
    @overload
    def __call__(
        self, function: Callable[[A], T], first: Iterable[A], /, **options: Unpack[MapOptions]
    ) -> Iterator[T]: ...
    @overload
    def __call__(
        self, function: Callable[[A, B], T], first: Iterable[A], second: Iterable[B], /, **options: Unpack[MapOptions]
    ) -> Iterator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[[A, B, C], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        /,
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[[A, B, C, D], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        fourth: Iterable[D],
        /,
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[..., T],
        first: Iterable[Any],
        second: Iterable[Any],
        third: Iterable[Any],
        fourth: Iterable[Any],
        fifth: Iterable[Any],
        /,
        *more: Iterable[Any],
        **options: Unpack[MapOptions],
    ) -> Iterator[T]: ...


class AsyncMapMethod(Protocol):
    @overload
    def __call__(
        self, function: Callable[[A], T], first: Iterable[A], /, **options: Unpack[AsyncMapOptions]
    ) -> AsyncGenerator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[[A, B], T],
        first: Iterable[A],
        second: Iterable[B],
        /,
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[[A, B, C], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        /,
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[[A, B, C, D], T],
        first: Iterable[A],
        second: Iterable[B],
        third: Iterable[C],
        fourth: Iterable[D],
        /,
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T]: ...
    @overload
    def __call__(
        self,
        function: Callable[..., T],
        first: Iterable[Any],
        second: Iterable[Any],
        third: Iterable[Any],
        fourth: Iterable[Any],
        fifth: Iterable[Any],
        /,
        *more: Iterable[Any],
        **options: Unpack[AsyncMapOptions],
    ) -> AsyncGenerator[T]: ...


def typed_map(method: Callable[..., Iterator[Any]]) -> MapMethod:
    """Give a `map` method its overloads for type checkers. The method itself is returned unchanged."""
    return cast(MapMethod, method)


def typed_async_map(method: Callable[..., AsyncGenerator[Any]]) -> AsyncMapMethod:
    """Give an async `map` method its overloads for type checkers. The method itself is returned unchanged."""
    return cast(AsyncMapMethod, method)
