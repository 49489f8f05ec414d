"""Find out whether one NATS server is alive. A client uses only one server, so it does not notice the others."""

import socket
import ssl
from contextlib import suppress
from typing import Final

from zcluster.adapters.nats.address import NatsAddress
from zcluster.adapters.tls import tls_context

GREETING_BYTES_MAX: Final = 1 << 16
GREETING_S: Final = 0.25
"""A server that is silent for this long is taken to have `handshake_first`: it greets only after TLS has begun."""
LATE_GREETING_S: Final = 1.5
"""The same, after a greeting has come late. By default a server waits 2 s for the handshake."""


def is_late_greeting(error: OSError) -> bool:
    """Return whether a handshake has failed because the server sent plain text."""
    return isinstance(error, ssl.SSLError) and error.reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


def server_error(address: NatsAddress, target: str, timeout: float) -> str | None:
    """Return why one of the address's servers does not greet a new connection, or None if it does."""
    try:
        try:
            greeting = _read_greeting(address, target, timeout, min(GREETING_S, timeout))
        except OSError as error:
            if not is_late_greeting(error):
                raise
            greeting = _read_greeting(address, target, timeout, timeout)
    except TimeoutError:
        return f"no answer within {timeout:g} s"
    except OSError as error:
        return error.strerror or str(error)
    return None if greeting.startswith(b"INFO ") else "it does not greet as NATS does"


def _read_greeting(address: NatsAddress, target: str, timeout: float, silence_s: float) -> bytes:
    """Connect, and return the server's first line. With TLS, begin the handshake after `silence_s` without one."""
    host, _, port = target.rpartition(":")
    host = host.strip("[]")
    with socket.create_connection((host, int(port)), timeout) as connection:
        if address.files and _is_silent(connection, silence_s, timeout):
            with tls_context(address.files).wrap_socket(connection, server_hostname=host) as encrypted:
                return _read_line(encrypted)
        greeting = _read_line(connection)
        # The server would log an error for a connection that ends before the handshake.
        if address.files and greeting.startswith(b"INFO "):
            tls_context(address.files).wrap_socket(connection, server_hostname=host).close()
        return greeting


def _is_silent(connection: socket.socket, seconds: float, later_timeout: float) -> bool:
    is_silent = True
    connection.settimeout(seconds)
    with suppress(TimeoutError):
        connection.recv(1, socket.MSG_PEEK)
        is_silent = False
    connection.settimeout(later_timeout)
    return is_silent


def _read_line(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as reader:
        return reader.readline(GREETING_BYTES_MAX)
