"""A small S3 server on loopback, in this process. It has one bucket, checks the key's id, and fails on request."""

from __future__ import annotations

import re
import ssl
import threading
import zlib
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "backups"


class Request(NamedTuple):
    """`method` is LIST for a listing, whose `name` is the prefix. The names in `headers` are in lower case."""

    method: str
    name: str
    query: dict[str, str]
    headers: dict[str, str]
    key_id: str


class Refusal(NamedTuple):
    status: int
    code: str
    message: str = ""


class S3Mock(ThreadingHTTPServer):
    """Serves inside a `with` block.

    Attributes:
        objects: the content of each object, by its name in the bucket.
        key_ids: the accepted keys. Signatures are not checked.
        fault: is asked before each request is carried out, and may return a Refusal.
        requests: all that have arrived.
    """

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[str, bytes] = {}
        self.key_ids = {"first"}
        self.fault: Callable[[Request], Refusal | None] = lambda request: None
        self.requests: list[Request] = []
        self.parts: dict[str, dict[int, bytes]] = {}
        self.lock = threading.Lock()
        self.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)

    def __enter__(self) -> S3Mock:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self.shutdown()
        self.server_close()

    def variables(self, key_id: str = "first") -> dict[str, str]:
        secret = f"secret-of-{key_id}"
        return {"AWS_ENDPOINT_URL": self.endpoint, "AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": secret}

    def handle_error(self, request: object, address: object) -> None:
        """Ignore clients that hang up."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: S3Mock

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        bucket, _, name = unquote(url.path).removeprefix("/").partition("/")
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        headers = {header.lower(): value for header, value in self.headers.items()}
        size_bytes = int(headers.get("content-length", 0))
        body = self.rfile.read(size_bytes)
        if len(body) < size_bytes:  # the client was killed
            return
        signer = re.search("Credential=([^/]*)", headers.get("authorization", ""))
        request = Request(self.command, name, query, headers, signer[1] if signer else "")
        if "list-type" in query:
            request = request._replace(method="LIST", name=query.get("prefix", ""))
        self.server.requests.append(request)
        if request.key_id not in self.server.key_ids:
            self._refuse(403, "InvalidAccessKeyId", request.key_id)
        elif bucket != BUCKET:
            self._refuse(404, "NoSuchBucket")
        elif refusal := self.server.fault(request):
            self._refuse(*refusal)
        else:
            with self.server.lock:
                self._carry_out(request, body)

    do_PUT = do_POST = do_HEAD = do_DELETE = do_GET  # noqa: N815

    def _carry_out(self, request: Request, body: bytes) -> None:
        objects, name = self.server.objects, request.name
        if request.method == "LIST":
            self._list(name, request.query.get("start-after", ""), "delimiter" in request.query)
        elif "uploads" in request.query or "uploadId" in request.query:
            self._upload_in_parts(request, body)
        elif request.method == "PUT" and "if-none-match" in request.headers and name in objects:
            self._refuse(412, "PreconditionFailed")
        elif request.method == "PUT":
            objects[name] = body
            self._answer(200)
        elif request.method == "DELETE":
            objects.pop(name, None)
            self._answer(204)
        elif (content := objects.get(name)) is None:
            self._refuse(404, "NoSuchKey")
        elif span := re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("range", "")):
            self._answer(206, content[int(span[1]) : int(span[2]) + 1], f"bytes {span[1]}-{span[2]}/{len(content)}")
        else:
            self._answer(200, content)

    def _upload_in_parts(self, request: Request, body: bytes) -> None:
        parts = self.server.parts
        if "uploads" in request.query:
            parts[request.name] = {}
        elif request.method == "PUT":
            parts[request.name][int(request.query["partNumber"])] = body
        elif request.method == "POST":
            self.server.objects[request.name] = b"".join(part for _, part in sorted(parts.pop(request.name).items()))
        self._answer(200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")

    def _list(self, prefix: str, after: str, has_folders: bool) -> None:
        """Answer with one page that has everything."""
        items: dict[str, None] = {}
        for name, content in sorted(self.server.objects.items()):
            if not name.startswith(prefix) or name <= after:
                continue
            folder, slash, _ = name.removeprefix(prefix).partition("/")
            if has_folders and slash:
                items[f"<CommonPrefixes><Prefix>{escape(prefix + folder)}/</Prefix></CommonPrefixes>"] = None
            else:
                time = "<LastModified>2020-01-01T00:00:00Z</LastModified>"
                facts = f"{time}<Size>{len(content)}</Size><ETag>{zlib.crc32(content)}</ETag>"
                items[f"<Contents><Key>{escape(name)}</Key>{facts}</Contents>"] = None
        self._answer(200, f"<ListBucketResult>{''.join(items)}</ListBucketResult>".encode())

    def _refuse(self, status: int, code: str, message: str = "") -> None:
        self._answer(status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode())

    def _answer(self, status: int, body: bytes = b"", content_range: str = "") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", "Wed, 01 Jan 2020 00:00:00 GMT")
        if content_range:
            self.send_header("Content-Range", content_range)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *arguments: object) -> None:
        pass
