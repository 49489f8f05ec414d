"""Let SIGTERM and SIGHUP end a command as Ctrl-C does, so that it cleans up first."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

Handler = Callable[[int, FrameType | None], object]


def _interrupt(number: int, frame: FrameType | None) -> None:
    """Call the current handler of SIGINT: an event loop has its own, which cancels instead of raising."""
    handler = signal.getsignal(signal.SIGINT)
    (handler if callable(handler) else signal.default_int_handler)(number, frame)


@contextmanager
def on_termination(handler: Handler = _interrupt) -> Iterator[None]:
    """Handle both signals while the block runs. One that the caller ignores, as `nohup` does, stays ignored."""
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) != signal.SIG_IGN]
    previous = {number: signal.signal(number, handler) for number in numbers}
    try:
        yield
    finally:
        for number, before in previous.items():
            signal.signal(number, before)
