"""Show an address without its password or token."""

from __future__ import annotations

import re
from typing import Final

HIDDEN: Final = "***"


def hide_secrets(address: str) -> str:
    """Return an address without its login. Of a malformed one, hide each part that may have been meant as a login.

    >>> hide_secrets("etcd://root:p@ss/word@one:2379,[::1]:2379?ca=ca.pem")
    'etcd://***@one:2379,[::1]:2379?ca=ca.pem'
    >>> hide_secrets("root:secret@one"), hide_secrets("etcd://root:secret"), hide_secrets("nats://one?token=secret")
    ('***@one', 'etcd://root:***', 'nats://one?token=***')
    """
    found = re.match(r"[\w+]+://", address)
    scheme = found[0] if found else ""
    _, at, rest = address.removeprefix(scheme).rpartition("@")
    login = f"{HIDDEN}@" if at else ""
    for found in re.finditer(r"\[[^]]*\]|:\d{1,5}(?=[,/?]|$)|[?&](?:ca|cert|key|replicas)=[^&]*|(?P<odd>[:=])", rest):
        if found["odd"]:  # it belongs to no IPv6 host, port or known option
            return scheme + login + rest[: found.end()] + HIDDEN
    return scheme + login + rest
