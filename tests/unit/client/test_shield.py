"""Where and when a signal handler runs, and what a program sees of the wrappers."""

import asyncio
import signal
import time
import traceback

import pytest

from zcluster.client import shield
from zcluster.client.shield import SignalArrived, interruptible, shielded, shielded_with_undo, sleep_until_signal


@pytest.fixture
def events():
    """The handler of SIGUSR1 appends "handled" to this list, and that of SIGUSR2 raises KeyError."""
    events = []

    def fail(number, frame):
        raise KeyError

    earlier = signal.signal(signal.SIGUSR1, lambda number, frame: events.append("handled"))
    earlier_second = signal.signal(signal.SIGUSR2, fail)
    yield events
    signal.signal(signal.SIGUSR1, earlier)
    signal.signal(signal.SIGUSR2, earlier_second)


def test_a_handler_runs_when_the_outermost_shield_ends(events):
    @shielded
    def outer():
        shielded(signal.raise_signal)(signal.SIGUSR1)
        events.append("outer ends")

    outer()
    assert events == ["outer ends", "handled"]


def test_a_handler_runs_before_and_during_an_interruptible_call(events):
    def inner():
        events.append("inner begins")
        signal.raise_signal(signal.SIGUSR1)
        events.append("inner ends")

    @shielded
    def outer():
        signal.raise_signal(signal.SIGUSR1)
        interruptible(inner)

    outer()
    assert events == ["handled", "inner begins", "handled", "inner ends"]


def test_a_signal_ends_a_sleep_before_its_handler_runs(events):
    @shielded
    def outer():
        with pytest.raises(SignalArrived):
            sleep_until_signal(signal.raise_signal, signal.SIGUSR1)
        events.append("awake")

    outer()
    assert events == ["awake", "handled"]


def test_a_handler_that_raises_holds_back_no_other(events):
    @shielded
    def outer():
        signal.raise_signal(signal.SIGUSR2)
        signal.raise_signal(signal.SIGUSR1)

    with pytest.raises(KeyError):
        outer()
    assert events == ["handled"]


def test_a_result_is_given_back_if_a_deferred_handler_raises(events):
    @shielded_with_undo(list.append)
    def take(owner):
        signal.raise_signal(signal.SIGUSR2)
        return "result"

    with pytest.raises(KeyError):
        take(events)
    assert events == ["result"]


def test_a_second_ctrl_c_ends_a_shielded_call_that_hangs(monkeypatch):
    monkeypatch.setattr(shield, "IMPATIENT_S", 0)
    reached = []

    @shielded
    def hang():
        for press in range(3):
            reached.append(press)
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        hang()
    assert reached == [0, 1]


def test_a_program_sees_its_own_handlers_and_tracebacks(events):
    shielded(time.time)()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert signal.signal(signal.SIGUSR1, print) is not None
    assert signal.signal(signal.SIGUSR1, signal.SIG_IGN) is print
    assert signal.getsignal(signal.SIGUSR1) is signal.SIG_IGN
    with pytest.raises(KeyError) as raised:
        signal.raise_signal(signal.SIGUSR2)
    assert {frame.filename for frame in traceback.extract_tb(raised.tb)} == {__file__}


def test_asyncio_still_turns_ctrl_c_into_a_cancellation(events):
    async def main():
        try:
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            events.append("cancelled")
            raise

    shielded(time.time)()
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert events == ["cancelled"]
