"""The interface between a `Pool` and the backend that runs its calls."""

from collections.abc import Callable
from typing import Any, Protocol

from zcluster.multiprocessing._pool.results import Receiver


class Backend(Protocol):
    """It gives each call's outcome to the call's receiver, and calls `Feeder.wake` when it may have room again.

    Attributes:
        count: the number of workers.
        processes: their `Process` objects, or placeholders.
    """

    count: int
    processes: list[Any]

    def prepare(self, function: Callable[..., Any]) -> Any:
        """Return what stands for a request's function in `send` and `send_chunk`. The submitting thread calls this."""

    def send(self, receiver: Receiver, index: int, function: Callable[..., Any], args: Any, keywords: Any) -> None:
        """Pickle a call now, because an input may change its item afterwards. An error becomes the call's outcome."""

    def send_chunk(
        self, receiver: Receiver, index: int, function: Callable[..., Any], items: tuple[Any, ...], are_tuples: bool
    ) -> None:
        """Like `send`, for calls that share a pickle, end at their first error, and give one list."""

    def has_room(self, bytes_max: int) -> bool:
        """Return whether the unfinished calls are smaller than `bytes_max`, or too few to keep the workers busy."""

    def attend(self, is_over: Callable[[], bool]) -> None:
        """Note that this thread will wait for a result. The thread may work for the backend until `is_over()`."""

    def close(self) -> None:
        """Release the workers after the last outcome. No further call will come."""

    def abandon(self) -> None:
        """Like `terminate`, without waiting. A finalizer calls this, in whichever thread."""

    def terminate(self) -> None:
        """Stop the calls, and release the workers."""

    def join(self) -> None:
        """After `close` or `terminate`, wait until the workers are released."""
