"""Show an address without its password or token."""

import re
from collections.abc import Iterable
from typing import Final

HIDDEN: Final = "***"
POSTGRES_PREFIXES: Final = ("postgresql://", "postgres://")
STORE_PREFIXES: Final = (*POSTGRES_PREFIXES, "etcd://")
"""The beginnings of the addresses that can hold a cluster's keys, for the packages below `zcluster.adapters`."""
_HARMLESS_OPTION: Final = (
    "(?:schema|host|hostaddr|port|dbname|user|service|passfile|connect_timeout|application_name|client_encoding"
    "|target_session_attrs|load_balance_hosts|keepalives(?:_idle|_interval|_count)?|tcp_user_timeout|require_auth"
    "|channel_binding|requirepeer|gssencmode|gsslib|krbsrvname|ssl_m(?:in|ax)_protocol_version"
    "|ssl(?:mode|cert|certmode|key|rootcert|crl|crldir|sni|negotiation))="
)
"""Matches the beginning of an option of PostgreSQL whose value is no secret. All other values are hidden."""
_MISTYPED_SCHEME: Final = r"(?:etcd|nats|postgres|postgresql)\W"


def hide_secrets(address: str) -> str:
    """Return an address without its secrets. Of a malformed one, hide each part that may have been meant as one.

    >>> hide_secrets("etcd://root:p@ss/word@one:2379,[::1]:2379?ca=ca.pem")
    'etcd://***@one:2379,[::1]:2379?ca=ca.pem'
    >>> hide_secrets("root:secret@one"), hide_secrets("etcd://root:secret"), hide_secrets("nats://one?token=secret")
    ('***@one', 'etcd://root:***', 'nats://one?token=***')
    >>> hide_secrets("postgresql://ada@db/shop?password=p@ss&sslmode=require")
    'postgresql://ada@db/shop?password=***&sslmode=require'
    """
    found = re.match(r"[\w+]+://", address)
    scheme = found[0] if found else ""
    rest = address.removeprefix(scheme)
    is_postgres = scheme.lower().startswith("postgres")
    if not is_postgres and "password=" not in rest.lower():
        return scheme + _hide_login(rest)
    found = re.search(r"(?:^|[?&\s])\w+=", rest)
    place, options = (rest[: found.start()], rest[found.start() :]) if found else (rest, "")
    if "@" in options and "/" not in place.rpartition("@")[2]:  # the options may be a part of a login
        return scheme + HIDDEN
    user = re.match(r"[\w.-]+@(?!.*@)", place, re.DOTALL) if is_postgres else None
    shown = user[0] + _hide_login(place[user.end() :]) if user else _hide_login(place)
    return scheme + shown + ("" if shown.endswith(HIDDEN) else _hide_options(options))


def _hide_login(address: str) -> str:
    """Hide the login of an address that has no scheme, and all that follows an unexpected colon or equals sign."""
    _, at, rest = address.rpartition("@")
    login = f"{HIDDEN}@" if at else ""
    for found in re.finditer(r"\[[^]]*\]|:\d{1,5}(?=[,/?]|$)|[?&](?:ca|cert|key|replicas)=[^&]*|(?P<odd>[:=])", rest):
        if found["odd"]:  # it belongs to no IPv6 host, port or known option
            return login + rest[: found.end()] + HIDDEN
    return login + rest


def _hide_options(options: str) -> str:
    """Hide each value that may be secret. It extends to the next harmless option, in case it has a plain `&`."""
    shown = []
    for part in re.split(f"(?=&{_HARMLESS_OPTION})", options):
        harmless = re.match(f"[?&]?{_HARMLESS_OPTION}[^&=]*(?=&|$)", part)
        end = harmless.end() if harmless else 0
        name, equals, _ = part[end:].partition("=")
        shown.append(part[:end] + (f"{name}={HIDDEN}" if equals else name and f"&{HIDDEN}"))
    return "".join(shown)


def resembles_address(text: str) -> bool:
    """Return whether a text is an address, or a mistyped one that may have a login.

    >>> [resembles_address(text) for text in ("etcd://one", "nats//token@one", "root:se/cret@one", "/home/a@b/blue")]
    [True, True, True, False]
    """
    if "://" in text or "password=" in text.lower():
        return True
    return re.match(rf"(?s)([^/]*:|\w+//|{_MISTYPED_SCHEME}).*@", text) is not None


def hide_secrets_in(message: str, words: Iterable[str]) -> str:
    """Hide the secrets of the addresses among `words` in a message that may quote them, also as paths.

    >>> hide_secrets_in("cannot open /srv/etcd:/root:secret@one", ["check", "etcd://root:secret@one"])
    'cannot open /srv/etcd:/***@one'
    """
    for word in words:
        if address := re.search(r"(?is)(?:postgres[\w+]*://|password=).*", word):
            shown = hide_secrets(address[0])
            if shown == address[0]:
                continue
            message = _replace_quoted(message, address[0], shown)
        if login := re.search(rf"(?s)(?::/|{_MISTYPED_SCHEME})/*(.+@)", word):
            message = _replace_quoted(message, login[1], f"{HIDDEN}@")
    return message


def _replace_quoted(message: str, secret: str, replacement: str) -> str:
    """Replace a text in a message that has it as it is, as its `repr`, or as a part of a normalized path."""
    for quoted in (secret, repr(secret)[1:-1], re.sub("/+", "/", secret).rstrip("/")):
        message = message.replace(quoted, replacement)
    return message
