"""Users' code during which a signal arrives. Its handler raises, so the code ends early unless the handler waits."""

import os
import signal
from contextlib import contextmanager

import pytest

_armed = []
_finished = []


class TimeIsUpError(Exception):
    pass


def send_signal(*_):
    """Send one signal in each `interrupted_at_once` block."""
    if os.getpid() in _armed:
        _armed.clear()
        signal.raise_signal(signal.SIGUSR1)
        _finished.append(True)
    return "whole"


class SignalsWhenUnpickled:
    def __reduce__(self):
        return send_signal, ()


class SignalsWhenPickled:
    def __reduce__(self):
        return str, (send_signal(),)


class Source:
    def make(self, *_):
        return SignalsWhenUnpickled()

    def generate(self):
        yield SignalsWhenUnpickled()
        yield "last"


@contextmanager
def interrupted_at_once(client):
    """Expect that a handler runs inside `send_signal`, can use the client, and that the block raises its error."""

    def time_is_up(number, frame):
        client.kv.put("handled", b"1")
        assert client.submit(len, [1, 2]).result() == 2
        raise TimeIsUpError

    earlier = signal.signal(signal.SIGUSR1, time_is_up)
    _finished.clear()
    _armed.append(os.getpid())
    try:
        with pytest.raises(TimeIsUpError):
            yield
    finally:
        _armed.clear()
        signal.signal(signal.SIGUSR1, earlier)
    assert not _finished
