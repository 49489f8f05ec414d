"""Find out whether one NATS server is alive. A client uses only one server, so it does not notice the others."""

from __future__ import annotations

import socket
from typing import Final

from zcluster.adapters.nats.address import NatsAddress
from zcluster.adapters.tls import tls_context

GREETING_BYTES_MAX: Final = 1 << 16


def server_error(address: NatsAddress, target: str, timeout: float) -> str | None:
    """Return why one of the address's servers does not greet a new connection, or None if it does."""
    host, _, port = target.rpartition(":")
    host = host.strip("[]")
    try:
        with socket.create_connection((host, int(port)), timeout) as connection:
            with connection.makefile("rb") as reader:
                greeting = reader.readline(GREETING_BYTES_MAX)
            if not greeting.startswith(b"INFO "):
                return "it does not greet as NATS does"
            if address.files:  # the server would log an error for a connection that ends before the handshake
                tls_context(address.files).wrap_socket(connection, server_hostname=host).close()
    except TimeoutError:
        return f"no answer within {timeout:g} s"
    except OSError as error:
        return error.strerror or str(error)
    return None
