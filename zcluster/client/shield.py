"""Defer signal handlers while a thread is inside the client, until the call sleeps or returns.

The problem. Python runs a signal handler between any two instructions of the main thread: for example between receiving
a message and recording it. A handler that raised there, or that called the client, would find half-changed state. Yet a
handler must not be deferred for long, or Ctrl-C would seem to have no effect. So the following markers assign each
stretch of code to one `_Place`:

    @shielded            handlers are deferred during this function, and run when the outermost one returns
    interruptible        handlers run at once during this call, as in any other code
    run_users_code       handlers run at once, and their exceptions are not mistaken for failures of the users' code
    sleep_until_signal   a signal ends this call with `SignalArrived`, so that the caller can prepare for the handler

Why the markers are stack frames. A nesting counter would have to be decremented in a `finally` block. An exception can
interrupt that block, and handlers would then be deferred for ever. A frame, in contrast, always leaves the stack. So
when a signal arrives, the stack is searched for the innermost marker. This also gives each greenlet shields of its own.

Why a shield begins with its frame. Python can run a handler before a function's first line. A handler that raised at
the start of an `__exit__` method would skip that whole method. So an `__exit__` method must itself be `@shielded`.

Why a shield ends before its frame does. The last thing that a shield does is to run the deferred handlers. A signal
that was deferred after that point would wait until the next client call. So before it runs the handlers, the shield
sets its local variable `_has_ended`, which stops further deferrals.

Why `_signal` is patched. Checking for new handlers at each call would cost a tenth of a task's round trip. Instead, the
main thread's first shielded call wraps each Python handler in a `_Deferring`, and replaces `signal` and `getsignal` in
the module `_signal`. From then on `signal.signal` wraps a new handler, and both functions return the program's
unwrapped handlers. Closing the last client on the main thread normally undoes this (see `_uninstall`), until the next
shielded call.

A finalizer, and an exception that another thread sends, cannot be deferred. `Channel` deals with both.

What a program can rely on. During a blocking call of the client, a handler runs while the call waits, while it runs the
program's code, or when it returns. The handler may be up to 10 ms late, or rarely a second. The program's code
includes its callbacks and iterators, the pickling of arguments and the unpickling of results.
  * A signal or log handler may call the client. If the handler's call would have to wait for the interrupted call,
    because both use the same lock, reader or group, it raises Conflict.
  * If a call is interrupted by a handler's exception or by gevent's `Timeout`, a write is applied once or not at all,
    perhaps a little later. An interrupted `acquire` holds no lock, and the end of a `with` block still ends its lock,
    lease, registration or watch. Watches, readers and groups lose no item. `client.wait()` and `client.as_completed()`
    are safe against such interruptions, but the functions of the same names in `concurrent.futures` are not.
  * `__del__` may use the store, and submit tasks and calls. If the finalizer has interrupted the client, waiting for
    the results of those tasks and calls raises Conflict. A finalizer must not read a watch that its thread may be
    reading. If a finalizer has interrupted a method of a replicated object, the finalizer's calls of replicated objects
    raise NotSupported.

Handlers are deferred for the whole duration of the following work. Only a repeated Ctrl-C, at least one second after
the first, interrupts this work:
  * pickling a task's function and globals, a scattered value, later items of a collection in `map`, or an object's
    snapshots and checks;
  * reading the program's own modules, except that SIGINT and SIGTERM interrupt it (see `shipping.waits`);
  * unpickling a result that holds an object of `multiprocessing`;
  * log handlers for the warnings of groups, objects and job listings.

An exception from another thread (`PyThreadState_SetAsyncExc`) cannot be delayed:
  * The store's client reconnects and keeps its leases. Other threads' writes may raise Unknown, and watches may raise
    Compacted.
  * A lock may stay held until the thread ends, and a task or an actor's call may stay unanswered.
  * Python can hang if the exception arrives while a call is connecting and starting a thread.
  * In Python 3.14, any `with lock:` may fail to release its lock (https://github.com/python/cpython/issues/148874). The
    store's reads and writes, the reads of streams and the closing of their connection recover from this. Calls such as
    `submit` can leave other threads hanging.
"""

import _signal  # type: ignore[import-not-found]  # `signal` looks its functions up here at each call
import ctypes
import enum
import functools
import os
import queue
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final, NamedTuple, TypeVar, cast

from zcluster.errors import Conflict
from zcluster.host.guest import modules
from zcluster.host.guest.leaving import after_last_client
from zcluster.host.guest.threads import wait_checking_signals
from zcluster.host.platform.clock import monotonic

F = TypeVar("F", bound=Callable[..., Any])
SignalHandler = Callable[[int, FrameType | None], Any]

IMPATIENT_S: Final = 1.0
"""A second Ctrl-C is handled at once if the first has been deferred for this long.

That can happen during a `__reduce__` that never returns, for example.
"""


_loaded_modules: Final = sys.modules
_set_handler: Final = _signal.signal
_get_handler: Final = _signal.getsignal


class SignalArrived(BaseException):
    """Ends `sleep_until_signal`. The caller must then call `run_deferred`."""


class _HandlerRaised(BaseException):
    """Carries a handler's exception past each `except Exception` to `run_users_code`."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


class _Place(enum.Enum):
    """The kind of code that a thread is running when a signal arrives."""

    OPEN = enum.auto()
    """The handler runs at once."""
    USERS_CODE = enum.auto()
    """The handler runs at once, and its exception travels in a `_HandlerRaised`."""
    SHIELDED = enum.auto()
    """The handler is deferred."""
    ASLEEP = enum.auto()
    """The handler is deferred, and the sleep ends."""


class _Arrival(NamedTuple):
    """A signal whose handler has been deferred."""

    handler: SignalHandler
    frame: FrameType | None
    arrived_at: float


class _Witness(threading.local):
    """Records the exceptions of signal handlers, so that a caller sees them even if users' code catches them.

    Attributes:
        is_watching: The exceptions are being recorded.
        raised: The latest exception that a handler has raised while `is_watching` was set.
        handlers_running: The number of handlers that have begun and not ended.
    """

    is_watching = False
    raised: BaseException | None = None
    handlers_running = 0


witness: Final = _Witness()
_deferred: Final[dict[tuple[int, int], _Arrival]] = {}
"""The waiting signals by (thread, signal number). Only under gevent can there be several threads."""
_is_installed = False
lock_checks: Final[list[Callable[[], bool]]] = []
"""Functions that tell whether this thread holds a lock of the client.

Users' code that runs under such a lock stays shielded.
"""

os.register_at_fork(after_in_child=_deferred.clear)


# -- marking code -----------------------------------------------------------------------------------------------------
def shielded[F: Callable[..., Any]](function: F) -> F:
    """Defer signal handlers while `function` runs.

    The function may block for long only in `interruptible`, `sleep_until_signal` or `Channel.wait`.
    """

    @functools.wraps(function)
    def shield(*args: Any, **kwargs: Any) -> Any:
        try:
            if not _is_installed:
                _install()
            if modules.newest not in _loaded_modules:
                modules.restore()
            if kwargs:
                return function(*args, **kwargs)
            return function(*args)  # saves copying an empty dictionary
        finally:
            _has_ended = True  # read by `_place_of`
            if _deferred:
                _run_deferred_if_allowed()

    return cast("F", shield)


def shielded_with_undo(undo: Callable[[Any, Any], object]) -> Callable[[F], F]:
    """Like `shielded`, for a method whose result must not be lost, such as a lock or the next item of an iterator.

    Args:
        undo: Called with the object and the result, if a deferred handler raises after the method has returned.
    """
    shielded_undo = shielded(undo)

    def decorate(method: F) -> F:
        @shielded
        def keep_result(results: list[Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
            results.append(method(*args, **kwargs))
            return results[0]

        @functools.wraps(method)
        def shield(*args: Any, **kwargs: Any) -> Any:
            results: list[Any] = []
            try:
                return keep_result(results, args, kwargs)
            except BaseException:
                if results:
                    shielded_undo(args[0], results[0])
                raise

        return cast("F", shield)

    return decorate


def interruptible[**P, T](function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Call `function` with signal handlers running at once, beginning with those that have been deferred."""
    if _deferred:
        run_deferred()
    return function(*args, **kwargs)


def run_users_code[T](function: Callable[..., T], *args: Any) -> T:
    """Call `function`, which runs code such as a `__reduce__` or a callback, with signal handlers running at once.

    This call raises a handler's exception, even if `function` has an `except Exception`. The caller must not lose any
    work or state when that happens. Handlers are still deferred if the thread holds a lock of the client.
    """
    try:
        return _call_users_code(function, args)
    except _HandlerRaised as carrier:
        error = carrier.error
    try:
        raise error
    finally:
        del error  # breaks a cycle with the traceback


def _call_users_code[T](function: Callable[..., T], args: tuple[Any, ...]) -> T:
    if _deferred:
        _run_deferred_if_allowed()
    return function(*args)


def _run_deferred_if_allowed() -> None:
    place = _place_of(sys._getframe())
    if place is _Place.OPEN:
        run_deferred()
    elif place is _Place.USERS_CODE:
        _carry_exception(run_deferred)


def _carry_exception(run: Callable[..., None], *args: Any) -> None:
    try:
        run(*args)
    except (Exception, SystemExit) as error:
        raise _HandlerRaised(error) from None


def sleep_until_signal[T](sleep: Callable[..., T], *args: Any) -> T:
    """Call `sleep`, whose result must be harmless to lose.

    Raises:
        SignalArrived: A handler has been deferred, before the call or during it.
    """
    if _deferred and _waiting_signals():
        raise SignalArrived
    return sleep(*args)


def is_asked_to_stop() -> bool:
    """Return whether this thread has deferred a handler of SIGINT or SIGTERM."""
    return bool(_deferred) and any(number in (_signal.SIGINT, _signal.SIGTERM) for _, number in _waiting_signals())


def run_deferred() -> None:
    """Run the handlers that this thread has deferred. If one handler raises, the others still run."""
    for key in _waiting_signals():
        arrival = _deferred.pop(key, None)
        if arrival is None:  # an earlier handler has called the client, and that call has run this handler
            continue
        try:
            _run_handler(arrival.handler, key[1], arrival.frame)
        except BaseException:
            run_deferred()
            raise


@contextmanager
def suppress_own_errors() -> Iterator[None]:
    """Like `suppress(Exception)`, but raise what a signal handler has raised during the block."""
    with noting_handlers():
        with suppress(Exception):
            yield
        if witness.raised is not None:
            raise witness.raised


@contextmanager
def noting_handlers() -> Iterator[None]:
    """Record in `witness.raised` any exception that a signal handler raises during the block.

    The calling code must be shielded.
    """
    was_watching = witness.is_watching
    earlier = witness.raised
    witness.is_watching = True
    witness.raised = None
    try:
        yield
    finally:
        witness.is_watching = was_watching
        if earlier is not None or not was_watching:
            witness.raised = earlier


def reentered(what: str) -> Conflict:
    """Return the error for a call that cannot be served, because its thread is in the middle of another call."""
    return Conflict(
        f"{what} is not possible here, because this thread was interrupted in the middle of another zcluster call, "
        "by a finalizer (`__del__`), a signal handler or a log handler. Nothing was changed. Set a flag there and "
        "make the call afterwards, or make it on another thread"
    )


def start_thread(thread: threading.Thread) -> None:
    """Start a thread from shielded code.

    With gevent, `Thread.start` waits for the new greenlet, and a `Timeout` could interrupt that wait. So a separate
    greenlet calls `start`.
    """
    if _has_green_threads():
        sys.modules["gevent"].spawn(thread.start)
    else:
        thread.start()


def _has_green_threads() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


class ThreadWakeup:
    """An event for one sleeping thread.

    Unlike `threading.Event`, it has no lock on which a signal handler could deadlock.

    The sleeper calls `clear`, checks its condition, and then calls `wait`. An interrupted wait therefore loses nothing.
    """

    __slots__ = ("_tokens",)

    def __init__(self) -> None:
        self._tokens: queue.SimpleQueue[None] = queue.SimpleQueue()

    def is_set(self) -> bool:
        return not self._tokens.empty()

    def set(self) -> None:
        """End the current or the next wait. Any thread may call this."""
        self._tokens.put(None)

    def clear(self) -> None:
        with suppress(queue.Empty):
            while self.is_set():
                self._tokens.get_nowait()

    def wait(self, seconds: float | None = None) -> bool:
        """Return whether the event was set within `seconds`."""
        return wait_checking_signals(self._take_token, seconds)

    def _take_token(self, seconds: float | None) -> bool:
        try:
            self._tokens.get(timeout=seconds)
        except queue.Empty:
            return False
        return True


_SHIELD_CODE: Final = shielded(reentered).__code__
_OPEN_CODES: Final = (interruptible.__code__, run_deferred.__code__, _carry_exception.__code__)


def _place_of(frame: FrameType | None) -> _Place:
    """Return the `_Place` of the innermost marker function on the stack, searching outward from `frame`."""
    while frame is not None:
        code = frame.f_code
        if code is _SHIELD_CODE and "_has_ended" not in frame.f_locals:
            return _Place.SHIELDED
        if code is _call_users_code.__code__ and not any(holds_lock() for holds_lock in lock_checks):
            return _Place.USERS_CODE
        if code is sleep_until_signal.__code__:
            return _Place.ASLEEP
        if code in _OPEN_CODES:
            return _Place.OPEN
        frame = frame.f_back
    return _Place.OPEN


def _waiting_signals() -> list[tuple[int, int]]:
    thread = threading.get_ident()
    return [key for key in list(_deferred) if key[0] == thread]


# -- wrapping handlers ------------------------------------------------------------------------------------------------
class _Deferring:
    """Stands in for one of the program's signal handlers."""

    __slots__ = ("handler",)

    def __init__(self, handler: SignalHandler) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        place = _place_of(sys._getframe().f_back)
        key = (threading.get_ident(), number)
        now = monotonic()
        earlier = _deferred.get(key)
        is_impatient = number == _signal.SIGINT and earlier is not None and now - earlier.arrived_at >= IMPATIENT_S
        if place is _Place.USERS_CODE:
            _deferred.pop(key, None)
            _carry_exception(_run_handler, self.handler, number, frame)
            return
        if place is _Place.OPEN or is_impatient:
            _deferred.pop(key, None)
            try:
                _run_handler(self.handler, number, frame)
            except BaseException as error:
                _hide_this_frame(error)
                raise
            return
        if earlier is None:  # as in the kernel, repeats of a pending signal are merged into one
            _deferred[key] = _Arrival(self.handler, frame, now)
        if place is _Place.ASLEEP:
            raise SignalArrived


def _run_handler(handler: SignalHandler, number: int, frame: FrameType | None) -> None:
    handlers_running = witness.handlers_running
    try:
        witness.handlers_running = handlers_running + 1
        handler(number, frame)
    except BaseException as error:
        if witness.is_watching:
            witness.raised = error
        _hide_this_frame(error)
        raise
    finally:
        witness.handlers_running = handlers_running


def _hide_this_frame(error: BaseException) -> None:
    """Remove the catching frame from a traceback, so that a Ctrl-C in the program's code shows no zcluster frames."""
    if error.__traceback__ is not None:
        error.__traceback__ = error.__traceback__.tb_next


def _unwrapped(handler: Any) -> Any:
    if type(handler) is _Deferring:
        return handler.handler
    return handler


def _signal_wrapping(number: int, handler: Any, /) -> Any:
    """Do `_signal.signal`, with a `_Deferring` around a Python handler."""
    if callable(handler):
        handler = _Deferring(_unwrapped(handler))
    return _unwrapped(_set_handler(number, handler))


def _getsignal_unwrapping(number: int, /) -> Any:
    """Do `_signal.getsignal`, and return the program's own handler."""
    return _unwrapped(_get_handler(number))


def _install() -> None:
    """Wrap all present and future handlers.

    This does nothing outside the main thread. If it is interrupted, the next shielded call repeats it.
    """
    global _is_installed
    if threading.get_ident() != threading.main_thread().ident:
        return
    _signal.getsignal = _getsignal_unwrapping
    _signal.signal = _signal_wrapping
    for number in sorted(_signal.valid_signals()):
        handler = _get_handler(number)
        if callable(handler) and type(handler) is not _Deferring:
            _replace_handler(number, _Deferring(handler))
    _is_installed = True


@after_last_client
def _uninstall() -> None:
    """Undo `_install`, unless a call may still rely on it, or another library has patched `_signal` since."""
    global _is_installed
    if threading.get_ident() != threading.main_thread().ident or _has_green_threads() or _is_inside_call():
        return
    if _signal.signal is not _signal_wrapping or _signal.getsignal is not _getsignal_unwrapping:
        return
    try:
        _is_installed = False
        for number in _signal.valid_signals():
            handler = _get_handler(number)
            if type(handler) is _Deferring:
                _replace_handler(number, handler.handler)
        if not _is_installed:  # a handler that has used a client meanwhile has run `_install` again
            _signal.signal, _signal.getsignal = _set_handler, _get_handler
    finally:
        _is_installed = False


def _is_inside_call() -> bool:
    """Return whether any shield is on the stack, as when a signal handler closes the client."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not _SHIELD_CODE:
        frame = frame.f_back
    return frame is not None


def _replace_handler(number: int, handler: SignalHandler) -> None:
    """Set the Python handler, but preserve the kernel's `sigaction` for the signal.

    This keeps the effect of `siginterrupt`, and any handler that a C library has installed.
    """
    sigaction = ctypes.PyDLL(None).sigaction
    action = (ctypes.c_uint64 * 32)()  # large enough for a `struct sigaction`
    sigaction(number, None, action)
    try:
        _set_handler(number, handler)
    except ValueError as error:
        # Python refuses to set a handler in a subinterpreter, or on a thread that `threading` mistakes for the main
        # thread. That is harmless, since no handler runs there. A ValueError that a signal handler has raised has a
        # deeper traceback, and must propagate.
        if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
            raise
    finally:
        sigaction(number, action, None)
