"""The login and the hosts in the address of etcd or NATS."""

import re

from zcluster.base.text.addresses import hide_secrets
from zcluster.errors import InvalidInput


def check_login(address: str, separators: str) -> None:
    """Refuse a login that one of the `separators` would cut, because its parts would be shown as hosts or options.

    Raises:
        InvalidInput: The login has such a character.
    """
    without_files = re.sub(r"[?&](ca|cert|key)=[^&]*", "", address.partition("://")[2])
    login = without_files.rpartition("@")[0]
    if any(separator in login for separator in separators):
        raise InvalidInput(
            f"{hide_secrets(address)}: give the login once, before the first host, and write its / as %2F and ? as %3F"
        )


def host_and_port(host: str, default_port: int, example: str) -> str:
    """Check `HOST[:PORT]`, and return it with a port. `example` is an address for the error.

    Raises:
        InvalidInput: The host or the port is malformed.
    """
    name, colon, port = host.rpartition(":") if not host.endswith("]") else (host, "", "")
    if not colon:
        return f"{host}:{default_port}"
    lacks_at_sign = name.count(":") == 1 and not name.startswith(("dns:", "ipv4:"))  # gRPC knows these prefixes
    if not name or lacks_at_sign or not port.isdecimal() or not 0 < int(port) < 65536:
        raise InvalidInput(f"{hide_secrets(host)!r} is not a host and port; an address is like {example}")
    return host
