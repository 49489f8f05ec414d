"""The directory target, and the checks that come before any request to S3."""

from __future__ import annotations

import pytest

from zcluster.admin.archive.s3 import check_variables, split_address
from zcluster.admin.archive.target import open_target
from zcluster.admin.backups.archiving import prepare_archive
from zcluster.errors import InvalidInput, StorageError

KEYS = {"AWS_ACCESS_KEY_ID": "dummy", "AWS_SECRET_ACCESS_KEY": "hunter2"}


def test_an_object_is_created_once_and_is_private(tmp_path):
    target = open_target(str(tmp_path))
    assert [target.create("a/b/c", content) for content in (b"first", b"second")] == [True, False]
    assert list(target.read("a/b/c")) == [b"first"]
    assert {path.stat().st_mode & 0o077 for path in tmp_path.glob("a/**/*")} == {0}
    target.delete("a/b/c")
    with pytest.raises(FileNotFoundError):
        list(target.read("a/b/c"))


def test_a_vanished_directory_is_neither_empty_nor_made_again(tmp_path):
    target = open_target(str(tmp_path / "unmounted"))
    for use in (lambda: target.create("a/b", b""), lambda: list(target.read("a/b")), target.children):
        with pytest.raises(StorageError, match="mounted"):
            use()
    assert not (tmp_path / "unmounted").exists()


def test_an_empty_mount_point_is_refused_until_it_is_set_again(tmp_path):
    target = open_target(str(tmp_path), needs_marker=True)
    prepare_archive({"archive": tmp_path}, None, current=str(tmp_path))
    for use in (lambda: target.create("a/b", b""), lambda: list(target.read("a/b")), target.children):
        with pytest.raises(StorageError, match="mounted"):
            use()
    prepare_archive({"archive": tmp_path}, None)
    assert target.create("a/b", b"")
    assert target.children() == ["a"]


@pytest.mark.parametrize(
    "environ",
    [
        {},
        {**KEYS, "AWS_ACCESS_KEY_ID": ""},
        {"AWS_WEB_IDENTITY_TOKEN_FILE": "token"},
        {**KEYS, "AWS_ENDPOINT_URL": "http://me:hunter2@host"},
        {**KEYS, "AWS_ENDPOINT_URL": "host:9000"},
        {**KEYS, "AWS_SESSION_TOKEN": "hunter2\n"},
    ],
)
def test_unusable_variables_are_refused_without_their_values(environ):
    with pytest.raises(InvalidInput) as refused:
        check_variables(environ)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize("address", ["s3://", "gs://bucket", "s3://me:hunter2@bucket", "s3://b/../c", "s3://b/c//d"])
def test_a_malformed_address_is_refused_without_its_password(address):
    with pytest.raises(InvalidInput) as refused:
        split_address(address)
    assert "hunter2" not in str(refused.value)


def test_a_listing_has_sizes_and_starts_behind_a_name(tmp_path):
    target = open_target(str(tmp_path))
    for name in ("1", "2", "3"):
        target.create(f"log/{name}", name.encode() * int(name))
    assert {name: listed.size_bytes for name, listed in target.objects("log", "1").items()} == {"2": 2, "3": 3}
    assert target.objects("base") == {}
