"""Slow, large and invalid requests neither fill the gateway's memory nor stop a well-behaved caller."""

from __future__ import annotations

import asyncio
import json
import random
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress

import pytest

from tests.e2e.gateway.calling import EVERYTHING, needs_gateway, new_caller
from tests.memory import peak_bytes

pytestmark = needs_gateway
MIB = 1 << 20
VALUE = b"v" * 900_000
GATEWAY = """
import sys
import zcluster
from zcluster.gateway import memory, server

memory.SLOW_S = memory.STALLED_S = 0.5
listener = server.listen("127.0.0.1", 0)
with zcluster.connect(sys.argv[1]) as client:
    server.serve(client, listener, lambda: print(listener.getsockname()[1], flush=True), upload_bytes_max=4 << 20)
"""


@pytest.fixture
def gateway(cluster):
    """The process id and port of a gateway with the smallest budget, 32 MiB."""
    with subprocess.Popen([sys.executable, "-c", GATEWAY, str(cluster.spec.path)], stdout=subprocess.PIPE) as process:
        try:
            yield process.pid, int(process.stdout.readline())
        finally:
            process.kill()


def bad_requests(token):
    """Return requests by kind. Their senders never read an answer, and never send a missing byte."""

    def request(line, body=b"", *fields, missing_bytes=0):
        length = f"content-length: {len(body) + missing_bytes}"
        lines = [f"{line} HTTP/1.1", "host: gateway", f"authorization: Bearer {token}", length, *fields, "", ""]
        return "\r\n".join(lines).encode() + body

    call = "POST /v1/services/Tools/batch_size"
    file = "content-type: image/png"
    lists = b"[" + b"[]," * 100_000 + b"[]]"
    return {
        "stalled upload": request(call, bytes(4 * MIB - 9), file, missing_bytes=9),
        "barely begun upload": request(call, b"RIFF", file, missing_bytes=4 * MIB - 4),
        "stalled value": request("PUT /v1/kv/memory/other", VALUE, missing_bytes=1),
        "stalled record": request("POST /v1/streams/memory", VALUE, missing_bytes=1),
        "stalled job": request("POST /v1/jobs", b" " * 3 * MIB, missing_bytes=1),
        "dense JSON for an absent service": request("POST /v1/services/Absent/call", b'{"args": [%b]}' % lists),
        "invalid JSON": request("POST /v1/transactions", lists * 10),
        "too large a value": request("PUT /v1/kv/memory/other", bytes(2 * MIB)),
        "broken form": request(call, bytes(2 * MIB), "content-type: multipart/form-data; boundary=x"),
        "unread values": request("GET /v1/kv/memory/large") * 9,
        "unread pages": request("GET /v1/streams/memory") * 9,
        "unread events": request("GET /v1/streams/memory", b"", "accept: text/event-stream"),
        "unread transaction": request(
            "POST /v1/transactions", json.dumps({"then": [{"op": "get", "key": "memory/large"}] * 5}).encode()
        ),
        "requests sent ahead": request("GET /v1/watch?prefix=memory/absent") + b"GET / HTTP/1.1\r\n\r\n" * 15_000,
    }


async def misbehave(port, request, delay_s):
    await asyncio.sleep(delay_s)
    loop = asyncio.get_running_loop()
    with socket.socket() as connection, suppress(ConnectionError):
        connection.setblocking(False)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)  # so the gateway's kernel buffers little
        await loop.sock_connect(connection, ("127.0.0.1", port))
        await loop.sock_sendall(connection, request)
        await asyncio.Event().wait()


def patiently(call, *request, **headers):
    """Send a request, and repeat it after an answer that asks for that."""
    for _ in range(20):
        answer = call(*request, **headers)
        if answer.status not in (408, 429):
            break
    assert answer.status == 200, answer
    return answer


def behave(call, chance):
    value = chance.randbytes(200_000)
    assert call("PUT", "/kv/memory/small", value[:100]).status == 200
    assert call("GET", "/kv/memory/small").body == value[:100]
    assert call("POST", "/services/Tools/odd_values").json["result"]["array"] == [1, 2]
    patiently(call, "PUT", "/kv/memory/own", value)
    assert patiently(call, "GET", "/kv/memory/own").body == value


@pytest.mark.parametrize("seed", [1])
def test_a_mix_of_bad_requests_never_stops_a_well_behaved_caller(client, gateway, seed):
    pid, port = gateway
    chance = random.Random(seed)
    call = new_caller(client, port, write=EVERYTHING)
    other = new_caller(client, port, write=EVERYTHING)
    client.kv.put("memory/large", VALUE)
    for _ in range(6):
        client.stream("memory").append(VALUE)
    behave(call, chance)
    before = peak_bytes(pid)

    async def mix():
        requests = list(bad_requests(call.token).values()) * 15
        senders = [asyncio.create_task(misbehave(port, request, 2 * chance.random())) for request in requests]
        for _ in range(4):
            await asyncio.sleep(0.5)
            for caller in (call, other):
                await asyncio.to_thread(behave, caller, chance)
        for sender in senders:
            sender.cancel()
        await asyncio.wait(senders)
        assert all(sender.cancelled() or sender.exception() is None for sender in senders)

    try:
        asyncio.run(mix())
        assert peak_bytes(pid) - before < 250 * MIB
    finally:
        client.stream("memory").delete()
        for key in client.kv.list("memory/"):
            client.kv.delete(key)


def test_written_values_are_not_kept(client, gateway):
    pid, port = gateway
    call = new_caller(client, port, write=EVERYTHING)
    before = peak_bytes(pid)
    for number in range(40):
        assert call("PUT", "/kv/kept", VALUE, **({"if_match": "*"} if number % 2 else {})).status == 200
    client.kv.delete("kept")
    assert peak_bytes(pid) - before < 16 * MIB


@pytest.mark.parametrize(("method", "large", "small"), [("export", [1_200_000], [1]), ("stream", [48, 25_000], [1, 1])])
def test_downloads_neither_fill_the_memory_nor_stop_small_calls(client, gateway, method, large, small):
    pid, port = gateway
    call = new_caller(client, port, write=EVERYTHING)
    path, accept = f"/services/Tools/{method}", "application/octet-stream"
    before = peak_bytes(pid)
    with ExitStack() as opened:
        downloads = []
        for _ in range(28):
            connection = opened.enter_context(closing(call.begin("POST", path, {"args": large}, accept=accept)))
            downloads.append(opened.enter_context(connection.getresponse()))
            assert call("POST", path, {"args": small}, accept=accept).body == b"0123456789"
        assert all(download.read() == b"0123456789" * 1_200_000 for download in downloads)
    assert peak_bytes(pid) - before < 160 * MIB
