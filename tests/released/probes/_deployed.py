"""A cluster with a deployed module. Like the probes, this uses only what each compared release offers its users."""

import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path


def command(*words):
    return subprocess.check_output([sys.executable, "-m", "zcluster", *words], text=True).strip()


@contextmanager
def deployed(source, *options):
    """Start the default cluster with these options of `up`, and deploy the source as the module `shop`."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "shop.py").write_text(source)
        try:
            command("up", "--nodes", "1", "--workers", "1", "--wait", "2m", *options)
            command("deploy", "shop", "--directory", directory, "--timeout", "2m")
            yield
        finally:
            command("--yes", "down", "--purge")
