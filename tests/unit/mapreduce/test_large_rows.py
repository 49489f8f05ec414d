"""`zcluster.rows` refuses a large array or an unclosed quote within its limits, and reads all else that is large."""

import csv
import gzip
import io
import json
import random
import tracemalloc

import pytest

import zcluster
from tests.depth import SEED, deep
from zcluster.mapreduce import delimited, input_files, lines

pytestmark = pytest.mark.medium

ARRAY = json.dumps([{"id": "é"}] * 60_000, ensure_ascii=False)
TABLE = f'a,"",{"c" * 44}\n' * 16_000


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(input_files, "CHUNK_BYTES", 4_096)
    monkeypatch.setattr(lines, "LINE_BYTES_MAX", 20_000)


def in_splits(rows, size=200_000):
    return [row for split in rows.splits(size) for block in split.blocks() for row in block.items]


@pytest.mark.parametrize("read", [list, in_splits])
@pytest.mark.parametrize(
    ("name", "data", "options", "message"),
    [
        ("a.json", ARRAY.encode(), {}, "line 1 is longer.*jq"),
        ("a", f"\n {ARRAY}".encode("utf-8-sig"), {}, "line 2 is longer"),
        ("a.json", f"title\n{ARRAY}".encode(), {"skip": 1}, "line 2 is longer"),
        ("a.gz", gzip.compress(f'{{"id": 1}}\n{ARRAY}'.encode()), {}, "line 2 is longer"),
        ("a.csv", f'"x,y,z\n{TABLE}'.encode(), {}, "line 1: .* not closed"),
        ("a.csv", f'x,y,z\n1,"2\n{TABLE}'.encode(), {}, "line 2: .* not closed"),
        ("a.csv", f'x,y,z\n{TABLE[:700]}1,"2\n{TABLE}"3"\n'.encode(), {"comment": "#"}, "line 16: .* not closed"),
    ],
    ids=range(7),
)
def test_a_large_mistake_is_refused_in_little_memory(tmp_path, field_limit, read, name, data, options, message):
    (tmp_path / name).write_bytes(data)
    rows = zcluster.rows(tmp_path / name, **options)
    tracemalloc.start()
    try:
        with pytest.raises(zcluster.InvalidInput, match=message):
            read(rows)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 700_000


@pytest.mark.parametrize(
    ("name", "text", "options", "expected"),
    [
        ("a.json", f'{{"all": {ARRAY}}}', {}, [{"all": json.loads(ARRAY)}]),
        ("a", f'{ARRAY}\n{{"id": 1}}', {"skip": 1}, [{"id": 1}]),
        ("a.json", f'{{"id": 1}}\n{ARRAY}', {"comment": "["}, [{"id": 1}]),
        ("a", f"[{'x' * 50_000}],y\n1,2", {}, [{f"[{'x' * 50_000}]": "1", "y": "2"}]),
    ],
    ids=["object", "skipped", "comment", "header"],
)
def test_a_long_line_that_is_no_array_of_records_is_read(tmp_path, monkeypatch, name, text, options, expected):
    monkeypatch.setattr(lines, "LINE_BYTES_MAX", 1_000_000)
    (tmp_path / name).write_text(text, "utf-8")
    rows = zcluster.rows(tmp_path / name, **options)
    assert list(rows) == in_splits(rows) == expected


@pytest.mark.parametrize("row", ["1," * 6_000, '"\n",' * 6_000], ids=["one line", "many lines"])
def test_a_row_with_too_many_fields_is_refused(tmp_path, monkeypatch, row):
    monkeypatch.setattr(delimited, "COLUMNS_MAX", 100)
    monkeypatch.setattr(delimited, "LINE_BYTES_MAX", 10_000)
    (tmp_path / "a").write_text(f'a,b\n1,"{"," * 6_000}"\n{row}')
    with pytest.raises(zcluster.TooLarge, match=r"line 3: .* more than 100 fields"):
        list(zcluster.rows(tmp_path / "a"))


@pytest.fixture
def field_limit(monkeypatch):
    """Give `rows` and the `csv` module the same low limit."""
    monkeypatch.setattr(delimited, "FIELD_CHARACTERS_MAX", 60)
    before = {module: module.field_size_limit(60) for module in (csv, delimited._csv)}
    yield
    for module, limit in before.items():
        module.field_size_limit(limit)


def test_exactly_the_long_fields_that_csv_refuses_are_refused(tmp_path, monkeypatch, field_limit):
    monkeypatch.setattr(input_files, "CHUNK_BYTES", 8)
    choose = random.Random(SEED)
    refusals = set()
    for number in range(deep(200)):
        text = "a,b\n"
        for _ in range(3):
            content = "".join(choose.choices(["x", "\n", '""', ","], k=choose.choice([3, 30, 59, 60, 60, 61, 90])))
            text += f'1,"{content}' + choose.choices(['"\n', '"x\n', "\n"], [12, 1, 1])[0]
        (tmp_path / str(number)).write_text(text)
        rows = zcluster.rows(tmp_path / str(number), delimiter=",", skip=0)
        try:
            expected = list(csv.DictReader(io.StringIO(text), strict=True))
        except csv.Error as error:
            refusals.add(str(error))
            with pytest.raises(zcluster.InvalidInput):
                list(rows)
        else:
            assert list(rows) == in_splits(rows, 50) == expected
    assert len(refusals) == 3


def test_a_quote_is_followed_no_further_than_the_longest_field(tmp_path, field_limit, monkeypatch):
    monkeypatch.setattr(input_files, "CHUNK_BYTES", 8)
    (tmp_path / "a").write_bytes(b'a,b\n1,"2\n' + b"3,4\n" * 2_000 + b"\xff\n")
    with pytest.raises(zcluster.InvalidInput, match=r"line 2: .* more than 60 characters"):
        list(zcluster.rows(tmp_path / "a"))
