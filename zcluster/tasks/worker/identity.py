"""Give each runner of a `Pool` the name, number and daemon flag that a process of the standard pool would have.

`multiprocessing` numbers all children of a program with one counter, so a new runner must ask its program for these
attributes.

On a private cluster, the runner also gets the program's standard output and error, unless the program has replaced
those streams. The calls then write to them directly, as in the standard pool.
"""

import os
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final

import msgspec

from zcluster.host.platform import peers
from zcluster.tasks.worker import startup
from zcluster.tasks.worker.runner import flush_output, use_inherited_streams
from zcluster.tasks.worker.runner_protocol import encode, send_with_descriptors

_MESSAGE_MAX: Final = 4096
_Attributes = dict[str, str | bool | tuple[int, ...] | None]
_Stream = tuple[int, str, str | None]
"""A standard stream's number, encoding and error handler."""


def copy_streams(opened: ExitStack) -> dict[int, _Stream]:
    """In the program, flush the streams to be shared. Return a dict from a duplicated descriptor to each stream."""
    flush_output()
    streams = {}
    for number, used, original in ((1, sys.stdout, sys.__stdout__), (2, sys.stderr, sys.__stderr__)):
        if used is original and original is not None:
            with suppress(OSError):  # the program has closed the stream
                copy = os.dup(number)
                opened.callback(os.close, copy)
                streams[copy] = number, original.encoding, original.errors
    return streams


def answer(listener: socket.socket, next_process: Callable[[], Any], streams: dict[int, _Stream]) -> None:
    """In the program, send a runner the streams, and the attributes of a new `Process` that is never started."""
    with suppress(OSError):  # the runner has died
        if (runner := peers.accept(listener)) is not None:
            with runner:
                message = encode((startup.attributes_of(next_process()), list(streams.values())))
                send_with_descriptors(runner, message, list(streams))


def ask(address: str) -> None:
    """In a new runner, fetch the process attributes and the standard streams from the program.

    A runner in another container cannot reach its program, and keeps the default name of an executor's runner.
    """
    startup.process_attributes = {"daemon": True}
    use_inherited_streams()
    with suppress(OSError, msgspec.DecodeError), peers.connect(address) as program:
        message, descriptors, _, _ = socket.recv_fds(program, _MESSAGE_MAX, 2)
        startup.process_attributes, streams = msgspec.msgpack.decode(message, type=tuple[_Attributes, list[_Stream]])
        for (number, encoding, errors), descriptor in zip(streams, descriptors, strict=False):
            startup.output_pipes[number - 1] = os.dup(number)
            os.dup2(descriptor, number)
            os.close(descriptor)
            stream: Any = sys.stdout if number == 1 else sys.stderr
            stream.reconfigure(encoding=encoding, errors=errors)
