"""The files that services own are stored whole or not at all, and are deleted only when nothing can need them."""

from __future__ import annotations

import errno
import shutil
import zlib

import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from tests.unit.storage.stores import CHECKPOINTS, IDENTITY, ROOT, meta
from zcluster.base.owned_files import OwnedFile
from zcluster.errors import Corrupt, StorageError
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.disk import PosixDisk
from zcluster.storage.files import FileDirectory, Swept, read_any_copy, reader_of

CONTENT = b"records"
FILE = OwnedFile("stream", len(CONTENT), zlib.crc32(CONTENT))


def new_directory(*, filled=True):
    disk = FaultyDisk()
    disk.make_directory(CHECKPOINTS)
    directory = FileDirectory(disk, ROOT)
    if filled:
        directory.write(FILE, reader_of([CONTENT]))
    return directory


@pytest.mark.parametrize("content", [b"rekords", b"record"], ids=["changed", "short"])
def test_wrong_content_never_replaces_a_file(content):
    directory = new_directory()
    with pytest.raises(Corrupt, match="does not match its checksum"):
        directory.write(FILE, lambda offset, size: content)
    assert directory.disk.listdir(directory.path) == [directory.path_of(FILE).name]
    assert read_any_copy([directory], FILE)(0, len(CONTENT)) == CONTENT


def test_file_that_cannot_be_opened_is_not_damaged_and_is_read_from_another_node():
    directory = new_directory()
    directory.disk.refuse("open", errno.EMFILE)
    with pytest.raises(StorageError, match="could not open") as caught, directory.open(FILE):
        pass
    assert not isinstance(caught.value, Corrupt)
    assert read_any_copy([directory, new_directory()], FILE)(0, len(CONTENT)) == CONTENT


def test_sweep_does_not_create_the_directory():
    directory = new_directory(filled=False)
    assert (directory.sweep([], CHECKPOINTS), directory.exists()) == (Swept(0, 0), False)


def test_sweep_deletes_nothing_while_a_checkpoint_is_unreadable():
    directory = new_directory()
    path = CheckpointWriter(directory.disk, CHECKPOINTS, meta(7), IDENTITY.cluster_id).finish()
    directory.disk.flip(path, 0)
    assert (directory.sweep([], CHECKPOINTS), directory.stored()) == (Swept(1, len(CONTENT)), [FILE])
    directory.disk.flip(path, 0)
    assert (directory.sweep([], CHECKPOINTS), directory.stored()) == (Swept(0, 0), [])


def test_checkpoint_that_is_pruned_during_a_sweep_keeps_no_file(monkeypatch):
    directory = new_directory()
    disk, size = directory.disk, directory.disk.size
    path = CheckpointWriter(disk, CHECKPOINTS, meta(7), IDENTITY.cluster_id, [FILE]).finish()
    monkeypatch.setattr(disk, "size", lambda handle: disk.unlink(path) or size(handle))
    assert (directory.sweep([], CHECKPOINTS), directory.stored()) == (Swept(0, 0), [])


def test_failed_sweep_names_the_directory():
    directory = new_directory()
    directory.disk.fail("unlink")
    with pytest.raises(StorageError, match="files: could not clean up"):
        directory.sweep([], CHECKPOINTS)
    assert directory.stored() == [FILE]


def test_directory_that_was_removed_by_hand_is_created_again(tmp_path):
    directory = FileDirectory(PosixDisk(), tmp_path)
    directory.write(FILE, reader_of([CONTENT]))
    shutil.rmtree(directory.path)
    assert directory.lacking([FILE]) == [FILE]
    directory.write(FILE, reader_of([CONTENT]))
    assert directory.lacking([FILE]) == []
