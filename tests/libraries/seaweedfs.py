"""A private S3 server on loopback: SeaweedFS, installed beside this Python or else on PATH."""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from obstore.exceptions import BaseError
from obstore.store import S3Store

from tests.polling import Polling
from zcluster.system import ports

HOST = "127.0.0.1"
BUCKET = "backups"
PROGRAM = shutil.which("weed", path=Path(sys.base_prefix, "bin")) or "weed"
PORT_OPTIONS = [f"{part}.{port}" for part in ("master", "volume", "filer", "s3") for port in ("port", "port.grpc")]


class SeaweedFS:
    """A server whose data lie in `directory`, and which accepts only its own random keys."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._process = None
        self.key_id = f"dummy{secrets.token_hex(8)}"
        self.secret = f"dummy{secrets.token_hex(16)}"
        free_ports = filter(ports._is_free, ports._candidates())  # no connection takes these while it is down
        self._ports = {option: next(free_ports) for option in PORT_OPTIONS}
        self.endpoint = f"http://{HOST}:{self._ports['s3.port']}"
        credentials = {"accessKey": self.key_id, "secretKey": self.secret}
        identity = {"name": "test", "credentials": [credentials], "actions": ["Admin", "Read", "Write", "List"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    @property
    def variables(self) -> dict[str, str]:
        return {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_ACCESS_KEY_ID": self.key_id,
            "AWS_SECRET_ACCESS_KEY": self.secret,
        }

    def start(self) -> None:
        """Start the server, and wait until it stores an object. The first one creates the bucket."""
        options = {
            "ip": HOST,
            "ip.bind": HOST,
            "dir": self._directory,
            "master.telemetry": "false",
            "master.peers": "none",
            "master.volumeSizeLimitMB": 64,
            "volume.max": 32,
            "filer.localSocket": "filer.sock",
            "s3.localSocket": "s3.sock",
            "s3.config": "s3.json",
            "s3.port.iceberg": 0,
            **self._ports,
        }
        command = [PROGRAM, "-logtostderr", "server", "-s3", *(f"-{name}={value}" for name, value in options.items())]
        log = self._directory / "log"
        with log.open("wb") as output:
            self._process = subprocess.Popen(command, cwd=self._directory, stdout=output, stderr=output)
        polling = Polling(120)
        while not self._stores():
            assert self._process.poll() is None, log.read_text()
            polling.pause(f"see {log}")

    def _stores(self) -> bool:
        store = S3Store(
            BUCKET,
            endpoint=self.endpoint,
            access_key_id=self.key_id,
            secret_access_key=self.secret,
            client_options={"allow_http": True},
            retry_config={"max_retries": 3},
        )
        try:
            store.put("probe", bytes(4096))
        except BaseError, OSError:
            return False
        return True

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    @contextmanager
    def killed(self) -> Iterator[None]:
        self.kill()
        yield
        self.start()
