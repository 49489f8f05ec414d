"""The target in S3 outlasts transient answers, meets a bucket's demands, and names the cause of other failures."""

from __future__ import annotations

import os
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.s3_mock import BUCKET, Refusal, Request, S3Mock
from zcluster.admin.archive import s3
from zcluster.admin.archive.reading import read_histories
from zcluster.admin.archive.s3 import S3Target
from zcluster.bench.scratch import scratch_archive
from zcluster.errors import InvalidInput, StorageError

ADDRESS = f"s3://{BUCKET}/shop"


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Mock]:
    monkeypatch.setattr(s3, "PAUSE_S", 0.001)
    monkeypatch.setattr(s3, "PART_BYTES", 100)
    with S3Mock() as server:
        yield server


@pytest.fixture(params=[10, 250], ids=["at_once", "in_parts"])
def base(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    (tmp_path / "base").write_bytes(os.urandom(request.param))
    return tmp_path / "base"


def has_checksum(request: Request) -> bool:
    return any(name.startswith("x-amz-checksum-") for name in request.headers)


def test_bench_removes_only_its_own_archive(server: S3Mock, tmp_path: Path) -> None:
    (tmp_path / "env").write_text("".join(f"{name}={value}\n" for name, value in server.variables().items()))
    server.objects["shop/a/head"] = b"real"
    with scratch_archive(ADDRESS, str(tmp_path / "env")) as folder:
        for name in ("a/head", "a/logs/1"):
            S3Target(folder, server.variables()).replace(name, b"scratch")
        assert len(server.objects) == 3
    assert server.objects == {"shop/a/head": b"real"}


def test_an_upload_is_repeated_after_a_conflict(server: S3Mock, base: Path) -> None:
    def is_last_step(request: Request) -> bool:
        return "if-none-match" in request.headers or (request.method == "POST" and "uploadId" in request.query)

    conflicts = [Refusal(409, "ConditionalRequestConflict")] * 2
    server.fault = lambda request: conflicts.pop() if conflicts and is_last_step(request) else None
    target = S3Target(ADDRESS, server.variables())
    assert [target.create("base", base), target.create("base", base)] == [True, False]
    assert not conflicts
    assert b"".join(target.read("base")) == base.read_bytes()


def test_a_lasting_conflict_is_an_error(server: S3Mock, base: Path) -> None:
    server.fault = lambda request: Refusal(409, "OperationAborted") if request.method != "HEAD" else None
    with pytest.raises(StorageError, match="OperationAborted"):
        S3Target(ADDRESS, server.variables(), patience_s=0).create("base", base)


@pytest.mark.parametrize("refusal", [Refusal(503, "SlowDown"), Refusal(429, "Busy"), Refusal(400, "RequestTimeout")])
def test_every_kind_of_request_outlasts_transient_failures(server: S3Mock, refusal: Refusal) -> None:
    server.fault = lambda request: refusal if len(server.requests) % 7 else None
    target = S3Target(ADDRESS, server.variables())
    assert target.create("log", b"1")
    target.replace("log", b"2")
    assert (target.children(), list(target.read("log"))) == (["log"], [b"2"])
    target.delete("log")
    assert (server.objects, len(server.requests)) == ({}, 35)


@pytest.mark.parametrize("is_locked", [True, False])
def test_uploads_have_checksums_only_if_the_bucket_demands_them(server: S3Mock, base: Path, is_locked: bool) -> None:
    refusal = Refusal(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required")
    server.fault = lambda request: refusal if request.method == "PUT" and has_checksum(request) != is_locked else None
    target = S3Target(ADDRESS, server.variables())
    assert target.create("base", base)
    server.requests.clear()
    target.replace("head", b"1")
    assert server.objects == {"shop/base": base.read_bytes(), "shop/head": b"1"}
    assert len(server.requests) == 1


def test_checksums_are_dropped_again_if_the_server_rejects_them(server: S3Mock) -> None:
    refusals = [Refusal(400, "BadDigest", "wrong checksum")]
    unknown = Refusal(501, "NotImplemented")
    server.fault = lambda request: refusals.pop() if refusals else unknown if has_checksum(request) else None
    target = S3Target(ADDRESS, server.variables())
    with pytest.raises(StorageError):
        target.create("log", b"1")
    assert target.create("log", b"1")


@pytest.mark.parametrize(
    ("status", "code", "cause"),
    [
        (403, "AccessDenied", "rights"),
        (301, "PermanentRedirect", "another region"),
        (400, "AuthorizationHeaderMalformed", "another region"),
        (404, "NoSuchBucket", "does not exist"),
        (403, "RequestTimeTooSkewed", "clock"),
        (400, "ExpiredToken", "AWS_SESSION_TOKEN"),
        (403, "InvalidObjectState", "Glacier"),
    ],
)
def test_a_refusal_names_its_cause_at_once(server: S3Mock, status: int, code: str, cause: str) -> None:
    server.fault = lambda request: Refusal(status, code, "hunter2")
    with pytest.raises(StorageError, match=cause) as refused:
        list(S3Target(ADDRESS, server.variables()).read("log"))
    assert "hunter2" not in str(refused.value)
    assert len(server.requests) == 1


def test_given_variables_are_not_mixed_with_the_shells(server: S3Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    with S3Mock() as other:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", other.endpoint)
        monkeypatch.setenv("AWS_SESSION_TOKEN", "of-the-shell")
        S3Target(ADDRESS, {**server.variables(), "AWS_REGION": "north"}).children()
    (request,) = server.requests
    assert "x-amz-security-token" not in request.headers
    assert "/north/" in request.headers["authorization"]
    inherited = subprocess.run(["env"], capture_output=True, text=True, check=True).stdout
    assert "AWS_SESSION_TOKEN=of-the-shell" in inherited
    assert "secret-of-first" not in inherited


def test_a_private_authority_is_trusted_through_the_bundle(tmp_path: Path) -> None:
    key, certificate = str(tmp_path / "key"), str(tmp_path / "certificate")
    options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3"
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run(["openssl", *options.split(), *extensions, "-keyout", key, "-out", certificate], check=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    with S3Mock(tls) as server:
        assert S3Target(ADDRESS, {**server.variables(), "AWS_CA_BUNDLE": certificate}).create("log", b"")
        with pytest.raises(StorageError, match="AWS_CA_BUNDLE"):
            S3Target(ADDRESS, server.variables()).children()
        for path in (key, f"{key}.absent"):
            with pytest.raises(InvalidInput, match="AWS_CA_BUNDLE"):
                S3Target(ADDRESS, {**server.variables(), "AWS_CA_BUNDLE": path})


def test_foreign_folders_are_not_opened(server: S3Mock) -> None:
    server.objects = {f"shop/{name}": b"" for name in ("", "notes", "photos/2026/head.json", "postgres/base/1")}
    with pytest.raises(InvalidInput, match="holds no archive"):
        read_histories(S3Target(ADDRESS, server.variables()))
    assert [(request.method, request.name) for request in server.requests] == [("LIST", "shop/")]
