"""Arrays between processes: mapped files stay shared, and everything else is a private, writable copy."""

from __future__ import annotations

import mmap
import pickle
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy
import pytest

from tests.skips import linux_only, needs_proc
from zcluster.host import platform
from zcluster.tasks import shared_files
from zcluster.tasks.client.repeated_arrays import RepeatedArrays
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.pickling import arrays

pytestmark = pytest.mark.medium


def rebuild(reduced: Any) -> Any:
    return reduced[0](*reduced[1])


@pytest.mark.parametrize(
    "view",
    [
        lambda whole: whole,
        lambda whole: whole.T,
        lambda whole: whole[::-1, 1::2, 3],
        lambda whole: whole.reshape(12, 5)[7],
        lambda whole: numpy.asarray(whole[1]).view("u1"),
    ],
)
def test_any_view_of_a_memmap_is_the_same_part_of_the_file(tmp_path: Path, view: Callable[[Any], Any]) -> None:
    whole = numpy.memmap(tmp_path / "data", "i4", "w+", offset=mmap.PAGESIZE + 12, shape=(3, 4, 5))
    whole.flat = range(60)
    here = view(whole)
    there = rebuild(arrays.reduce_global(here))
    assert (type(there), there.tolist()) == (type(here), here.tolist())
    there += 1
    assert there.tolist() == here.tolist()


@linux_only("list of mappings")
def test_renamed_and_deleted_files_stay_shared(tmp_path: Path) -> None:
    named = numpy.memmap(tmp_path / "before", int, "w+", shape=1)
    arrays.mapped_file(named)
    (tmp_path / "before").rename(tmp_path / "after")
    with tempfile.TemporaryFile() as file:
        nameless = numpy.memmap(file, int, "w+", shape=1)
    for here in (named, nameless):
        rebuild(arrays.reduce_global(here))[0] = 5
        assert here[0] == 5


def test_without_a_list_of_mappings_a_memmap_is_shared_by_name_or_copied_with_a_warning(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(platform, "mapped_ranges", lambda: None)
    named, replaced = (numpy.memmap(tmp_path / name, int, "w+", offset=24, shape=3) for name in ("named", "replaced"))
    rebuild(arrays.reduce_global(named[1:]))[0] = 5
    assert named.tolist() == [0, 5, 0]
    assert arrays.mapped_file(numpy.memmap(tmp_path / "named", int, "c")) is None
    (tmp_path / "replaced").unlink()
    (tmp_path / "replaced").write_bytes(bytes(48))
    with pytest.warns(RuntimeWarning, match="tasks get a copy"):
        assert arrays.mapped_file(replaced) is None


def test_a_file_that_was_replaced_is_refused(tmp_path: Path) -> None:
    original = numpy.memmap(tmp_path / "data", int, "w+", shape=1)
    reduced = arrays.reduce_global(original)
    (tmp_path / "data").unlink()
    (tmp_path / "data").write_bytes(bytes(8))
    with pytest.raises(FileNotFoundError, match="keep it until"):
        rebuild(reduced)


@linux_only("list of mappings")
def test_private_and_anonymous_mappings_are_no_files(tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(bytes(8))
    assert arrays.mapped_file(numpy.memmap(tmp_path / "data", int, "c")) is None
    assert arrays.mapped_file(numpy.frombuffer(mmap.mmap(-1, 8))) is None


@pytest.mark.parametrize("size", [8, 1 << 17])
def test_read_only_arrays_arrive_writable(size: int) -> None:
    assert payload.load(*payload.dump({"column": numpy.frombuffer(bytes(size))}))["column"].flags.writeable


def test_a_repeated_array_is_sent_once_and_private_to_each_call() -> None:
    sent: list[Any] = []

    def scatter(value: Any) -> Any:
        sent.append(pickle.loads(pickle.dumps(value, 5)))
        return sent[-1]

    repeated, array = RepeatedArrays(scatter, 16), numpy.arange(12).reshape(3, 4).T
    repeated.reduce(0, array)
    repeated.reduce(0, array)
    assert not sent
    first, second = (rebuild(repeated.reduce(task, array)) for task in (1, 2))
    first += 1
    assert (len(sent), second.tolist(), second.flags.f_contiguous) == (1, array.tolist(), True)


@needs_proc
def test_beyond_a_number_of_mappings_files_are_read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(shared_files, "_mappings", set())
    monkeypatch.setattr(shared_files, "MAPPINGS_MAX", 2)
    (tmp_path / "result").write_bytes(b"data")
    with open(tmp_path / "result", "rb") as file:
        kept = [shared_files.private_copy(file.fileno(), 4) for _ in range(5)]
    assert [bytes(one) for one in kept] == [b"data"] * 5
    assert Path("/proc/self/maps").read_text().count(str(tmp_path / "result")) == 2
    kept.clear()
    assert not shared_files._mappings


@linux_only("list of mappings")
def test_near_the_kernels_limit_on_mappings_files_are_read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The rest of the program may have taken nearly all mappings, and `malloc` needs some too."""
    maps = Path("/proc/self/maps")
    free = int(Path("/proc/sys/vm/max_map_count").read_text()) - maps.read_text().count("\n")
    monkeypatch.setattr(shared_files, "MAPPINGS_LEFT_FREE", free - 50)
    monkeypatch.setattr(shared_files, "COUNT_MAPPINGS_EVERY", 10)
    (tmp_path / "result").write_bytes(b"data")
    with open(tmp_path / "result", "rb") as file:
        kept = [shared_files.private_copy(file.fileno(), 4) for _ in range(200)]
    shared_files._has_free_mappings.cache_clear()
    assert [bytes(one) for one in kept] == [b"data"] * 200
    assert 0 < maps.read_text().count(str(tmp_path / "result")) < 100
