"""A cluster's archive stays on its server, and keeps working credentials, whatever the next shell has."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

import zcluster
from tests.e2e.archive.disaster import running, wait_archived
from tests.e2e.cli.commands import in_process
from tests.s3_mock import BUCKET, Refusal, S3Mock
from zcluster import config
from zcluster.admin import directory, lifecycle
from zcluster.admin.archive import place
from zcluster.admin.archive.s3 import Server
from zcluster.errors import StorageError
from zcluster.system import archive_progress
from zcluster.system.archive_control import s3_variables
from zcluster.system.process import read_environment

ADDRESS = f"s3://{BUCKET}/shop"
Shell = Callable[[Mapping[str, str]], None]


@pytest.fixture
def shell(monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A function that replaces this process's variables of S3."""

    def replace(variables: Mapping[str, str]) -> None:
        for name in s3_variables(os.environ):
            monkeypatch.delenv(name)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return replace


@pytest.fixture
def server() -> Iterator[S3Mock]:
    with S3Mock() as server:
        yield server


@pytest.fixture
def other() -> Iterator[S3Mock]:
    with S3Mock() as server:
        yield server


@pytest.fixture(autouse=True)
def short_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """These tests wait for the archiver themselves."""
    monkeypatch.setattr("zcluster.cli.shared.archiving.FIRST_REPORT_S", 0)


def shop(*words: str, succeeds: bool = True) -> str:
    done = in_process("-c", "shop", *words)
    assert (done.returncode == 0) == succeeds, done
    return done.stdout + done.stderr


def write_file(path: Path, variables: Mapping[str, str]) -> str:
    path.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    return str(path)


def test_only_working_keys_and_an_explicit_move_change_the_archive(server: S3Mock, other: S3Mock, shell: Shell) -> None:
    server.key_ids |= {"reader", "second"}
    server.fault = lambda one: Refusal(403, "AccessDenied") if (one.key_id, one.method) == ("reader", "PUT") else None
    shell(server.variables())
    with running("shop", nodes=1, archive=ADDRESS) as cluster:
        wait_archived(cluster)
        archiver = cluster.identity("archiver")
        for variables, warning in [
            (other.variables(), f"stays at {server.endpoint}"),
            (server.variables("unknown"), "InvalidAccessKeyId"),
            (server.variables("reader"), "AccessDenied"),
        ]:
            shell(variables)
            assert warning in shop("up")
            if variables["AWS_ENDPOINT_URL"] == server.endpoint:
                assert warning in shop("config", "set", "archive", ADDRESS)
            assert cluster.identity("archiver") == archiver
        shell(other.variables())
        assert "1 base" in shop("archive")
        assert not other.requests

        shell(server.variables("second"))
        assert "archiver started again" in shop("up")
        server.key_ids = {"second"}
        wait_archived(cluster)
        assert not [name for name in server.objects if "probe" in name]

        shell(other.variables("unknown"))
        assert "InvalidAccessKeyId" in shop("config", "set", "archive", ADDRESS, succeeds=False)
        assert place.remembered_servers(cluster.directory) == {ADDRESS: Server(endpoint=server.endpoint)}
        shell(other.variables())
        assert f"is now at {other.endpoint}" in shop("config", "set", "archive", ADDRESS)
        wait_archived(cluster)
        assert [name for name in other.objects if "/base/" in name]


def test_a_file_gives_its_keys_to_the_archiver_alone(server: S3Mock, shell: Shell, tmp_path: Path) -> None:
    shell({"AWS_ENDPOINT_URL": server.endpoint})
    keys = write_file(tmp_path / "keys", server.variables())
    with running("shop", nodes=1) as cluster:
        shop("up", "--archive", ADDRESS, "--archive-env-file", keys)
        wait_archived(cluster)
        archiver = cluster.identity("archiver")
        write_file(tmp_path / "keys", server.variables("second"))
        assert "InvalidAccessKeyId" in shop("up")
        assert "InvalidAccessKeyId" in shop("restart", "archiver", succeeds=False)
        assert cluster.identity("archiver") == archiver
        server.key_ids.add("second")
        assert "archiver started again" in shop("up")
        server.key_ids = {"second"}

        lifecycle.down("shop", 60)
        shop("up")
        shop("put", "invoice", "paid")
        for process in cluster.control.processes().values():
            assert "secret-of" not in repr(read_environment(process.pid, b""))
        lifecycle.down("shop", 60)
        assert "Verified" in shop("archive", "--verify")
        assert "1 base" in shop("archive", ADDRESS)
        stored = [path.read_bytes() for path in cluster.directory.rglob("*") if path.is_file()]
        assert not [content for content in (*stored, *server.objects.values()) if b"secret-of" in content]
    assert "1 base" in shop("archive", ADDRESS, "--archive-env-file", keys)
    with zcluster.LocalCluster(1, 0, restore=ADDRESS, archive_env_file=keys) as copy, copy.connect() as client:
        assert client.kv.get("invoice") == b"paid"


def test_a_cluster_of_an_older_release_remembers_the_server_with_its_history(
    server: S3Mock, other: S3Mock, shell: Shell
) -> None:
    spec = directory.create("shop", config.make_settings(archive=ADDRESS))
    archive_progress.write(spec.path, archive_progress.ArchiveProgress(target=ADDRESS, history="c/r", index=7))
    server.objects["shop/c/r/head.json"] = b""
    shell(other.variables())
    with pytest.raises(StorageError, match="lacks what this cluster has archived"):
        place.open_for_archiver(spec)
    for variables in (server.variables(), other.variables()):
        shell(variables)
        assert place.open_for_archiver(spec).children() == ["c"]
    lifecycle.down("shop", 0, purge=True, accept_loss=True)


def test_variables_without_an_endpoint_do_not_lead_to_amazon(shell: Shell, tmp_path: Path) -> None:
    shell({})
    known = Server(endpoint="http://127.0.0.1:1", region="north", virtual_hosted="false")
    place.remember(tmp_path, ADDRESS, known)
    assert place.server_in_force(ADDRESS, {"AWS_DEFAULT_REGION": "south"}, tmp_path) == known
    assert place.named_server(f"s3://{BUCKET}/other", {}, tmp_path) == known
    assert place.named_server("s3://elsewhere", {}, tmp_path) == Server()
    moved = place.named_server(ADDRESS, {"AWS_ENDPOINT": "http://127.0.0.1:2/"}, tmp_path)
    assert moved == Server(endpoint="http://127.0.0.1:2")


def test_repeating_the_address_only_warns_while_the_server_refuses(server: S3Mock, shell: Shell) -> None:
    shell(server.variables())
    spec = directory.create("shop", config.make_settings(archive=ADDRESS))
    server.fault = lambda one: Refusal(403, "AccessDenied")
    assert "AccessDenied" in shop("config", "set", "archive", ADDRESS)
    assert not place.remembered_servers(spec.path)
    lifecycle.down("shop", 0, purge=True, accept_loss=True)
