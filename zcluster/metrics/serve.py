"""Metrics as text: for a terminal, and for Prometheus, which asks the dashboard's server at /metrics.

The address of that server holds a secret of its own, new at every start. Prometheus goes on asking for years, so its
secret is in a file of the cluster's directory that only the user can read, made when it is first needed; a scrape sends
it as `Authorization: Bearer SECRET`, by way of `credentials_file`.
"""

from __future__ import annotations

import json
import os
import secrets
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from zcluster.errors import Error
from zcluster.metrics.collect import Collector, StatusSource

SECRET_FILE: Final = "metrics-secret"
SECRET_BYTES_MIN: Final = 16
PORT: Final = 9464
"""What docs and examples use; the dashboard takes any."""
_PLAIN: Final = "text/plain; charset=utf-8"
_SCHEME: Final = "bearer "


def expose(cluster: StatusSource, accept: str = "") -> tuple[bytes, str]:
    """(text, its content type): OpenMetrics for who accepts it, else Prometheus' own form."""
    from prometheus_client import CollectorRegistry
    from prometheus_client.exposition import choose_encoder

    encode, kind = choose_encoder(accept)
    registry = CollectorRegistry()
    registry.register(Collector(cluster))
    return encode(registry), kind


def samples(cluster: StatusSource) -> list[dict[str, Any]]:
    """The same as data: `name`, `labels` and `value` of each line."""
    found = (sample for family in Collector(cluster).collect() for sample in family.samples)
    return [{"name": sample.name, "labels": sample.labels, "value": sample.value} for sample in found]


def answer(cluster: StatusSource, authorization: str, accept: str) -> tuple[HTTPStatus, bytes, str]:
    """To a GET /metrics with these headers: status, body, content type."""
    try:
        secret = read_secret(cluster.directory)
    except OSError as error:
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{error.filename}: {error.strerror}\n".encode(), _PLAIN
    given = authorization[len(_SCHEME) :].strip() if authorization.lower().startswith(_SCHEME) else ""
    if not secrets.compare_digest(given.encode(errors="replace"), secret.encode()):
        where = f"Authorization: Bearer, and what is in {SECRET_FILE} in the cluster's directory"
        return HTTPStatus.UNAUTHORIZED, f"metrics need a header: {where}\n".encode(), _PLAIN
    try:
        return HTTPStatus.OK, *expose(cluster, accept)
    except Error as error:
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{error}\n".encode(), _PLAIN
    except Exception as error:
        text = f"unexpected {type(error).__name__}: {error}. This is a bug in zcluster\n"
        return HTTPStatus.INTERNAL_SERVER_ERROR, text.encode(errors="replace"), _PLAIN


def read_secret(directory: Path) -> str:
    """The cluster's secret for metrics; made if there is none. Raises: OSError."""
    path = directory / SECRET_FILE
    with suppress(FileNotFoundError):
        secret = path.read_text(errors="replace").strip()
        if len(secret) >= SECRET_BYTES_MIN:
            os.chmod(path, 0o600)  # somebody may have copied it here
            return secret
        path.unlink()  # cut short by a full disk, or emptied: worth nothing
    temporary = directory / f".{SECRET_FILE}.{secrets.token_hex(4)}"
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as file:
            file.write(secrets.token_urlsafe(32) + "\n")
        with suppress(FileExistsError):  # somebody else was quicker: theirs counts
            os.link(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    return path.read_text().strip()


def scrape_configuration(cluster: str, directory: Path, port: int) -> str:
    """A job for `scrape_configs` of Prometheus. Raises: OSError."""
    read_secret(directory)
    return f"""\
- job_name: {json.dumps(f"zcluster-{cluster}")}
  authorization:
    credentials_file: {json.dumps(str(directory.resolve() / SECRET_FILE))}
  static_configs:
    - targets: ["127.0.0.1:{port}"]"""
