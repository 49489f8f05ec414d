"""`zcluster.rows` reads realistic CSV, TSV and JSON Lines files, whole and in splits."""

import csv
import gzip
import io
import json
import math
import pickle
import random

import pytest

import zcluster
from tests.depth import SEED, deep
from zcluster.mapreduce import input_files

pytestmark = pytest.mark.medium

CLEAN = 'city,note,units\nOslo,"a, ""b""\nc",3\nZürich,,4\n'
ROWS = [{"city": "Oslo", "note": 'a, "b"\nc', "units": "3"}, {"city": "Zürich", "note": "", "units": "4"}]
JSON_LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)


def with_delimiter(delimiter: str) -> str:
    return CLEAN.replace(",", delimiter).replace(f'"a{delimiter}', '"a,')


@pytest.fixture
def rows_of(tmp_path):
    def rows_of(data, name="file", **options):
        (tmp_path / name).write_bytes(data.encode() if isinstance(data, str) else data)
        return zcluster.rows(tmp_path / name, **options)

    return rows_of


def blocks(rows, size):
    return [block for split in pickle.loads(pickle.dumps(list(rows.splits(size)))) for block in split.blocks()]


def read(rows):
    """Return the rows, which must be the same whole and in splits of any size."""
    whole = list(rows)
    for size in (1, 9, 10_000):
        assert not any(block.suspicions for block in blocks(rows, size))
        assert [row for block in blocks(rows, size) for row in block.items] == whole
    return whole


FORMS = {
    "clean": CLEAN,
    "semicolons": with_delimiter(";"),
    "tabs": with_delimiter("\t"),
    "bars": with_delimiter("|"),
    "spaces after commas": with_delimiter(", "),
    "mark and CRLF": CLEAN.replace("city", '"city"').replace("\n", "\r\n").encode("utf-8-sig"),
    "CR": CLEAN.replace("\n", "\r"),
    "UTF-16": with_delimiter("\t").encode("utf-16"),
    "gzip": gzip.compress(CLEAN.encode(), mtime=0),
    "no last line end": CLEAN[:-1],
    "empty rows": "\n;;\n" + with_delimiter(";").replace("3\n", '3\n\n ; ;\n"";"";""\n  \n') + ";;\n\x1a",
    "Excel's hint": "sep=:\n" + with_delimiter(":"),
    "empty columns": CLEAN.replace("s\n", "s,,\n").replace("3\n", "3,,\n"),
    "a comma after each record": CLEAN.replace("3\n", "3,\n").replace("4\n", "4, \t\n"),
    "padded names": CLEAN.replace("city,note", " city ,note "),
    "JSON Lines": JSON_LINES,
    "untidy JSON Lines": ("\n" + JSON_LINES.replace("}\n", "} \r\n\r\n\ufeff")).encode("utf-8-sig"),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_a_file_gives_the_same_rows(rows_of, form):
    assert read(rows_of(FORMS[form])) == ROWS


@pytest.mark.parametrize(
    ("data", "options", "expected"),
    [
        ("", {}, []),
        ("a,b\n", {}, []),
        ('name\n"x, y"\nz\n', {}, [{"name": "x, y"}, {"name": "z"}]),
        ("a;b, c\n1;2\n", {}, [{"a": "1", "b, c": "2"}]),
        (",a\n0,007\n", {}, [{"": "0", "a": "007"}]),
        ('a,b\n5" disk, x \n,NA\n', {}, [{"a": '5" disk', "b": " x "}, {"a": "", "b": "NA"}]),
        ("land,2023,2024\nx,1,2\n", {}, [{"land": "x", "2023": "1", "2024": "2"}]),
        ("land,10\nx,1\n", {"skip": 0}, [{"land": "x", "10": "1"}]),
        ('"A title\n\n' + CLEAN, {"skip": 2}, ROWS),
        ("A title\nof two lines\n" + JSON_LINES, {"skip": 2}, ROWS),
        ("\ufeff" + '"x\ny";1,5;z\n', {"columns": ["a", "b", "c"]}, [{"a": "x\ny", "b": "1,5", "c": "z"}]),
        ("a,a\n1,2\n", {"columns": ["a", "b"], "skip": 1}, [{"a": "1", "b": "2"}]),
        ('a\tb\n"x\t1\ny"\t2\n', {"quoted": False}, [{"a": '"x', "b": "1"}, {"a": 'y"', "b": "2"}]),
        ('a\tb\n"x\t1\ny"\t2\n', {"quoted": True}, [{"a": "x\t1\ny", "b": "2"}]),
        ("a, b\tc\n1,5\t2\n", {"name": "file.TSV"}, [{"a, b": "1,5", "c": "2"}]),
        ('a§b\n"x\n"§1\n', {"delimiter": "§"}, [{"a": "x\n", "b": "1"}]),
        ('a|b\nポ"|"\n"\n'.encode("shift_jis"), {"encoding": "shift_jis"}, [{"a": 'ポ"', "b": "\n"}]),
        ('{"a": [1, {"b": null}], "c": 18446744073709551617}', {}, [{"a": [1, {"b": None}], "c": 2**64 + 1}]),
        ('{"a": Infinity, "b": "\\ud800\u2028"}', {}, [{"a": math.inf, "b": "\ud800\u2028"}]),
        (CLEAN + "Total,,7\n,,\n\n", {"drop_totals": True}, ROWS),
        ("a,b\nTotal,1\n", {"drop_totals": False}, [{"a": "Total", "b": "1"}]),
        (CLEAN + "Total,,7\nGrand Total,,7\nSource: us\n", {"drop_totals": True, "comment": "Source"}, ROWS),
        ("a,b\nTotal,1\n" + "x,2\n" * 10, {}, [{"a": "Total", "b": "1"}] + [{"a": "x", "b": "2"}] * 10),
        ("a,b\nSummer,1\nTotally,2\n", {}, [{"a": "Summer", "b": "1"}, {"a": "Totally", "b": "2"}]),
        ("a,2024-01,0-14,65+,Q1\nx,1,2,3,4\n", {}, [{"a": "x", "2024-01": "1", "0-14": "2", "65+": "3", "Q1": "4"}]),
        ("a;b;c\n1;2\n3;4;5\n", {}, [{"a": "1", "b": "2", "c": ""}, {"a": "3", "b": "4", "c": "5"}]),
        ('# 5" disk, "a\n' + CLEAN.replace("3\n", '3\n#,"b\n') + "#", {"comment": "#"}, ROWS),
        ('a,b\n"x\n#y",#1\n// z\n2,3\n', {"comment": ["#", "//"]}, [{"a": "x\n#y", "b": "#1"}, {"a": "2", "b": "3"}]),
        ('a,b\n§,"x\n1,2\n', {"comment": "§"}, [{"a": "1", "b": "2"}]),
        ("# exported\n" + JSON_LINES + "# end\n", {"comment": "#"}, ROWS),
    ],
    ids=range(30),
)
def test_unusual_files_are_read_as_written(rows_of, data, options, expected):
    assert read(rows_of(data, **options)) == expected


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ("Sales\n\n" + CLEAN, {}, r"line 1 \('Sales'\) has one field.*skip="),
        ("\n# Sales\n" + CLEAN, {}, r"line 2 \('# Sales'\) has one field.*comment="),
        ("Sales\na\tb\n", {"name": "file.tsv"}, r"line 1 \('Sales'\) has one field.*skip="),
        ("Sales, north\n" + CLEAN, {}, "line 2 has 3 fields, but the header in line 1 has 2.*skip="),
        ("a;b, c\n1;2,5\n", {}, "line 1 can be divided in several ways; pass delimiter=',' or delimiter=';'"),
        (CLEAN + "Bern,x,y,z\n", {}, "line 5 has 4 fields"),
        (CLEAN + 'Bern,"x,1\nRome,y,2\n', {}, "line 5: .*a quote is never closed"),
        (CLEAN + 'Bern,"x\\"y",1\n', {}, "line 5: .*text follows the closing quote"),
        ('"a,b\n1,2\n', {}, "line 1: .*a quote is never closed"),
        (CLEAN.encode("cp1252"), {}, r"line 4: .*encoding=.* to rows\(\)"),
        (JSON_LINES + '{"city": "Be', {}, "line 3 is not valid JSON"),
        (JSON_LINES + "[1]\n", {}, "line 3 is not a JSON object"),
        (JSON_LINES + "[" * 100_000, {}, "line 3 (cannot be loaded|is not valid JSON)"),
        (json.dumps(ROWS, indent=2), {}, "line 1 is not valid JSON.*jq"),
        ("Sales\n" + JSON_LINES, {"name": "file.jsonl"}, "line 1 is not valid JSON"),
    ],
    ids=range(15),
)
def test_what_cannot_be_read_is_an_error_that_names_the_line(rows_of, data, options, message):
    rows = rows_of(data, **options)
    for size in (5, 1_000_000) if len(data) < 1000 else (50_000,):
        with pytest.raises(zcluster.InvalidInput, match=f"{rows.paths[0]}, {message}"):
            blocks(rows, size)


@pytest.mark.parametrize(
    ("data", "options", "message", "last"),
    [
        ("Oslo,3\nBern,4\n", {}, "line 1 is read as the header.*columns=", {"Oslo": "Bern", "3": "4"}),
        ('tea,$3.50\ncake,"$1,200"\n', {}, "line 1 is read as the header", {"tea": "cake", "$3.50": "$1,200"}),
        ("9:30 AM,in\n5:00 PM,out\n", {}, "line 1 is read as the header", {"9:30 AM": "5:00 PM", "in": "out"}),
        ("Ann,yes\nBob,yes\n", {}, "line 1 is read as the header", {"Ann": "Bob", "yes": "yes"}),
        ("# by Ann, today\na, b\n", {}, "line 1 .*comment='#'", {"# by Ann": "a", "today": "b"}),
        ("\nSales\na;b\n", {}, "line 2 has one field.*skip=", {"Sales": "a;b"}),
        ("Sales,\na,b\n", {}, "line 2 has 'b' in a column without a name.*title", {"Sales": "a", "column 2": "b"}),
        ("a,a,a.1\n1,2,3\n", {}, "line 1 names several columns 'a'", {"a": "1", "a.2": "2", "a.1": "3"}),
        ("a,b\n1,2\n3,4,\n", {}, "line 3 has 3 fields", {"a": "3", "b": "4"}),
        ("a,b\n1,2\nSource: us\n", {}, "line 3 has only one field.*comment=", {"a": "Source: us", "b": ""}),
        ("1\n2;3\n", {"columns": ["a", "b"]}, "line 1 has only one field", {"a": "2", "b": "3"}),
        (CLEAN + CLEAN + CLEAN, {}, "line 5 repeats the header", ROWS[-1]),
        (CLEAN + "\ufeff" + CLEAN, {}, "line 5 begins with a byte-order mark", ROWS[-1]),
        ('a\tb\n"x\t1\ny"\t2\n', {}, "line 2 .*quoted=False", {"a": "x\t1\ny", "b": "2"}),
        (CLEAN, {"columns": ["city", "note", "units"]}, "line 1 looks like a header", ROWS[-1]),
        ("a,b\nTOTAL:,7\n\n,\n", {}, "line 2 may be a row of totals.*drop_totals=True", {"a": "TOTAL:", "b": "7"}),
        ("a,b\nTotal sales,7\n", {"drop_totals": True}, "line 2 .*comment=", {"a": "Total sales", "b": "7"}),
        ("a,b\n,Oslo total\n" + "x,2\n" * 9, {}, "line 2 may be a row of totals", {"a": "x", "b": "2"}),
        ("a,b\nsum,1\n\nx,2\n", {"drop_totals": True}, "line 2 may be a row of totals", {"a": "x", "b": "2"}),
        ("a,b;c;d\n1,2;3\n", {}, "line 1 is divided at ','.*delimiter=", {"a": "1", "b;c;d": "2;3"}),
    ],
    ids=range(20),
)
def test_what_looks_suspicious_is_read_with_one_warning_that_names_the_line(rows_of, data, options, message, last):
    rows = rows_of(data, **options)
    with pytest.warns(RuntimeWarning, match=f"{rows.paths[0]}, {message}") as caught:
        whole = list(rows)
    assert whole[-1] == last
    assert [warning.filename for warning in caught] == [__file__]
    for size in (1, 9):
        divided = blocks(rows, size)
        assert [row for block in divided for row in block.items] == whole
        assert next(each.describe() for block in divided for each in block.suspicions) == str(caught[0].message)


def test_totals_are_dropped_wherever_a_block_ends(rows_of, monkeypatch):
    monkeypatch.setattr("zcluster.mapreduce.rows.BLOCK_CHARACTERS", 1)
    assert len(read(rows_of("a,b\n" + "x,1\n" * 25 + "Total,25\nGrand total,25\n", drop_totals=True))) == 25


def test_many_files_with_the_same_fault_give_few_warnings(rows_of, tmp_path):
    for number in range(12):
        rows_of("a,b\nTotal,1\n", f"{number}.csv")
    with pytest.warns(RuntimeWarning) as caught:
        assert len(list(zcluster.rows(tmp_path))) == 12
    assert len(caught) == 10
    assert "Further files are not reported" in str(caught[-1].message)


def test_splits_agree_with_the_csv_module_on_records_and_their_lines(rows_of, monkeypatch):
    choices = random.Random(SEED)

    def field(delimiter):
        text = "".join(choices.choices(["é", '"', "\n", delimiter, " ", "word"], k=choices.randint(0, 6)))
        if "\n" in text or delimiter in text or choices.random() < 0.5:
            return '"' + text.replace('"', '""') + '"'
        return "x" + text  # its quotes are ordinary characters

    for _ in range(deep(60)):
        monkeypatch.setattr(input_files, "CHUNK_BYTES", choices.randint(4, 60))
        delimiter, space = choices.choice(",;|^"), choices.choice(["", " "])
        records = [["a", "b", "c"], *([field(delimiter), "y", field(delimiter)] for _ in range(choices.randint(0, 9)))]
        text = "".join((delimiter + space).join(record) + "\n" for record in records)
        reader = csv.DictReader(io.StringIO(text), delimiter=delimiter, skipinitialspace=bool(space))
        expected, line = [], 2
        for row in reader:
            expected.append((row, f"line {line}"))
            line = reader.line_num + 1
        line_end = choices.choice(["\n", "\r\n", "\r"])
        rows = rows_of(text.replace("\n", line_end), delimiter=delimiter)
        assert len(list(rows.splits(1))) == (1 if line_end == "\r" else max(1, len(expected)))
        assert expected == [
            (row, block.locate(index).rpartition(", ")[2])
            for block in blocks(rows, choices.randint(1, 50))
            for index, row in enumerate(block.items)
        ]


@pytest.mark.parametrize("record", ['1,"' + "2,3\n" * 50 + '"\n', '{"a": 1}\n' * 20], ids=["csv", "json"])
def test_a_large_file_is_divided_evenly(rows_of, record):
    rows = rows_of(("" if "{" in record else "a,b\n") + record * 400)
    splits = list(rows.splits(len(record) * 100 + 10))
    counts = [sum(len(block.items) for block in split.blocks()) for split in splits]
    assert len(counts) == 4
    assert max(counts) - min(counts) <= 2
    assert sum(split.size for split in splits) == rows.size


def test_columns_keeps_a_first_record_that_looks_like_a_header_of_years(rows_of):
    people = "Ada,1990,2020\nBob,1985,2019\n"
    assert read(rows_of(people)) == [{"Ada": "Bob", "1990": "1985", "2020": "2019"}]
    assert [row["name"] for row in read(rows_of(people, columns=["name", "first", "last"]))] == ["Ada", "Bob"]


def test_each_file_has_its_own_header_and_format(rows_of, tmp_path):
    rows_of("a,b\n1,2\n", "1.csv"), rows_of("b;a\n4;3\n", "2.csv"), rows_of('{"a": 5}', "3.jsonl")
    assert read(zcluster.rows(tmp_path)) == [{"a": "1", "b": "2"}, {"a": "3", "b": "4"}, {"a": 5}]
    assert read(zcluster.rows(tmp_path / "[23].*", delimiter=";")) == [{"a": "3", "b": "4"}, {"a": 5}]


def test_a_long_field_is_read_without_changing_the_limit_of_the_csv_module(rows_of):
    assert list(rows_of("a,b\n1," + "x" * 200_000)) == [{"a": "1", "b": "x" * 200_000}]
    assert csv.field_size_limit() < 200_000


@pytest.mark.parametrize(
    "options",
    [
        {"delimiter": "\\t"},
        {"skip": -1},
        {"skip": True},
        {"columns": "ab"},
        {"columns": ["a", "a"]},
        {"quoted": '"'},
        {"comment": ""},
        {"comment": True},
    ],
)
def test_wrong_arguments_are_refused_at_the_call(rows_of, options):
    with pytest.raises((zcluster.InvalidInput, zcluster.WrongType), match=next(iter(options))):
        rows_of(CLEAN, **options)
