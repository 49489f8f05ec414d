"""Tokens and their rights, and how they are stored.

    a token                            zc.NAME.SECRET
    zcluster/gateway/tokens/NAME       JSON: `Token`, which has the SHA-256 of the token

A secret has 256 random bits, so a fast hash is enough.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.errors import Conflict, InvalidInput

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV

PREFIX: Final = "zcluster/gateway/tokens/"
RESERVED: Final = "zcluster/"
"""No token reaches the keys and streams below this prefix, because programs unpickle some of them."""
KINDS: Final = ("kv", "streams", "jobs", "services")
_HIDDEN: Final = (f"kv/{RESERVED}", f"streams/{RESERVED}", "jobs/on_failure:")
"""The last one begins the names of the jobs by which a job runner calls its failure hooks."""
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}\Z")


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """The stored form of a token. `read` and `write` have its rights, as the user gave them."""

    digest: str
    read: tuple[str, ...]
    write: tuple[str, ...]
    created_at: float


class Rights:
    """A set of rights, which decides about resources such as "kv/config/colour" or "jobs/shop:send"."""

    def __init__(self, rights: Iterable[str]) -> None:
        prefixes = []
        self._names = set()
        for right in rights:
            if right.startswith("kv/"):
                prefixes.append(right)
            elif right.endswith("*"):
                prefixes.append(right.removesuffix("*"))
            else:
                self._names.add(right)
        self._prefixes = tuple(sorted(prefixes))

    def allows(self, resource: str) -> bool:
        """Return whether a right covers this resource."""
        return (resource.startswith(self._prefixes) or resource in self._names) and not resource.startswith(_HIDDEN)

    def has_any(self, kind: str) -> bool:
        """Return whether there is a right on any resource of this kind."""
        return any(right.startswith(f"{kind}/") for right in (*self._prefixes, *self._names))

    def key_prefixes(self, prefix: str) -> list[str]:
        """Return the parts of a prefix of keys that the rights cover, in order and without overlap.

        A part may still contain the reserved keys.

        >>> Rights(["kv/a/x", "kv/a/", "kv/ab", "kv/b"]).key_prefixes("a")
        ['a/', 'ab']
        """
        asked = f"kv/{prefix}"
        if asked.startswith(_HIDDEN):
            return []
        if asked.startswith(self._prefixes):
            return [prefix]
        parts: list[str] = []
        for right in self._prefixes:
            part = right.removeprefix("kv/")
            if right.startswith(asked) and not part.startswith(tuple(parts)):
                parts.append(part)
        return parts


def digest_of(token: bytes) -> str:
    """Return the hash under which a token is known."""
    return hashlib.sha256(token).hexdigest()


def name_in(token: bytes) -> str | None:
    """Return the name that a token claims to have, or None if this is no token."""
    parts = token.decode("latin-1").split(".")
    if len(parts) == 3 and parts[0] == "zc" and _NAME.match(parts[1]):
        return parts[1]
    return None


def decode(value: bytes | None) -> Token | None:
    """Return a stored token. A missing or damaged one is None, and admits no request."""
    try:
        return msgspec.json.decode(value or b"", type=Token)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None


def add(kv: KV, name: str, *, read: Iterable[str] = (), write: Iterable[str] = ()) -> str:
    """Store a new token.

    Args:
        read: The rights to read, such as "kv/config/" or "streams/orders".
        write: The rights to read and write.

    Returns:
        The token, which cannot be looked up later.

    Raises:
        InvalidInput: The name or a right is invalid, or there is no right.
        Conflict: A token has this name.
    """
    _check_name(name)
    token = f"zc.{name}.{secrets.token_hex(32)}"
    record = Token(digest=digest_of(token.encode()), read=tuple(read), write=tuple(write), created_at=time.time())
    if not record.read and not record.write:
        raise InvalidInput("a token needs at least one right, such as --read kv/config/ or --write streams/orders")
    for right in (*record.read, *record.write):
        _check_right(right)
    for right in record.read:
        if right.startswith("services/"):
            raise InvalidInput(f"calling a service runs its code, so it needs --write {right}")
    if not kv.cas(PREFIX + name, None, msgspec.json.encode(record)):
        raise Conflict(f"there already is a token {name!r}; choose another name, or remove that token first")
    return token


def describe(kv: KV) -> dict[str, Token | None]:
    """Return all tokens by name. A damaged one is None."""
    return {key.removeprefix(PREFIX): decode(value) for key, value in kv.list(PREFIX).items()}


def remove(kv: KV, name: str) -> bool:
    """Remove a token, and return whether it existed.

    Raises:
        InvalidInput: The name is malformed.
    """
    _check_name(name)
    return kv.delete(PREFIX + name)


def _check_name(name: str) -> None:
    if not _NAME.match(name):
        raise InvalidInput(f"a token's name has 1 to 64 letters, digits, '-' and '_', unlike {name!r}")


def _check_right(right: str) -> None:
    kind, slash, name = right.partition("/")
    try:
        right.encode()
    except UnicodeEncodeError:
        raise InvalidInput(f"the right {right!r} is not valid UTF-8") from None
    if kind not in KINDS or not slash:
        raise InvalidInput(f"a right begins with kv/, streams/, jobs/ or services/, unlike {right!r}")
    if right.startswith(_HIDDEN):
        raise InvalidInput(f"no token can have the right {right!r}: those names belong to zcluster itself")
    if kind == "kv" and right.endswith("*"):
        raise InvalidInput(f"a right on keys is a prefix already; leave out the *: {right.rstrip('*')}")
    if kind != "kv" and (not name or "*" in name[:-1]):
        raise InvalidInput(f"the right {right!r} must have one name, or end in *, as {kind}/* does")
