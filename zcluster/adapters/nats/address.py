"""Parse `nats://[NAME:PASSWORD@|TOKEN@]HOST[:PORT][,HOST[:PORT]...][?replicas=N&ca=FILE&cert=FILE&key=FILE]`."""

from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from zcluster.adapters.hosts import check_login, host_and_port
from zcluster.adapters.tls import TlsFiles
from zcluster.errors import InvalidInput

PORT: Final = 4222
EXAMPLE: Final = "nats://host:4222,other:4222"
_OPTIONS: Final = ("replicas", "ca", "cert", "key")
_REPLICAS: Final = ("1", "2", "3", "4", "5")


class NatsAddress(NamedTuple):
    """A parsed address.

    Attributes:
        login: The arguments of nats-py's `connect` that identify the user.
        replicas: The number of copies of a new stream. None means three in a cluster, and one on a single server.
        files: The files for TLS, by option.
    """

    targets: tuple[str, ...]
    login: dict[str, str]
    replicas: int | None
    files: dict[str, str]

    @property
    def shown(self) -> str:
        return ",".join(self.targets)

    def __repr__(self) -> str:
        return f"<NATS at {self.shown}>"

    def connect_options(self) -> dict[str, Any]:
        """Return the arguments of nats-py's `connect`, except the context for TLS."""
        scheme = "tls" if self.files else "nats"
        return {"servers": [f"{scheme}://{target}" for target in self.targets], **self.login}

    def tls_files(self) -> TlsFiles | None:
        """Read the files for TLS, if the address names any.

        Raises:
            InvalidInput: A file is unusable.
        """
        try:
            return TlsFiles(self.files) if self.files else None
        except OSError as error:
            raise InvalidInput(f"NATS: cannot use {', '.join(self.files.values())} for TLS: {error}") from None


def parse(text: object) -> NatsAddress:
    """Parse an address of NATS.

    Raises:
        InvalidInput: The address is malformed.

    >>> parse("nats://one:1,two").targets
    ('one:1', 'two:4222')
    """
    if not isinstance(text, str) or not text.startswith("nats://"):
        raise InvalidInput(f"streams= takes the address of NATS, such as {EXAMPLE}")
    check_login(text, "?")
    rest, _, query = text.removeprefix("nats://").partition("?")
    login, _, hosts = rest.rstrip("/").rpartition("@")
    targets = tuple(host_and_port(host.strip(), PORT, EXAMPLE) for host in hosts.split(",") if host.strip())
    if not targets:
        raise InvalidInput(f"NATS needs an address, such as {EXAMPLE}: zcluster starts no server")
    if "/" in hosts:
        raise InvalidInput(f"a NATS address has no path; it is like {EXAMPLE}")
    options = dict(parse_qsl(query, keep_blank_values=True))
    if unknown := sorted(set(options) - set(_OPTIONS)):
        raise InvalidInput(f"a NATS address takes {', '.join(_OPTIONS)}, not {', '.join(unknown)}")
    if ("cert" in options) != ("key" in options):
        raise InvalidInput("a NATS address: cert and key belong together")
    replicas = options.pop("replicas", None)
    if replicas not in (None, *_REPLICAS):
        raise InvalidInput(f"a NATS address: replicas must be from 1 to 5, not {replicas!r}")
    return NatsAddress(targets, _login(login), None if replicas is None else int(replicas), options)


def _login(text: str) -> dict[str, str]:
    name, colon, password = text.partition(":")
    if colon:
        return {"user": unquote(name), "password": unquote(password)}
    return {"token": unquote(name)} if name else {}
