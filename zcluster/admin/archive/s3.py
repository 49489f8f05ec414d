"""An archive's target in S3, through obstore. `place` chooses its AWS_* variables, and `s3_failures` its errors.

Uploads carry a SHA-256 checksum once the server demands one. A request is repeated after two seconds of silence, and
given up after 30 seconds. An upload of more than 1 MiB has only the second limit: if it hangs, the archive falls that
far behind. A restore outlasts SlowDown and other transient failures for two minutes per request.

Foreign folders are never opened, but a name such as PREFIX//x makes the prefix unlistable until it is renamed.
"""

import os
import random
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec.structs import asdict, replace

from zcluster.admin.archive.format import Listed
from zcluster.admin.archive.s3_failures import Failure
from zcluster.base.backoff import backoff
from zcluster.errors import InvalidInput, StorageError
from zcluster.host.platform.clock import monotonic
from zcluster.system.archive_control import s3_variables

REQUEST_S: Final = 30.0
"""The time limit of one request. None carries much more than PART_BYTES, unless a base exceeds PARTS_MAX of them."""
PART_BYTES: Final = 8 << 20
PARTS_MAX: Final = 10_000
PART_RETRIES: Final = 10
"""obstore repeats a single part, so that a transient failure does not restart the upload of a large base."""
SILENCE_S: Final = 2.0
"""A first attempt ends after this long without an answer, so that a dead connection does not use up the ten seconds."""
SMALL_BYTES: Final = 1 << 20
"""A larger upload gets no such attempt, because the server is silent while it receives."""
PATIENCE_S: Final = 120.0
"""A request is repeated for this long after a transient failure, since a restore would start again from nothing."""
WRITER_PATIENCE_S: Final = 4.0
"""The same for the archiver, which must report a failure soon, and tries again by itself."""
FIRST_CONTACT_S: Final = 1.0
"""The same for a server that has never answered, whose address may be wrong."""
PAUSE_S: Final = 0.1
PAUSE_S_MAX: Final = 5.0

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
_SERVER_VARIABLES: Final = {
    "endpoint": _ENDPOINTS,
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
    "virtual_hosted": ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST",),
    "express": ("AWS_S3_EXPRESS",),
}
"""A field of `Server` -> its variables, by precedence."""
_IN_HEADERS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN", "AWS_REGION", "AWS_DEFAULT_REGION")
_ADDRESS: Final = re.compile(r"s3://(?P<bucket>[A-Za-z0-9][A-Za-z0-9._-]*)(?P<prefix>(/(?!\.+(/|$))[\w.=+-]+)*)/?")
_ENDPOINT: Final = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:(?P<port>\d{1,5}))?(/[\w./-]*)?", re.ASCII)
_ENVIRONMENT_LOCK: Final = threading.Lock()


class Server(msgspec.Struct, frozen=True, kw_only=True):
    """The variables that decide where a bucket is. An empty one is not set; without an endpoint, it is Amazon's."""

    endpoint: str = ""
    region: str = ""
    virtual_hosted: str = ""
    express: str = ""

    @classmethod
    def of(cls, variables: Mapping[str, str]) -> Server:
        values = {
            field: next((variables[name].rstrip("/") for name in names if variables.get(name)), "")
            for field, names in _SERVER_VARIABLES.items()
        }
        return cls(**values)

    def updated(self, other: Server) -> Server:
        """Return this server with what `other` sets. Nothing is carried over to another endpoint."""
        if other.endpoint not in ("", self.endpoint):
            return other
        return replace(self, **{field: value for field, value in asdict(other).items() if value})

    def is_meant_by(self, variables: Mapping[str, str]) -> bool:
        """Return whether the variables name this endpoint, or none."""
        return Server.of(variables).endpoint in ("", self.endpoint)

    def applied_to(self, variables: Mapping[str, str]) -> dict[str, str]:
        """Return the variables with this server in place of the one that they name."""
        replaced = {name for names in _SERVER_VARIABLES.values() for name in names}
        own = {_SERVER_VARIABLES[field][0]: value for field, value in asdict(self).items() if value}
        return {name: value for name, value in variables.items() if name not in replaced} | own

    def __str__(self) -> str:
        details = [self.region, self.virtual_hosted and f"virtual-hosted style: {self.virtual_hosted}"]
        listed = ", ".join(filter(None, details))
        return (self.endpoint or "Amazon S3") + (f" ({listed})" if listed else "")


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


def has_credentials(environ: Mapping[str, str]) -> bool:
    return any(all(environ.get(name) for name in names) for names in _CREDENTIALS)


def check_variables(environ: Mapping[str, str]) -> None:
    """Raise InvalidInput unless the variables name credentials. Without any, obstore would ask a cloud's address."""
    if not has_credentials(environ):
        raise InvalidInput(
            "there are no credentials for S3; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or "
            "AWS_METADATA_ENDPOINT for an instance's role, in the shell or in the file of --archive-env-file. "
            "Profiles in ~/.aws are not read"
        )
    check_server_variables(environ)


def check_server_variables(environ: Mapping[str, str]) -> None:
    """Raise InvalidInput if an endpoint is malformed, or a value would not fit into a request's header."""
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


def _authorities(environ: Mapping[str, str]) -> dict[str, bytes]:
    """Return obstore's option for the certificates in AWS_CA_BUNDLE, which it trusts beside the system's."""
    path = environ.get("AWS_CA_BUNDLE")
    if not path or Server.of(environ).endpoint.startswith("http://"):
        return {}
    try:
        bundle = Path(path).expanduser().read_bytes()
    except OSError as error:
        raise InvalidInput(f"cannot read AWS_CA_BUNDLE, {path}: {error.strerror}; give an absolute path") from None
    if b"-----BEGIN CERTIFICATE-----" not in bundle:
        raise InvalidInput(f"AWS_CA_BUNDLE, {path}, holds no certificate; give a PEM file")
    return {"root_certificate": bundle}


@contextmanager
def _seen_by_obstore(variables: Mapping[str, str]) -> Iterator[None]:
    """Let native code see these variables, and no other AWS_* ones. `os.environ` does not change.

    A new store reads the environment, and no option undoes a variable such as the session token of other keys.
    """

    def put(name: str, value: str | None) -> None:
        if value is None:
            os.unsetenv(name)
        else:
            os.putenv(name, value)

    with _ENVIRONMENT_LOCK:
        wanted = {name: variables.get(name) or None for name in (*s3_variables(os.environ), *variables)}
        changed = [name for name, value in wanted.items() if value != os.environ.get(name)]
        try:
            for name in changed:
                put(name, wanted[name])
            yield
        finally:
            for name in changed:
                put(name, os.environ.get(name))


class S3Target:
    """See `Target`. `variables` replace the AWS_* variables of this process.

    Uploads carry a checksum header from the first time that the server asks for one, since some servers reject it.
    """

    def __init__(
        self, address: str, variables: Mapping[str, str] | None = None, patience_s: float = PATIENCE_S
    ) -> None:
        bucket, prefix = split_address(address)
        self._variables = s3_variables(os.environ) if variables is None else variables
        check_variables(self._variables)
        try:
            from obstore.store import S3Store
        except ImportError:
            raise InvalidInput("an archive in S3 needs the extra `s3`: pip install obstore") from None
        self.address = address.removesuffix("/")
        self.server = Server.of(self._variables)
        self._patience_s = patience_s
        self._random = random.Random()
        self._has_answered = False
        self._sends_checksums = False
        self._options = {"allow_http": True, "timeout": timedelta(seconds=REQUEST_S), **_authorities(self._variables)}
        self._new_store = partial(
            S3Store,
            bucket,
            prefix=prefix or None,
            disable_bulk_delete=True,  # some providers lack it
        )
        self._stores: dict[tuple[float, int, bool], Any] = {}
        with self._translating("open", ""):
            self._store(SILENCE_S)
            self._store(REQUEST_S)

    def _store(self, silence_s: float, retries: int = 0) -> Any:
        """Return the store that waits so long for an answer, and repeats each of its requests so often."""
        key = (silence_s, retries, self._sends_checksums)
        if key not in self._stores:
            checksum = {"checksum_algorithm": "SHA256"} if self._sends_checksums else {}
            with _seen_by_obstore(self._variables):
                self._stores[key] = self._new_store(
                    config=_checked_config(self._variables) | checksum,
                    client_options={**self._options, "read_timeout": timedelta(seconds=silence_s)},
                    retry_config={"max_retries": retries, "retry_timeout": timedelta(seconds=PATIENCE_S)},
                )
        return self._stores[key]

    def _send(self, request: Callable[[Any], T], upload_bytes: int = 0, retries: int = 0) -> T:
        """Make a request of a store, and repeat it after transient failures. Only the first attempt is impatient."""
        from obstore.exceptions import BaseError

        began = monotonic()
        for attempt in count():
            is_impatient = attempt == 0 and upload_bytes <= SMALL_BYTES
            had_checksum = self._sends_checksums
            try:
                answer = request(self._store(SILENCE_S if is_impatient else REQUEST_S, retries))
                break
            except (BaseError, FileNotFoundError) as error:
                failure = Failure.of(error)
                self._has_answered |= failure.status > 0
                if failure.wants_checksum and not had_checksum:
                    self._sends_checksums = True
                    continue
                if failure.wants_checksum or failure.status == 501:  # the earlier refusal had another cause
                    self._sends_checksums = False
                left_s = began + (self._patience_s if self._has_answered else FIRST_CONTACT_S) - monotonic()
                if not failure.is_transient or (left_s <= 0 and not is_impatient):
                    raise
            if attempt:
                pause_s = backoff(PAUSE_S, attempt - 1, PAUSE_S_MAX) * self._random.uniform(0.5, 1)
                time.sleep(max(0, min(left_s, pause_s)))
        self._has_answered = True
        return answer

    def create(self, name: str, content: bytes | Path) -> bool:
        with self._translating("write", name):
            size_bytes = content.stat().st_size if isinstance(content, Path) else len(content)
            if isinstance(content, Path) and size_bytes > PART_BYTES:
                return self._send(partial(_create_in_parts, name, content), size_bytes, PART_RETRIES)
            return self._send(partial(_create_at_once, name, content), size_bytes)

    def replace(self, name: str, content: bytes) -> None:
        with self._translating("write", name):
            self._send(lambda store: store.put(name, content, use_multipart=False), len(content))

    def read(self, name: str) -> Iterator[bytes]:
        with self._translating("read", name):
            try:
                yield from self._pieces(name)
                return
            except FileNotFoundError as error:
                if Failure.of(error).reason == "NoSuchBucket":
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

    def objects(self, folder: str, after: str = "") -> dict[str, Listed]:
        offset = f"{folder}/{after}" if after else None
        with self._translating("list", folder):
            listed = self._send(lambda store: store.list(folder, offset=offset).collect())
        named = {found["path"].removeprefix(f"{folder}/"): found for found in listed}
        return {
            name: Listed(found["size"], found["e_tag"] or found["last_modified"].isoformat())
            for name, found in named.items()
            if name > after and "/" not in name
        }

    def delete(self, name: str) -> None:
        with self._translating("delete", name), suppress(FileNotFoundError):
            self._send(lambda store: store.delete(name))

    @contextmanager
    def _translating(self, action: str, name: str) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except (BaseError, OSError, NotImplementedError) as error:
            failure, where = Failure.of(error), f"{self.address}/{name} at {self.server}"
            raise StorageError(f"cannot {action} {where}: {failure.reason}; {failure.advice}") from None


def _create_at_once(name: str, content: bytes | Path, store: Any) -> bool:
    from obstore.exceptions import AlreadyExistsError

    try:
        store.put(name, content, mode="create")
    except AlreadyExistsError as error:
        if Failure.of(error).status == 409:  # a conflict with another request: S3 may have stored neither
            raise
        return False
    return True


def _create_in_parts(name: str, path: Path, store: Any) -> bool:
    """Look, then upload: obstore's conditional put would hold the whole file in memory.

    The name is not taken in between, because a history has one writer and a base's name includes its time.
    """
    with suppress(FileNotFoundError):
        store.head(name)
        return False
    part_bytes = max(PART_BYTES, path.stat().st_size // PARTS_MAX + 1)
    store.put(name, path, chunk_size=part_bytes, max_concurrency=2)
    return True
