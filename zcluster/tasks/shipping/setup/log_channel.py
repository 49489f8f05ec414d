"""Carry log records from a runner to the handlers of its program.

    runner: send, send, ..., flush at the end of the task  --stream socket-->  program: a thread for each runner
                                                           <--one byte: all of these have been handled--

So a task's records are handled before its result is seen, and a task that logs faster than the handlers write is slowed
down. No record is dropped. A message is its length (u32) and a pickle; an empty message asks for the confirmation.

Not here: which records take this way (`logs`).
"""

import logging
import pickle
import socket
import sys
import threading
import time
import weakref
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.host import platform
from zcluster.host.platform import peers
from zcluster.transport import liveness

_LENGTH_BYTES: Final = 4
_PLAIN: Final = frozenset((str, int, float, bool, bytes, type(None)))
_ACCEPT_AGAIN_S: Final = 0.5
_default_formatter: Final = logging.Formatter()


class Token(NamedTuple):
    """Names a handler or a logger of some process."""

    address: str
    number: int


# -- records as data ---------------------------------------------------------------------------------------------------
class _Shown:
    """Stands for an attribute of a record that cannot be pickled, with its `str` and `repr`."""

    def __init__(self, value: object) -> None:
        try:
            self._text, self._repr = str(value), repr(value)
        except Exception:
            self._text = self._repr = object.__repr__(value)

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return self._repr


class _Packed(NamedTuple):
    """A value that is pickled by itself, so that a failure on either side costs only this value."""

    data: bytes
    fallback: object


def _pack(value: object, fallback: object) -> _Packed:
    try:
        return _Packed(pickle.dumps(value, 5), fallback)
    except Exception:
        return _Packed(b"", fallback)


def _unpack(value: object) -> object:
    if type(value) is not _Packed:
        return value
    try:
        return pickle.loads(value.data)
    except Exception:
        return value.fallback


def _attributes(record: logging.LogRecord) -> dict[str, Any]:
    """Return the record's attributes in a form that pickles.

    Raises:
        Exception: Whatever formatting its message raises.
    """
    attributes = dict(vars(record))
    args, exc_info = attributes.pop("args"), attributes.pop("exc_info")
    if args and not (type(args) is tuple and all(type(one) in _PLAIN for one in args)):
        attributes["msg"], args = record.getMessage(), ()
    packed = {name: one if type(one) in _PLAIN else _pack(one, _Shown(one)) for name, one in attributes.items()}
    packed["args"], packed["exc_info"] = args, None
    if exc_info:  # a traceback does not pickle; formatters use its text where the record has one
        packed["exc_text"] = record.exc_text or _default_formatter.formatException(exc_info)
        packed["exc_info"] = _pack((*exc_info[:2], None), None)
    return packed


# -- in a runner -------------------------------------------------------------------------------------------------------
_connections: dict[str, socket.socket] = {}
_sending = threading.RLock()
unconfirmed: Final[set[str]] = set()
"""Addresses to which records were sent since the last `flush`."""


def send(token: Token, record: logging.LogRecord, *, filtered: bool, text: str | None = None) -> None:
    """Hand a record to the program.

    Args:
        filtered: the handler's filters have passed the record already.
        text: the record as the handler's formatter gives it, if that is known.

    Raises:
        OSError: If it cannot be reached.
    """
    message = pickle.dumps((token.number, _attributes(record), filtered, text), 5)
    with _sending:
        # Out of the table while in use: after an exception, half a message may have been sent.
        connection = _connections.pop(token.address, None) or peers.connect(token.address, stream=True)
        try:
            connection.sendall(len(message).to_bytes(_LENGTH_BYTES, "little") + message, platform.SEND_FLAGS)
        except BaseException:
            connection.close()
            raise
        _connections[token.address] = connection
        unconfirmed.add(token.address)


def flush() -> None:
    """Wait until the program has handled the records that were sent."""
    with _sending:
        while unconfirmed:
            connection = _connections.get(unconfirmed.pop())
            if connection is not None:
                with suppress(OSError):  # the program has exited
                    connection.sendall(bytes(_LENGTH_BYTES), platform.SEND_FLAGS)
                    connection.recv(1)


# -- in the program ----------------------------------------------------------------------------------------------------
address = peers.new_address("log")
"""Where this process accepts records, once `listen` has been called."""
receivers: Final[weakref.WeakValueDictionary[int, logging.Handler | logging.Logger]] = weakref.WeakValueDictionary()
"""The handlers and loggers of this process, by the numbers of their tokens."""
_sockets: Final[set[socket.socket]] = set()
_starting = threading.Lock()


def listen() -> None:
    """Start accepting records. Idempotent.

    Raises:
        OSError: The listening socket cannot be opened.
    """
    with _starting:
        if not _sockets:
            listener = peers.listen(address, stream=True)
            _sockets.add(listener)
            threading.Thread(target=_accept, args=(listener,), name="zcluster-logging", daemon=True).start()


def _accept(listener: socket.socket) -> None:
    while True:
        try:
            runner = peers.accept(listener)
        except OSError:  # no descriptor left, perhaps for a moment
            time.sleep(_ACCEPT_AGAIN_S)
            continue
        if runner is not None:
            _sockets.add(runner)
            try:
                threading.Thread(target=_serve, args=(runner,), name="zcluster-logging", daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down, and may be waiting for this runner's task
                _serve(runner)


def _serve(runner: socket.socket) -> None:
    # A buffered reader would hold its lock while it waits, and a forked child could not close it.
    received = bytearray()
    with runner, suppress(OSError):
        while data := runner.recv(1 << 16):
            received += data
            while len(received) >= (end := _LENGTH_BYTES + int.from_bytes(received[:_LENGTH_BYTES], "little")):
                message = received[_LENGTH_BYTES:end]
                del received[:end]
                if message:
                    _deliver(message)
                else:
                    runner.send(b"\0", platform.SEND_FLAGS)
    _sockets.discard(runner)


def _deliver(message: bytearray) -> None:
    """Rebuild a runner's record, and pass it to the handler or logger that it names. Errors are only reported."""
    try:
        number, attributes, filtered, text = pickle.loads(message)
        record = logging.LogRecord.__new__(logging.LogRecord)
        vars(record).update((name, _unpack(value)) for name, value in attributes.items())
        receiver = receivers.get(number)
        if filtered and isinstance(receiver, logging.Handler):
            _emit(receiver, record, text)
        elif receiver is not None:
            receiver.handle(record)
    except Exception:  # of the program's filter or handler; later records must still arrive
        threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))


def _emit(handler: logging.Handler, record: logging.LogRecord, text: str | None) -> None:
    """Emit a record that has been filtered, and perhaps formatted, in the runner."""
    handler.acquire()
    try:
        if text is not None:  # other threads format only with the handler's lock
            vars(handler)["format"] = lambda one: text if one is record else type(handler).format(handler, one)
        handler.emit(record)
    finally:
        if text is not None:
            del vars(handler)["format"]
        handler.release()


def _after_fork() -> None:
    """A forked child has its own address and its own connections."""
    global address, _sending, _starting
    address, _sending, _starting = peers.new_address("log"), threading.RLock(), threading.Lock()
    for inherited in (*_sockets, *_connections.values()):
        inherited.close()
    for table in (_sockets, _connections, unconfirmed):
        table.clear()


liveness.after_fork(_after_fork)
