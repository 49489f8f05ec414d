"""An etcd and a NATS that ask for a password, and commands whose output must never show it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from click.testing import CliRunner

from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes, administer
from tests.adapters.nats_servers import NatsServers
from zcluster.admin import lifecycle
from zcluster.cli.main import root

SECRET = f"s{os.urandom(6).hex()}"


class Servers(NamedTuple):
    etcd: EtcdNodes
    nats: NatsServers
    kv: str
    streams: str

    @property
    def flags(self) -> str:
        return f"--kv {self.kv} --streams {self.streams}"


@contextmanager
def protected_servers(directory: Path) -> Iterator[Servers]:
    """Start both, and work in `directory` with a home whose clusters are removed at the end."""
    if reason := missing("etcd") or missing("nats"):
        pytest.skip(reason)
    with (
        EtcdNodes(directory, 1, "--bcrypt-cost", "4") as etcd,
        NatsServers(directory, settings=f'authorization {{ token: "{SECRET}" }}') as nats,
        pytest.MonkeyPatch.context() as patch,
    ):
        administer(etcd, "role/add", name="root")
        for name in ("root", "ada"):
            administer(etcd, "user/add", name=name, password=SECRET)
            administer(etcd, "user/grant", user=name, role="root")
        administer(etcd, "enable")
        patch.setenv("ZCLUSTER_HOME", str(directory / "home"))
        patch.chdir(directory)
        try:
            yield Servers(
                etcd, nats, etcd.address.replace("//", f"//root:{SECRET}@"), nats.address.replace("//", f"//{SECRET}@")
            )
        finally:
            for cluster in lifecycle.clusters():
                lifecycle.down(cluster["cluster"], 0, purge=True)


def command(line: str, code: int = 0, stdin: str = "") -> str:
    """Run a command in this process, and return all its output."""
    done = CliRunner().invoke(root, line.split(), input=stdin)
    assert done.exit_code == code and SECRET not in done.output, f"{line}: {done.exit_code}: {done.output}"
    return done.output


def program(line: str, code: int = 0, stdin: str = "") -> str:
    """Like `command`, in a process of its own."""
    words = [sys.executable, "-m", "zcluster", *line.split()]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=120, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == code and SECRET not in output, f"{line}: {done.returncode}: {output}"
    return output
