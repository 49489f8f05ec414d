"""The results of calls on Dask and Ray, and their use as the inputs of other calls.

    small result:  worker --> program --> inside the dependant's pickle --> worker
    large result:  worker --> `Kept` by Dask or Ray --> their own dependency of the dependant --> worker
                                   '--> program, only in `result()`

A dependant waits in the program until its inputs are done. Dask and Ray cannot decide that moment, because they see
neither a task's exception nor its retries, nor the futures of other clients.

A task's result of 1 MiB or more is large, but those of `map` and of actors never are. These rules hold for it:

* It stays in Dask or Ray until the program reads it or drops its future.
* If it is lost with its worker, it is computed again, even if the program has read it. On Ray, `rerun=False` gives
  WorkerDied instead.
* Fetching it can fail after the future is done, so `exception()` may be None until `result()` has raised. A `timeout`
  allows the fetch at least a minute. A forked child cannot fetch, and Dask cannot in an `atexit` handler that runs
  after its own.
* Closing the client fetches it, unless the program has read it or passed it to a task. One that was only passed on then
  raises Closed.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, NamedTuple, Protocol, TypeVar

from zcluster.adapters.calls import Packed, dump_failure, dump_result, unpack
from zcluster.errors import Closed, NotSupported
from zcluster.tasks.client.backend import TaskFuture
from zcluster.tasks.client.inputs import Ending
from zcluster.tasks.shipping.payload import ATOMS
from zcluster.transport import liveness

T = TypeVar("T")

FETCH_S: Final = 60
"""The least time for fetching a large result. Programs expect a done future to answer even `result(timeout=0)`."""


class Keeper(Protocol):
    """A system that keeps large results."""

    def fetch(self, reference: Any) -> Future[bytes | BaseException]:
        """Begin to fetch a kept outcome. The future gives it, or the error that prevented that.

        Raises:
            Closed: The client has been closed.
        """


class Kept(NamedTuple):
    """A large result that Dask or Ray keeps for as long as its `reference` exists."""

    keeper: Keeper
    reference: Any


class CallbackThread:
    """Runs callbacks in order, in a thread where they may block and may call Dask or Ray."""

    def __init__(self) -> None:
        self._queue: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        threading.Thread(target=self._run, name="zcluster-callbacks", daemon=True).start()

    def call(self, callback: Callable[..., object], *arguments: Any) -> None:
        self._queue.put(partial(callback, *arguments))

    def close(self) -> None:
        self._queue.put(None)

    def _run(self) -> None:
        while (callback := self._queue.get()) is not None:
            try:
                callback()
            except BaseException:  # such as SystemExit in a done callback; every later result needs this thread
                logging.getLogger("concurrent.futures").exception("exception calling a callback")
            del callback  # it may hold the last reference to a result


class ResultFuture(TaskFuture[T]):
    """A future that can give its result to other calls as the task returned it, and fetches a large one on demand."""

    _encoded: bytes | Kept | None = None
    _is_unread = False  # the result is large, and `result` has not unpickled it yet
    _is_input = False
    _is_wanted = False
    _forks = 0  # of the process that can fetch the result
    _fetching: Future[bytes | BaseException] | None = None

    def succeed(self, result: Any, outcome: bytes | Kept | None) -> None:
        """Set the result, which is ignored if the outcome is kept. Do nothing if the future is done."""
        if self._begin_settling():
            self._is_unread = isinstance(outcome, Kept)
            self._forks = liveness.forks
            if self._is_unread or type(result) not in ATOMS:  # the program cannot change an atom
                self._encoded = outcome
            if self._is_wanted:
                self.want()
            self.set_result(result)

    def fail(self, error: BaseException) -> None:
        """Set the exception, or cancel the future for a CancelledError. Do nothing if the future is done."""
        if isinstance(error, CancelledError):
            super().cancel()
        if self._begin_settling():
            self.set_exception(error)

    def _begin_settling(self) -> bool:
        """Return whether the future still needs a result. Notify the waiters of a cancelled one, once."""
        with self._condition:
            return self._state in ("PENDING", "CANCELLED") and self.set_running_or_notify_cancel()

    def result(self, timeout: float | None = None) -> T:
        super().result(timeout)
        if self._is_unread:
            if timeout is not None:
                timeout = max(timeout, FETCH_S)
            self._read(timeout)
        return super().result()

    def _read(self, timeout: float | None) -> None:
        """Replace a large result by its value, or by the error that prevents that.

        Raises:
            TimeoutError: The result has not arrived within `timeout`.
        """
        try:
            result, error = unpack(self._fetch(timeout))
        except TimeoutError:
            raise
        except Exception as failure:
            result = None
            error = failure
        with self._condition:
            if self._is_unread:  # all threads get the same object
                self._result = result
                self._exception = error
                self._is_unread = False

    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        # asyncio calls `result` in its loop, which a fetch would block, and waits for ever if that call raises.
        is_awaited = getattr(fn, "__module__", None) == "asyncio.futures"
        if is_awaited:
            fn = partial(_call_after_reading, fn)
        super().add_done_callback(fn)

    def _fetch(self, timeout: float | None) -> bytes:
        """Return the pickled outcome, fetching it from Dask or Ray if it is kept there."""
        encoded = self._encoded
        if encoded is None:
            raise Closed(
                "this large result was an input of another task, and was freed when its client closed; "
                "call result() before you close the client"
            )
        if not isinstance(encoded, Kept):
            return encoded
        if self._forks != liveness.forks:
            raise NotSupported("a forked child cannot fetch a large result: call result() before the fork")
        fetching = self._fetching = self._fetching or encoded.keeper.fetch(encoded.reference)
        outcome = fetching.result(timeout)  # after a timeout, the next call takes up the same request
        self._fetching = None
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def want(self) -> None:
        """Announce a call of `result`, so that a large result is fetched early. Requests that overlap cost less."""
        self._is_wanted = True
        encoded = self._encoded
        if self._is_unread and self._fetching is None and isinstance(encoded, Kept):
            with suppress(Exception):  # `result` asks again, and raises it
                self._fetching = encoded.keeper.fetch(encoded.reference)

    def as_input(self, keeper: Keeper | None) -> bytes | Kept:
        """Return the result for a call on the system of `keeper`.

        Raises:
            Exception: Whatever `result` raises.
        """
        self._is_input = True
        encoded = self._encoded
        if encoded is None:
            return dump_result(self.result())
        if isinstance(encoded, Kept) and encoded.keeper is not keeper:
            return self._fetch(None)
        return encoded

    def leave_keeper(self, timeout: float) -> bool:
        """Fetch a kept result, unless it was read or was only an intermediate. Return False if the time ran out."""
        try:
            if self._is_unread and not self._is_input:
                self._encoded = self._fetch(timeout)
            else:
                self._encoded = None
        except Exception as error:
            self._encoded = dump_failure(Closed(f"the client closed before it had this large result: {error!r}"))
            return not isinstance(error, TimeoutError)
        return True


def _call_after_reading(callback: Callable[[Any], object], future: Any) -> None:
    """Call a done callback once `result` will not block. A large result is fetched first, in another thread."""

    def read_and_call() -> None:
        future._read(None)
        callback(future)

    if future._is_unread:
        threading.Thread(target=read_and_call, name="zcluster-fetch", daemon=True).start()
    else:
        callback(future)


def fetch_before_close(futures: Sequence[ResultFuture[Any]]) -> None:
    """Fetch the large results that the program may still read. Wait for a system that does not answer only once."""
    timeout = FETCH_S
    for future in futures:
        if not future.leave_keeper(timeout):
            timeout = 0


def input_error(failure: Ending | None) -> BaseException | None:
    """Return the error that ends a dependant, given `Dependencies.failure`."""
    if failure is None or isinstance(failure, BaseException):
        return failure
    return CancelledError()


def with_inputs(packed: Packed, keeper: Keeper | None) -> tuple[bytes, list[Any]]:
    """Return the arguments of `calls.run_call` for a call whose inputs have results.

    Raises:
        Unpicklable: The result of an input cannot be pickled.
        Closed: The client that keeps an input's result has been closed.
    """
    if not packed.futures:
        return packed.join([]), packed.scattered
    outcomes: list[bytes | None] = []  # None for each result that the system passes on itself
    references = list(packed.scattered)
    for future in packed.futures:
        result = _as_input(future, keeper)
        if isinstance(result, Kept):
            outcomes.append(None)
            references.append(result.reference)
        else:
            outcomes.append(result)
    return packed.join(outcomes), references


def _as_input(future: Future[Any], keeper: Keeper | None) -> bytes | Kept:
    """Return the result of any done future, in the form in which a call on the system of `keeper` gets it."""
    if isinstance(future, ResultFuture):
        return future.as_input(keeper)
    return dump_result(future.result())
