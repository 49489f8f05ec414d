"""A view that is being read releases the large values that it has passed."""

from __future__ import annotations

from zcluster.machines.kv.keymap import KeyMap
from zcluster.machines.service import CHUNK_BYTES


def test_view_releases_only_overwritten_values_that_it_has_passed() -> None:
    old = {key: key.encode() * CHUNK_BYTES for key in "abcd"}
    keys = KeyMap(old.copy(), [list(old)])
    chunks = keys.freeze(None, 0).pairs()
    read = [next(chunks), next(chunks)]
    for key in "abd":
        keys.store(key, b"new")
    read.append(next(chunks))
    keys.remove("b")
    assert keys.base == old | {"a": b"new", "b": b"new"}
    assert keys.stored_all("abcd") == [b"new", None, old["c"], b"new"]
    assert [*read, *chunks] == [[key, value] for key, value in old.items()]
