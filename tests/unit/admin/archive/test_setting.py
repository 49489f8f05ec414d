"""The setting `archive`: its addresses, and the targets and clusters that are refused."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

import zcluster
from tests.unit.admin.archive.recorder import HISTORY, Recorder
from zcluster import config
from zcluster.admin import directory, lifecycle
from zcluster.admin.backups.archiving import prepare_archive, refuse_empty_start
from zcluster.admin.cluster import Cluster
from zcluster.admin.settings import adopt_archive
from zcluster.cli.shared.settings import gather, parse_value
from zcluster.errors import Conflict, InvalidInput, StorageError
from zcluster.supervisor.archiving import with_variables
from zcluster.system import archive_progress


@pytest.fixture(autouse=True)
def places(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "ada"))
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))


def test_a_path_starts_where_it_was_written(tmp_path: Path) -> None:
    file = tmp_path / "app" / "zcluster.toml"
    file.parent.mkdir()
    file.write_text('archive = "saved"')
    assert gather({}, config_file=file)["archive"].value == f"{tmp_path}/app/saved"
    assert gather({"archive": "saved/"})["archive"].value == f"{tmp_path}/saved"
    assert parse_value("archive", "~/saved") == f"{tmp_path}/ada/saved"


def test_the_retention_may_have_a_unit() -> None:
    assert parse_value("archive_keep_seconds", "30d") == 2_592_000


@pytest.mark.parametrize(
    "value", ["s3://key:secret@bucket", "s3://bucket?key=secret", "s3:/bucket", "s3://", "gs://bucket", "off", "a\0", 7]
)
def test_a_mistaken_address_is_not_taken_for_a_directory(value: object) -> None:
    with pytest.raises(InvalidInput) as refusal:
        config.make_settings(archive=value)
    assert "secret" not in str(refusal.value)


def test_only_a_new_directory_is_created(tmp_path: Path) -> None:
    archive = tmp_path / "disk" / "shop"
    prepare_archive({"archive": archive}, None, current=str(archive))
    assert not archive.exists()
    prepare_archive({"archive": archive}, None)
    assert archive.stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("path", ["home/shop", "link/shop/saved", "file"])
def test_an_unusable_directory_creates_no_cluster(tmp_path: Path, path: str) -> None:
    (tmp_path / "link").symlink_to("home")
    (tmp_path / "file").touch()
    with pytest.raises(InvalidInput, match="archive"):
        lifecycle.up("shop", {"archive": path})
    assert not (tmp_path / "home").exists()


def test_a_cluster_with_shared_data_has_no_archive() -> None:
    spec = directory.create("shop", config.make_settings())
    config.save_spec(replace(spec, format=config.SHARED_DATA_FORMAT))
    with pytest.raises(Conflict, match="--kv"):
        lifecycle.up("shop", {"archive": "saved"})


def test_new_keys_do_not_inherit_an_old_token() -> None:
    environment = {"PATH": "/bin", "AWS_ACCESS_KEY_ID": "old", "AWS_SESSION_TOKEN": "old"}
    assert with_variables(environment, {"AWS_ACCESS_KEY_ID": "new"}) == {"PATH": "/bin", "AWS_ACCESS_KEY_ID": "new"}


def test_a_file_of_variables_is_checked_only_when_it_is_new(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="environment file"):
        lifecycle.up("shop", {"archive_env_file": "keys"})
    spec = directory.create("shop", config.make_settings(archive_env_file="keys"))
    assert prepare_archive({"archive_env_file": "keys"}, spec.path) == {"archive_env_file": f"{tmp_path}/keys"}


@pytest.mark.medium
def test_no_empty_cluster_is_created_beside_its_own_backup(tmp_path: Path) -> None:
    archive = Recorder(tmp_path / "saved")
    given = {"archive": str(archive.root)}
    refuse_empty_start("shop", tmp_path / "new", given)  # without a base, it holds no data
    archive.base()
    refuse_empty_start("other", tmp_path / "new", given)
    with pytest.raises(Conflict, match=f"(?s)another place.*restore .* --history {HISTORY} --archive "):
        lifecycle.up("shop", given)
    archive.update(cluster="local")
    with pytest.raises(Conflict, match="restore="):
        zcluster.LocalCluster(data_dir="new", archive=archive.root)
    with pytest.raises(StorageError, match="cannot be read"):
        refuse_empty_start("shop", tmp_path / "new", {"archive": str(tmp_path / "absent")})
    assert not list(tmp_path.rglob("cluster.json"))


@pytest.mark.parametrize("kind", ["temporary", "shared", "archived", "once archived"])
def test_only_a_lasting_cluster_that_never_had_an_archive_takes_that_of_the_settings(tmp_path: Path, kind: str) -> None:
    settings = config.make_settings(archive="own" if kind == "archived" else "")
    spec = directory.create("shop", settings, ephemeral=kind == "temporary")
    if kind == "shared":
        config.save_spec(replace(spec, format=config.SHARED_DATA_FORMAT))
    elif kind == "once archived":
        archive_progress.write(spec.path, archive_progress.ArchiveProgress(target="/earlier"))
    assert not adopt_archive(Cluster(spec.path), {"archive": str(tmp_path / "saved")}, pytest.fail)
    assert config.load_spec(spec.path).settings == settings and not (tmp_path / "saved").exists()


def test_an_unusable_archive_of_the_settings_is_taken_so_that_the_status_reports_it(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    cluster = Cluster(directory.create("shop", config.make_settings()).path)
    warnings: list[str] = []
    assert adopt_archive(cluster, {"archive": f"{tmp_path}/file/saved"}, warnings.append)
    assert cluster.spec.settings.archive == f"{tmp_path}/file/saved" and "cannot create" in warnings[0]
