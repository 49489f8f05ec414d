"""Show an address without its password or token."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

HIDDEN: Final = "***"
POSTGRES_PREFIXES: Final = ("postgresql://", "postgres://")
STORE_PREFIXES: Final = (*POSTGRES_PREFIXES, "etcd://")
"""The beginnings of the addresses that can hold a cluster's keys, for the packages below `zcluster.adapters`."""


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


def resembles_address(text: str) -> bool:
    """Return whether a text is an address, or a mistyped one that may have a login.

    >>> [resembles_address(text) for text in ("etcd://one", "nats//token@one", "root:se/cret@one", "/home/a@b/blue")]
    [True, True, True, False]
    """
    return "://" in text or re.match(r"(?s)([^/]*:|\w+//|etcd\W|nats\W).*@", text) is not None


def hide_secrets_in(message: str, words: Iterable[str]) -> str:
    """Hide the logins of the addresses among `words` in a message that may quote them, also as paths.

    >>> hide_secrets_in("cannot open /srv/etcd:/root:secret@one", ["check", "etcd://root:secret@one"])
    'cannot open /srv/etcd:/***@one'
    """
    for word in words:
        if found := re.search(r"(?s)(?::/|etcd\W|nats\W)/*(.+@)", word):
            for quoted in (found[1], repr(found[1])[1:-1]):
                message = message.replace(quoted, f"{HIDDEN}@")
    return message
