"""For any bytes, `zcluster.rows` gives the same records whole and in splits, or refuses them with a line."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import zcluster
from tests.fuzz.mutations import effort

PIECES = [
    *(character.encode() for character in ',,,;\t|""\n\n\n\r #-.=[{\ufeff\x1a²٣é'),
    *(b"a", b"b", b"1", b"2", b"1990", b"Total", b"Source: x", b"sep=", b"column 2", b'{"a": 1}', b"\0", b"\xff"),
]
OPTIONS = {
    "delimiter": st.sampled_from(",\t é"),
    "columns": st.sampled_from([["a"], ["a", "b"]]),
    "skip": st.integers(0, 2),
    "comment": st.sampled_from(["#", "a", '"']),
    "quoted": st.booleans(),
    "drop_totals": st.booleans(),
    "errors": st.sampled_from(["replace", "surrogateescape"]),
}
files = st.builds(
    bytes.__add__,
    st.sampled_from([b"", b"a,b\n", b"a\tb\n", b"a, b\nx, 1\n", b"a;;b\nx;;1\nTotal;;"]),
    st.lists(st.sampled_from(PIECES), max_size=30).map(b"".join),
)


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("rows") / "file"


def outcome(path: Path, options: dict[str, Any], size: int) -> list[dict[str, Any]] | None:
    try:
        splits = zcluster.rows(path, **options).splits(size)
        return [row for split in splits for block in split.blocks() for row in block.items]
    except zcluster.InvalidInput as error:
        assert f"{path}, line " in str(error)
        return None


@effort(300)
@given(data=files, options=st.fixed_dictionaries({}, optional=OPTIONS), size=st.integers(1, 12))
def test_any_file_gives_the_same_records_in_splits_or_is_refused(
    path: Path, data: bytes, options: dict[str, Any], size: int
) -> None:
    path.write_bytes(data)
    assert outcome(path, options, size) == outcome(path, options, 10_000)
