"""One request to S3 that is never answered delays neither the archiver nor a restore for long, and fails neither."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from zcluster.admin.archive import s3
from zcluster.admin.archive.ledger import Anchor, Ledger
from zcluster.admin.archive.writer import HistoryWriter
from zcluster.base.types import KIND_NOOP, Entry
from zcluster.system.archive_control import s3_variables


class ForgetfulHandler(BaseHTTPRequestHandler):
    """Carries out every request, but does not answer the first one with each method and path."""

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["Content-Length"]))
        if "If-None-Match" in self.headers and self.path in self.server.objects:
            self.answer(412)
        else:
            self.server.objects[self.path] = content
            self.answer(200)

    def do_GET(self) -> None:
        if self.path in self.server.objects:
            self.answer(200, self.server.objects[self.path])
        else:
            self.answer(404)

    def answer(self, status: int, content: bytes = b"") -> None:
        if self.requestline not in self.server.seen:
            self.server.seen.add(self.requestline)
            self.rfile.read()  # until the client hangs up
            return
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", '"1"')
        self.end_headers()
        self.wfile.write(content)


@pytest.fixture
def target(monkeypatch: pytest.MonkeyPatch) -> Iterator[s3.S3Target]:
    with ThreadingHTTPServer(("127.0.0.1", 0), ForgetfulHandler) as server:
        server.objects, server.seen = {}, set()
        for name in s3_variables(os.environ):
            monkeypatch.delenv(name)
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield s3.S3Target("s3://backups/shop")
        server.shutdown()


def test_a_log_is_archived_although_answers_are_lost(target: s3.S3Target) -> None:
    writer = HistoryWriter(target, Ledger(owner="test", history="c1/r1", started_ms=0), lambda ledger: None, "shop")
    entries = [Entry(1, 1, KIND_NOOP, b"")]
    writer.start_chain(Anchor(1))
    writer.append(entries, Anchor(1).extended(entries), until_ms=0)

    writer.resume()
    assert writer.chain.last_index == 1
