"""The hosts in the address of etcd or NATS."""

from __future__ import annotations

from zcluster.errors import InvalidInput


def host_and_port(host: str, default_port: int, example: str) -> str:
    """Check `HOST[:PORT]`, and return it with a port. `example` is an address for the error.

    Raises:
        InvalidInput: The input is invalid.
    """
    name, colon, port = host.rpartition(":") if not host.endswith("]") else (host, "", "")
    if not colon:
        return f"{host}:{default_port}"
    if not name or not port.isdecimal() or not 0 < int(port) < 65536:
        raise InvalidInput(f"{host!r} is not a host and port; an address is like {example}")
    return host
