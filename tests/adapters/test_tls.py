"""With TLS, clients read renewed files, leave a hung NATS server at once, and reach one with `handshake_first`."""

from __future__ import annotations

import asyncio
import shutil
import socket
import ssl
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

import zcluster
from tests.adapters.certificates import certify
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes
from tests.adapters.nats_servers import NatsServers
from tests.adapters.relay import Relay
from tests.polling import until

if reason := missing("etcd") or missing("nats"):
    pytest.skip(reason, allow_module_level=True)

from nats.aio.client import Client as NatsClient

from zcluster.adapters.etcd import address as etcd_address
from zcluster.adapters.nats import connection, health
from zcluster.adapters.nats import loop as nats_loop
from zcluster.adapters.nats.address import parse
from zcluster.adapters.tls import TlsFiles

Pair = tuple[str, str]


@pytest.fixture(scope="module")
def pairs(tmp_path_factory: pytest.TempPathFactory) -> list[Pair]:
    """Two certificates with their keys. Each serves as its own authority, for a server and its clients."""
    directory = tmp_path_factory.mktemp("certificates")
    return [certify(directory / name) for name in ("old", "new")]


def install(pair: Pair, directory: Path) -> dict[str, str]:
    """Put a certificate in place, and return the options that name it."""
    certificate, key = (str(shutil.copy(path, directory / f"own{Path(path).suffix}")) for path in pair)
    return {"ca": certificate, "cert": certificate, "key": key}


def query(files: dict[str, str]) -> str:
    return "&".join(f"{name}={path}" for name, path in files.items())


def nats_settings(files: dict[str, str]) -> str:
    return 'tls {{ cert_file: "{cert}", key_file: "{key}", ca_file: "{ca}", verify: true, timeout: 60 }}'.format(
        **files
    )


def answers(link: connection.Connection) -> bool:
    async def ask() -> bool:
        with suppress(connection.NotDelivered, connection.NoAnswer):
            return b"account_info" in await link.request("$JS.API.INFO", b"", time.monotonic() + 5)
        return False

    return link.run(ask)


@contextmanager
def connected(address: str) -> Iterator[connection.Connection]:
    link = connection.Connection(parse(address))
    try:
        yield link
    finally:
        link.close()


def test_half_renewed_files_are_not_used(pairs: list[Pair], tmp_path: Path) -> None:
    files = TlsFiles(options := install(pairs[0], tmp_path))
    old = files.contents
    shutil.copy(pairs[1][0], options["cert"])
    files.reload()
    Path(options["key"]).unlink()
    files.reload()
    assert files.contents == old
    shutil.copy(pairs[1][1], options["key"])
    files.reload()
    assert files.contents["key"] == Path(pairs[1][1]).read_bytes()


def test_etcd_is_reached_with_renewed_files(pairs: list[Pair], tmp_path: Path) -> None:
    files = install(pairs[0], tmp_path)
    flags = ["--cert-file", files["cert"], "--key-file", files["key"], "--trusted-ca-file", files["ca"]]

    async def main() -> None:
        async with client.aio.kv.watch("k") as changes:
            node.kill(0)
            install(pairs[1], tmp_path)
            node.start(0)
            until(lambda: probed.kv.backend.server_error(probed.kv.backend.targets[0], 1) is None)
            revision = client.kv.put("k", b"", timeout=60)
            assert (await changes.next(60)).revision == revision

    with (
        EtcdNodes(tmp_path, 1, "--client-cert-auth", *flags, tls=query(files)) as node,
        zcluster.connect(node.address) as client,
        zcluster.connect(node.address) as probed,
    ):
        asyncio.run(main())


def test_nats_is_reached_with_renewed_files(pairs: list[Pair], tmp_path: Path) -> None:
    files = install(pairs[0], tmp_path)
    with (
        NatsServers(tmp_path, settings=nats_settings(files)) as servers,
        connected(f"{servers.address}?{query(files)}") as link,
    ):
        servers.kill()
        install(pairs[1], tmp_path)
        servers.start()
        until(lambda: answers(link))


@pytest.mark.parametrize("greeting", [b"", b'INFO {"tls_required":true}\r\n'], ids=["silent", "greeting"])
@pytest.mark.parametrize("resets", [False, True])
def test_reconnecting_goes_on_after_a_server_that_dies_before_the_handshake(
    pairs: list[Pair], tmp_path: Path, greeting: bytes, resets: bool
) -> None:
    files = install(pairs[0], tmp_path)
    with (
        NatsServers(tmp_path, settings=nats_settings(files)) as servers,
        connected(f"{servers.address}?{query(files)}") as link,
    ):
        servers.kill()
        with socket.create_server(("127.0.0.1", servers.ports[0])) as listener:
            listener.settimeout(60)
            peer = listener.accept()[0]
        with peer:
            time.sleep(0.05)  # an earlier reset would only fail the client's `connect`
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
            with suppress(ConnectionError):
                peer.sendall(greeting)
        servers.start()
        until(lambda: answers(link))


def test_hung_server_is_left_without_its_farewell(
    pairs: list[Pair], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(connection._OPTIONS, "ping_interval", 0.1)
    monkeypatch.setattr(asyncio.constants, "SSL_SHUTDOWN_TIMEOUT", 3600)
    files = install(pairs[0], tmp_path)
    with (
        NatsServers(tmp_path, settings=nats_settings(files)) as servers,
        Relay(servers.ports[0]) as relay,
        connected(f"nats://{relay.address}?{query(files)}") as link,
    ):
        relay.passing.clear()
        until(lambda: len(relay._sockets) > 2)  # a second connection
        relay.passing.set()
        until(lambda: answers(link))


@contextmanager
def handshaking_first(pair: Pair) -> Iterator[str]:
    """Provide the address of a mock that greets only after the handshake, as NATS does from 2.10.4 on."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*pair)

    def serve() -> None:
        with suppress(OSError):
            while True:
                plain = listener.accept()[0]
                with (
                    suppress(OSError),
                    context.wrap_socket(plain, server_side=True) as peer,
                    peer.makefile("rb") as lines,
                ):
                    peer.sendall(b'INFO {"version":"2.10.4","tls_required":true,"max_payload":1234}\r\n')
                    for line in lines:
                        if line.startswith(b"PING"):
                            peer.sendall(b"PONG\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join()


def test_server_with_handshake_first_is_reached(pairs: list[Pair]) -> None:
    with handshaking_first(pairs[0]) as target:
        address = f"nats://{target}?ca={pairs[0][0]}"
        with connected(address) as link:
            assert link.payload_bytes_max == 1234
        assert health.server_error(parse(address), target, 60) is None
        assert "certificate" in health.server_error(parse(f"nats://{target}?ca={pairs[1][0]}"), target, 60)


def test_late_greeting_is_not_taken_for_handshake_first(
    pairs: list[Pair], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (nats_loop, health):
        monkeypatch.setattr(module, "GREETING_S", 0.001)
    files = install(pairs[0], tmp_path)
    with ExitStack() as stack:
        servers = stack.enter_context(NatsServers(tmp_path, settings=nats_settings(files)))
        relay = stack.enter_context(Relay(servers.ports[0], bytes_per_s=20_000))
        address = f"nats://{relay.address}?{query(files)}"
        with connected(address) as link:
            until(lambda: answers(link))
        assert health.server_error(parse(address), relay.address, 60) is None


def test_greeting_that_arrives_while_the_loop_is_held_up_counts(
    pairs: list[Pair], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nats_loop, "GREETING_S", 0.01)
    near, far = socket.socketpair()
    client = NatsClient()

    def greet_and_hold_up() -> None:
        far.sendall(b"INFO {}\r\n")
        time.sleep(0.02)  # the greeting and the timeout come in the same turn

    class Plain(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            loop.call_soon(loop.call_soon, loop.call_soon, greet_and_hold_up)

    with near, far, closing(nats_loop.NatsLoop(TlsFiles(install(pairs[0], tmp_path)))) as loop:
        loop.clients.add(client)
        transport, _ = loop.run_until_complete(loop.create_connection(Plain, sock=near))
        transport.close()
        loop.run_until_complete(asyncio.sleep(0))
    assert client.options["tls_handshake_first"] is False


def test_key_that_only_python_finds_too_weak_is_left_to_grpc(tmp_path: Path) -> None:
    certificate, key = certify(tmp_path / "weak", bits=1024)
    files = etcd_address.parse(f"etcd://127.0.0.1?cert={certificate}&key={key}").tls_files()
    assert files.contents["key"] == Path(key).read_bytes()
