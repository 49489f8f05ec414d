"""Metrics as text, for a terminal and for Prometheus, which scrapes /metrics of the dashboard's server.

The dashboard's own token changes at every start, but a scrape job must keep working. Metrics therefore have a separate
token, in a file in the cluster's directory that only the user can read. The file is created on first use. Prometheus
reads it through `credentials_file` and sends it as `Authorization: Bearer SECRET`.
"""

import json
import os
import secrets
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

from zcluster import config
from zcluster.errors import Error
from zcluster.metrics.collect import Collector, StatusSource

SECRET_FILE: Final = "metrics-secret"
SECRET_BYTES_MIN: Final = 16
PORT: Final = 9464
"""The port in the docs and examples; the dashboard accepts any."""
_PLAIN: Final = "text/plain; charset=utf-8"
_SCHEME: Final = "bearer "


def expose(cluster: StatusSource, accept: str = "") -> tuple[bytes, str]:
    """Return (text, content type): OpenMetrics if the client accepts it, else the Prometheus text format."""
    from prometheus_client import CollectorRegistry
    from prometheus_client.exposition import choose_encoder

    encode, kind = choose_encoder(accept)
    registry = CollectorRegistry()
    registry.register(Collector(cluster))
    return encode(registry), kind


def samples(cluster: StatusSource) -> list[dict[str, Any]]:
    """Return the metrics as data: the `name`, `labels` and `value` of each line."""
    found = (sample for family in Collector(cluster).collect() for sample in family.samples)
    return [{"name": sample.name, "labels": sample.labels, "value": sample.value} for sample in found]


def answer(cluster: StatusSource, authorization: str, accept: str) -> tuple[HTTPStatus, bytes, str]:
    """Respond to a GET /metrics with these headers.

    Returns:
        (status, body, content type).
    """
    try:
        secret = read_secret(cluster.directory)
    except OSError as error:
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{error.filename}: {error.strerror}\n".encode(), _PLAIN
    given = authorization[len(_SCHEME) :].strip() if authorization.lower().startswith(_SCHEME) else ""
    if not secrets.compare_digest(given.encode(errors="replace"), secret.encode()):
        where = f"Authorization: Bearer, followed by the contents of {SECRET_FILE} in the cluster's directory"
        return HTTPStatus.UNAUTHORIZED, f"metrics need a header: {where}\n".encode(), _PLAIN
    try:
        return HTTPStatus.OK, *expose(cluster, accept)
    except Error as error:
        return HTTPStatus.SERVICE_UNAVAILABLE, f"{error}\n".encode(), _PLAIN
    except Exception as error:
        text = f"unexpected {type(error).__name__}: {error}. This is a bug in zcluster\n"
        return HTTPStatus.INTERNAL_SERVER_ERROR, text.encode(errors="replace"), _PLAIN


def read_secret(directory: Path) -> str:
    """Return the cluster's metrics token, creating it if necessary.

    Raises:
        OSError: The token's file cannot be read or created.
    """
    path = directory / SECRET_FILE
    with suppress(FileNotFoundError):
        secret = path.read_text("utf-8", errors="replace").strip()
        if len(secret) >= SECRET_BYTES_MIN:
            os.chmod(path, 0o600)  # a copied file may have wider permissions
            return secret
        path.unlink()  # truncated by a full disk, or emptied: unusable
    temporary = directory / f".{SECRET_FILE}.{secrets.token_hex(4)}"
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600), "w") as file:
            file.write(secrets.token_urlsafe(32) + "\n")
        config.sync_file(temporary)
        with suppress(FileExistsError):  # another process created it first: use that one
            os.link(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    config.sync_directory(directory)
    return path.read_text("utf-8").strip()


def scrape_configuration(cluster: str, directory: Path, port: int) -> str:
    """Return a job for Prometheus' `scrape_configs`, and create the token's file if it is missing.

    Raises:
        OSError: The token's file cannot be read or created.
    """
    read_secret(directory)
    return f"""\
- job_name: {json.dumps(f"zcluster-{cluster}")}
  authorization:
    credentials_file: {json.dumps(str(directory.resolve() / SECRET_FILE))}
  static_configs:
    - targets: ["127.0.0.1:{port}"]"""
