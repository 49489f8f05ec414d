"""An archive's target in S3, through obstore, which reads the AWS_* variables of this process."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from zcluster.errors import InvalidInput, StorageError

REQUEST_S: Final = 30.0
"""The time limit of one request. None carries much more than PART_BYTES, unless a base exceeds PARTS_MAX of them."""
PART_BYTES: Final = 8 << 20
PARTS_MAX: Final = 10_000
SILENCE_S: Final = 2.0
"""A first attempt ends after this long without an answer, so that a dead connection does not use up the ten seconds."""
SMALL_BYTES: Final = 1 << 20
"""A larger upload gets no such attempt, because the server is silent while it receives."""

T = TypeVar("T")

_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_CREDENTIALS: Final = (
    _KEYS,
    ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
    ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
    ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
    ("AWS_METADATA_ENDPOINT",),
)
_ENDPOINTS: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_IN_HEADERS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION")
_ADDRESS: Final = re.compile(r"s3://(?P<bucket>[A-Za-z0-9][A-Za-z0-9._-]*)(?P<prefix>(/(?!\.+(/|$))[\w.=+-]+)*)/?")
_ENDPOINT: Final = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:(?P<port>\d{1,5}))?(/[\w./-]*)?", re.ASCII)
_REASONS: Final = (
    r"<Code>(\w+)</Code>",
    r"status code: (\d+[A-Za-z ]*)",
    r'\bmessage: "([\w ]+)"',
    r"(TimedOut|dns error|InvalidCertificate|BareRedirect|IncompleteMessage|Missing\w+)",
)
"""The parts of obstore's errors that may be shown. The whole text can quote a key or a token."""


def split_address(address: str) -> tuple[str, str]:
    """Return the bucket and the prefix. The error does not quote the address, which may hold a password.

    >>> split_address("s3://bucket/shop/")
    ('bucket', 'shop')
    """
    found = _ADDRESS.fullmatch(address)
    if found is None:
        raise InvalidInput(
            "an archive is a directory or s3://BUCKET/PREFIX, with letters, digits and ._-=+/ in the prefix. "
            "Credentials go into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and a server into AWS_ENDPOINT_URL"
        )
    return found["bucket"], found["prefix"].removeprefix("/")


def check_variables(environ: Mapping[str, str]) -> None:
    """Raise InvalidInput unless the variables name credentials. Without any, obstore would ask a cloud's address."""
    if not any(all(environ.get(name) for name in names) for names in _CREDENTIALS):
        raise InvalidInput(
            "there are no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or "
            "AWS_METADATA_ENDPOINT for an instance's role. Profiles in ~/.aws are not read"
        )
    for name in _ENDPOINTS:
        found = _ENDPOINT.fullmatch(environ.get(name, ""))
        if name in environ and (found is None or int(found["port"] or 0) > 65535):
            raise InvalidInput(f"{name} must look like https://HOST[:PORT], without a password; correct or unset it")
    for name in _IN_HEADERS:
        if not re.fullmatch("[!-~]*", environ.get(name, "")):
            raise InvalidInput(f"{name} contains a space, a line break or a character outside ASCII; remove it")


def _checked_config(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the endpoint and the keys for obstore, so that it uses exactly those that were checked."""
    config = {name.lower(): environ[name] for name in _KEYS if environ.get(name)}
    if endpoints := [environ[name] for name in _ENDPOINTS if name in environ]:
        config["endpoint"] = endpoints[0]
    return config


class S3Target:
    """See `Target`."""

    def __init__(self, address: str) -> None:
        bucket, prefix = split_address(address)
        check_variables(os.environ)
        try:
            from obstore.store import S3Store
        except ImportError:
            raise InvalidInput("an archive in S3 needs the extra `s3`: pip install obstore") from None
        self.address = address.removesuffix("/")
        new_store = partial(
            S3Store,
            bucket,
            prefix=prefix or None,
            config=_checked_config(os.environ),
            disable_bulk_delete=True,  # some providers lack it
        )
        options = {"allow_http": True, "timeout": timedelta(seconds=REQUEST_S)}
        with self._translating("open", ""):
            self._store = new_store(
                client_options=options,
                retry_config={"max_retries": 3, "retry_timeout": timedelta(seconds=REQUEST_S / 3)},
            )
            self._impatient_store = new_store(
                client_options={**options, "read_timeout": timedelta(seconds=SILENCE_S)},
                retry_config={"max_retries": 0},
            )

    def _send(self, request: Callable[[Any], T], upload_bytes: int = 0) -> T:
        """Make a request of a store. If the first attempt stalls or fails, repeat it with the full time limit."""
        from obstore.exceptions import GenericError

        if upload_bytes <= SMALL_BYTES:
            with suppress(GenericError):
                return request(self._impatient_store)
        return request(self._store)

    def create(self, name: str, content: bytes | Path) -> bool:
        from obstore.exceptions import AlreadyExistsError

        with self._translating("write", name), suppress(AlreadyExistsError):
            size_bytes = content.stat().st_size if isinstance(content, Path) else len(content)
            if isinstance(content, Path) and size_bytes > PART_BYTES:
                return self._create_in_parts(name, content)
            self._send(lambda store: store.put(name, content, mode="create"), size_bytes)
            return True
        return False

    def _create_in_parts(self, name: str, path: Path) -> bool:
        """Look, then upload: obstore's conditional put would hold the whole file in memory.

        Nobody takes the name in between, because a history has one writer and a base's name includes its time.
        """
        with suppress(FileNotFoundError):
            self._store.head(name)
            return False
        part_bytes = max(PART_BYTES, path.stat().st_size // PARTS_MAX + 1)
        self._store.put(name, path, chunk_size=part_bytes, max_concurrency=2)
        return True

    def replace(self, name: str, content: bytes) -> None:
        with self._translating("write", name):
            self._send(lambda store: store.put(name, content, use_multipart=False), len(content))

    def read(self, name: str) -> Iterator[bytes]:
        with self._translating("read", name):
            try:
                yield from self._pieces(name)
                return
            except FileNotFoundError as error:
                if _reason(error) == "NoSuchBucket":
                    raise
        raise FileNotFoundError(name)

    def _pieces(self, name: str) -> Iterator[bytes]:
        def size_and_small_content(store: Any) -> tuple[int, bytes]:
            answer = store.get(name)
            size = answer.meta["size"]
            return size, bytes(answer.bytes()) if size <= PART_BYTES else b""

        def part(start: int, store: Any) -> bytes:
            return bytes(store.get_range(name, start=start, end=min(start + PART_BYTES, size_bytes)))

        size_bytes, content = self._send(size_and_small_content)
        if size_bytes <= PART_BYTES:
            yield content
            return
        for start in range(0, size_bytes, PART_BYTES):  # one request for all of it might exceed the time limit
            yield self._send(partial(part, start))

    def children(self, folder: str = "") -> list[str]:
        with self._translating("list", folder):
            listed = self._send(lambda store: store.list_with_delimiter(folder or None))
        names = [*listed["common_prefixes"], *(found["path"] for found in listed["objects"])]
        return sorted(name.rpartition("/")[2] for name in names if name != folder)

    def delete(self, name: str) -> None:
        with self._translating("delete", name), suppress(FileNotFoundError):
            self._store.delete(name)

    @contextmanager
    def _translating(self, action: str, name: str) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError, NotImplementedError) as error:
            reason = _reason(error)
            advice = "check the bucket, the credentials, AWS_REGION and AWS_ENDPOINT_URL"
            if reason == "NotImplemented":
                advice = "the server must support If-None-Match on a put"
            raise StorageError(f"cannot {action} {self.address}/{name}: {reason}; {advice}") from None


def _reason(error: Exception) -> str:
    for pattern in _REASONS:
        if found := re.search(pattern, str(error)):
            return found[1]
    return f"the request failed ({type(error).__name__})"
