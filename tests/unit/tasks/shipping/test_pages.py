"""Writes to a large buffer are noticed, with the kernel's help and without it."""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator

import pytest

from zcluster.host import platform
from zcluster.host.platform import pages as kernel_pages
from zcluster.tasks.shipping.globals import pages
from zcluster.tasks.shipping.globals.pages import Memory

SIZE = 1 << 18


@pytest.fixture(params=["as available", "by checksum"], autouse=True)
def tracking(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    if request.param == "by checksum":
        monkeypatch.setattr(kernel_pages, "_descriptors", lambda: None)
    yield


@pytest.mark.parametrize("place", [0, 5000, SIZE // 2, SIZE - 1])
def test_a_write_is_noticed(place: int) -> None:
    view = memoryview(bytearray(SIZE))
    memory = Memory(view)
    view[place] = 0
    assert memory.unchanged(view), "the same content"
    assert memory.unchanged(memoryview(bytes(SIZE))), "at another address"
    view[place] = 1
    assert not memory.unchanged(view)
    assert not memory.unchanged(view), "also the second time"


def test_a_write_by_the_kernel_is_noticed() -> None:
    view = memoryview(bytearray(SIZE))
    memory = Memory(view, checksum=False)
    with open("/dev/urandom", "rb", buffering=0) as file:
        assert file.readinto(view[SIZE // 2 :][:100]) == 100
    assert not memory.unchanged(view)


def test_watchers_of_one_buffer_do_not_hide_writes_from_each_other() -> None:
    view = memoryview(bytearray(SIZE))
    first = Memory(view)
    view[SIZE // 2] = 1
    second, third = Memory(view[1000:]), Memory(view)
    assert not first.unchanged(view)
    del second
    assert third.unchanged(view)
    view[SIZE // 2] = 2
    assert not third.unchanged(view)


def test_a_write_through_another_mapping_is_noticed() -> None:
    file = platform.memory_file("pages")
    os.ftruncate(file, SIZE)
    with mmap.mmap(file, SIZE) as mapping, memoryview(mapping) as view:
        memory = Memory(view)
        os.pwrite(file, b"x", SIZE // 2)
        assert not memory.unchanged(view)
    os.close(file)


def test_an_unchanged_buffer_is_read_only_where_writes_cannot_be_tracked(monkeypatch: pytest.MonkeyPatch) -> None:
    view = memoryview(bytearray(SIZE))
    memory, reads, checksum = Memory(view), [], pages.crc32
    monkeypatch.setattr(pages, "crc32", lambda data: reads.append(1) or checksum(data))
    assert memory.unchanged(view)
    assert bool(reads) == (kernel_pages._descriptors() is None)
