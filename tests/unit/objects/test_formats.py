"""Stored objects open in later releases.

Each sample in tests/data has the keys and records of one object, as `write_sample` left them on Python 3.13.
"""

from __future__ import annotations

import base64
import collections
import dataclasses
import json
import pickle
import sys
from http import HTTPStatus
from pathlib import Path, PurePosixPath

import msgspec
import pytest

from zcluster import objects
from zcluster.coordination import values
from zcluster.objects import Diverged, Replicated
from zcluster.objects.formats import FORMAT, decode_record, dump_state

DATA = Path(__file__).parents[2] / "data"
STREAM = "zcluster/objects/o"
ITEMS = [1, PurePosixPath("/a") / "b", HTTPStatus.OK, {"x", "y"}, 2.5, None]


class Shelf:
    def __init__(self):
        self.items = []

    def add(self, item):
        self.items.append(item)


def write_sample(store, client, path):
    shelf = Replicated(client, "o", Shelf)
    for number, item in enumerate(ITEMS):
        shelf.add(item)
        if number == 2:
            objects.snapshot(shelf)
    keys = {key: stored.value for key, stored in store.data.items()}
    sample = {"keys": keys, "records": [record.value for record in store.logs[STREAM].records]}
    path.write_bytes(msgspec.json.format(msgspec.json.encode(sample)) + b"\n")


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_a_stored_object_opens_and_goes_on(client, number):
    sample = json.loads((DATA / f"object-format-{number}.json").read_text())
    for key, value in sample["keys"].items():
        client.kv.put(key, base64.b64decode(value))
    client.stream(STREAM).append_all(map(base64.b64decode, sample["records"]))
    shelf = Replicated(client, "o", Shelf)
    shelf.add("new")
    objects.snapshot(shelf)
    assert shelf.items == Replicated(client, "o", Shelf).items == [*ITEMS, "new"]


def test_a_checksum_with_a_path_is_compared_but_hidden_from_format_1(store, client):
    class Different(Shelf):
        def add(self, item):
            super().add(item / "other")

    shelf = Replicated(client, "o", Shelf)
    for _ in range(2):
        shelf.add(Path("a"))
    assert decode_record(store.logs[STREAM].records[1].value).check is None
    with pytest.raises(Diverged):
        _ = Replicated(client, "o", Different).items


def from_another_python(value, *, is_stamped=True):
    """A pickle whose dataclasses need a name that this Python lacks."""
    data = dump_state([value], "the value").replace(b"_DataclassParams", b"_DataclassFuture")
    return data.rpartition(b" Python ")[0] + b" Python 3.99" * is_stamped


@pytest.mark.parametrize("is_stamped", [True, False])
def test_a_class_of_the_script_loads_whichever_python_stored_it(monkeypatch, is_stamped):
    order = dataclasses.dataclass(type("Order", (), {"__module__": "__main__", "__annotations__": {"price": int}}))
    monkeypatch.setattr(sys.modules["__main__"], "Order", order, raising=False)
    assert values.load(from_another_python(order(3), is_stamped=is_stamped), list) == [order(3)]


def test_bytecode_of_another_python_is_never_run():
    with pytest.raises(pickle.UnpicklingError, match=r"only Python 3\.99"):
        values.load(from_another_python(collections.defaultdict(lambda: 0)), list)
