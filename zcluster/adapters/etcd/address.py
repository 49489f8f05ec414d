"""Parse `etcd://[NAME:PASSWORD@]HOST[:PORT][,HOST[:PORT]...][?ca=FILE&cert=FILE&key=FILE]`; gRPC's options."""

import os
from typing import Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from zcluster.adapters.hosts import check_login, host_and_port
from zcluster.adapters.tls import TlsFiles
from zcluster.errors import InvalidInput

PORT: Final = 2379
_FILES: Final = ("ca", "cert", "key")
EXAMPLE: Final = "etcd://host:2379,other:2379"

CHANNEL_OPTIONS: Final = (
    ("grpc.enable_http_proxy", 0),  # a web proxy cannot reach a cluster's nodes
    ("grpc.max_receive_message_length", -1),  # a page of large values may exceed gRPC's 4 MiB
    ("grpc.max_send_message_length", -1),  # etcd has a limit of its own, and says so
    # Pings detect a node that has silently vanished. etcd accepts them at most every 5 s
    # (--grpc-keepalive-min-time), and disconnects clients that send more.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 3_000),  # newer gRPC waits for a ping's answer by this option: a minute by default
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)


class EtcdAddress(NamedTuple):
    """A parsed address. `text` is the user's input, and `shown` lists the hosts without the password."""

    text: str
    targets: tuple[str, ...]
    name: str
    password: str
    files: dict[str, str]
    rounds_ttls: bool = False
    """Whether a ttl that etcd cannot keep is rounded up instead of refused."""

    @property
    def shown(self) -> str:
        return ",".join(self.targets)

    def __repr__(self) -> str:
        return f"<etcd at {self.shown}>"

    def tls_files(self) -> TlsFiles | None:
        """Read the files for TLS, or return None for an unencrypted connection.

        Raises:
            InvalidInput: A file is unusable.
        """
        try:
            return TlsFiles(self.files, allows_weak=True) if self.files else None
        except OSError as error:
            for name, path in self.files.items():
                if error.filename == os.path.expanduser(path):
                    text = f"etcd: the file of {name}= cannot be read: {path}: {error.strerror}"
                    raise InvalidInput(text) from None
            raise InvalidInput(f"etcd: cannot use {', '.join(self.files.values())} for TLS: {error}") from None


def parse(text: str) -> EtcdAddress:
    """Parse an address of etcd.

    Raises:
        InvalidInput: The address is malformed.

    >>> parse("etcd://one:1,two").targets
    ('one:1', 'two:2379')
    """
    check_login(text, "/?")
    rest, _, query = text.partition("://")[2].partition("?")  # `urlsplit` refuses an IPv6 host in a list of hosts
    location, _, path = rest.partition("/")
    login, _, hosts = location.rpartition("@")
    name, _, password = login.partition(":")
    targets = tuple(host_and_port(host.strip(), PORT, EXAMPLE) for host in hosts.split(",") if host.strip())
    if not targets:
        raise InvalidInput(f"an etcd cluster needs an address, such as {EXAMPLE}: zcluster starts none")
    if path.strip("/"):
        raise InvalidInput(f"etcd has no {'/' + path!r}; an address is like {EXAMPLE}")
    files = dict(parse_qsl(query, keep_blank_values=True))
    if unknown := sorted(set(files) - set(_FILES)):
        raise InvalidInput(f"an etcd address takes {', '.join(_FILES)} (files for TLS), not {', '.join(unknown)}")
    if ("cert" in files) != ("key" in files):
        raise InvalidInput("an etcd address: cert and key belong together")
    return EtcdAddress(text, targets, unquote(name), unquote(password), files)
