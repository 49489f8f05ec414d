"""A cluster that is started from one of uv's temporary environments."""

from __future__ import annotations

import subprocess
import sys
import zipfile
from pathlib import Path

from uv import find_uv_bin

import zcluster
from tests.e2e.cli.commands import WATCHDOG_S, z


def test_commands_tell_of_an_environment_that_uv_deletes(private_home: Path, tmp_path: Path) -> None:
    wheel = tmp_path / "empty-1.0-py3-none-any.whl"
    files = {
        "METADATA": "Metadata-Version: 2.1\nName: empty\nVersion: 1.0",
        "WHEEL": "Wheel-Version: 1.0",
        "RECORD": "",
    }
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, text in files.items():
            archive.writestr(f"empty-1.0.dist-info/{name}", text)

    def under_uv(*arguments: str) -> str:
        options = ["--offline", "--no-project", f"--cache-dir={tmp_path}/cache", f"--python={sys.executable}"]
        command = [find_uv_bin(), "run", *options, f"--with={wheel}", "python", "-m", "zcluster", *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=WATCHDOG_S, check=False).stderr

    try:
        assert "temporary environment" in under_uv("up", "--nodes", "1")
        said = under_uv("status")
        assert "was deleted" in said and "temporary environment" in said
        assert "warning" not in z("restart").stderr
        assert "temporary environment" not in under_uv("up")
        with zcluster.connect() as client:
            assert client.submit(abs, -7).result(WATCHDOG_S) == 7
    finally:
        z("down", "--purge", "--yes")
