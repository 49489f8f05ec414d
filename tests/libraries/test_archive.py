"""An archive in a real S3 server restores every moment after a disaster, and its credentials stay in memory."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.depth import SEED, deep
from tests.e2e.archive.disaster import progress_of, running, survive_disaster
from tests.e2e.cli.commands import in_process, z
from tests.libraries.seaweedfs import BUCKET, SeaweedFS
from tests.polling import until
from zcluster.admin.archive.target import Target, open_target
from zcluster.system.archive_control import s3_variables

ADDRESS = f"s3://{BUCKET}/shop"


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[SeaweedFS]:
    """A running server. The environment has its endpoint, and keys that it refuses."""
    for name in s3_variables(os.environ):
        monkeypatch.delenv(name)
    server = SeaweedFS(tmp_path_factory.mktemp("seaweedfs"))
    try:
        server.start()
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", f"{server.secret}-expired")
        yield server
    finally:
        server.kill()


def objects_in(target: Target, folder: str = "") -> Iterator[tuple[str, bytes]]:
    for child in target.children(folder):
        name = f"{folder}/{child}".lstrip("/")
        if target.children(name):
            yield from objects_in(target, name)
        else:
            yield name, b"".join(target.read(name))


@pytest.mark.parametrize("seed", range(SEED + 1, SEED + 1 + deep(1)))
def test_every_restored_moment_equals_the_model(
    server: SeaweedFS, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    stale_shell = dict(os.environ)
    engine = "raft" if seed % 2 else "paxos"
    with running("shop", engine=engine, stream_segment_bytes=2048, checkpoint_bytes=16_384) as cluster:
        outputs = [in_process("-c", "shop", "config", "set", "archive", ADDRESS)]
        assert "warning" in outputs[0].stderr
        until(lambda: "SignatureDoesNotMatch" in progress_of(cluster).error)
        outputs += [z("-c", "shop", "status"), z("-c", "shop", "status", "--json")]

        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", server.secret)
        outputs.append(in_process("-c", "shop", "up"))
        assert "archiver started again" in outputs[-1].stdout
        os.kill(cluster.control.status().pid, signal.SIGKILL)
        outputs.append(z("-c", "shop", "status", env=stale_shell))  # the new supervisor takes the archiver's keys
        survive_disaster(cluster, server.killed, seed, tmp_path)
    outputs.append(in_process("archive", ADDRESS, "--verify"))

    assert [output for output in outputs if output.returncode] == []
    contents = dict(objects_in(open_target(ADDRESS)))
    contents |= {str(path): path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    contents["output"] = repr(outputs).encode()
    assert str(tmp_path / "lost" / "logs" / "archiver.log") in contents
    for secret in (server.key_id, server.secret):
        assert [name for name, content in contents.items() if secret.encode() in content] == []
