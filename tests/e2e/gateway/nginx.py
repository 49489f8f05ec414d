"""A real nginx in front of a gateway, with the configuration that the manual shows."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.gateway.calling import free_port
from tests.polling import until

MANUAL = Path(__file__).parents[3] / "docs" / "gateway.md"
NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
needs_nginx = pytest.mark.skipif(not (NGINX and shutil.which("openssl")), reason="nginx or openssl is not installed")

_MAIN = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    include site.conf;
}
"""
_MAKE_CERTIFICATE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout gateway.key -out gateway.crt "
    "-subj /CN=gateway -addext subjectAltName=IP:127.0.0.1"
)


class Proxy(NamedTuple):
    """`port` serves the same site as `tls_port`, without TLS."""

    port: int
    tls_port: int
    certificate: Path


def recipe() -> str:
    (block,) = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    return block


@contextmanager
def nginx(gateway_port: int, site: str | None = None) -> Iterator[Proxy]:
    """Run the manual's recipe, or a variant of it. Only its addresses and paths are changed."""
    site = site or recipe()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        proxy = Proxy(free_port(), free_port(), folder / "gateway.crt")
        replacements = {
            "127.0.0.1:8750": f"127.0.0.1:{gateway_port}",
            "listen 443": f"listen 127.0.0.1:{proxy.port}; listen 127.0.0.1:{proxy.tls_port}",
            "/etc/ssl": name,
        }
        for shown, used in replacements.items():
            assert shown in site
            site = site.replace(shown, used)
        (folder / "site.conf").write_text(site)
        (folder / "nginx.conf").write_text(_MAIN)
        subprocess.run(_MAKE_CERTIFICATE.split(), cwd=folder, check=True, capture_output=True)
        with subprocess.Popen([NGINX, "-e", "stderr", "-p", name, "-c", "nginx.conf"]) as process:
            try:
                # nginx writes this file once it listens.
                until(lambda: (folder / "nginx.pid").exists() or process.poll() is not None)
                assert process.poll() is None, "nginx has not started"
                yield proxy
            finally:
                process.kill()
