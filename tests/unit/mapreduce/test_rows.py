"""`zcluster.rows` reads realistic CSV, TSV and JSON Lines files, whole and in splits."""

import csv
import gzip
import io
import json
import math
import pickle
import random
import re
from collections import Counter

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
        (with_delimiter("\t").encode("utf-16"), {"encoding": "utf-16"}, ROWS),
        ("a,a,a.1,a\n1,2,3,4\n", {}, [{"a": "1", "a.2": "2", "a.1": "3", "a.3": "4"}]),
        ("a,,b\n1,,2\n3,x,4\n", {}, [{"a": "1", "b": "2"}, {"a": "3", "column 2": "x", "b": "4"}]),
        ("a,,column 2\n1,2,3\n", {}, [{"a": "1", "column 2.1": "2", "column 2": "3"}]),
    ],
    ids=range(34),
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
        (JSON_LINES + "[" * 100_000, {}, "line 3 is not a JSON object"),
        (json.dumps(ROWS, indent=2), {}, "line 1 is not a JSON object.*jq"),
        ("Sales\n" + JSON_LINES, {"name": "file.jsonl"}, "line 1 is not valid JSON"),
    ],
    ids=range(15),
)
def test_what_cannot_be_read_is_an_error_that_names_the_line(rows_of, data, options, message):
    rows = rows_of(data, **options)
    for size in (5, 1_000_000) if len(data) < 1000 else (50_000,):
        with pytest.raises(zcluster.InvalidInput, match=f"{rows.paths[0]}, {message}"):
            blocks(rows, size)


AB = {"columns": ["a", "b"]}
ABC = {"columns": ["a", "b", "c"]}
SALES = "city,units\nOslo,3\nLima,4\n"
AMBIGUOUS = {  # the file, its error, and the arguments that decide it, each with the number of records
    "numbers": ("Oslo,3\nBern,4\n", "line 1 may be a record.*columns=.*skip=0", [(AB, 2), ({"skip": 0}, 1)]),
    "prices": ('tea,$3.50\ncake,"$1,200"\n', "line 1 may be a record", [(AB, 2)]),
    "times": ("9:30 AM,in\n5:00 PM,out\n", "line 1 may be a record", [(AB, 2)]),
    "flags": ("Ann,yes\nBob,yes\n", "line 1 may be a record", [(AB, 2)]),
    "addresses": ("Ann,ann@a.org\nBob,bob@b.org\n", "line 1 may be a record", [(AB, 2)]),
    "years": ("Ada,1990,2020\nBob,1985,2015\n", "line 1 may be a record", [(ABC, 2), ({"skip": 0}, 1)]),
    "bits": ("Ada,0,1\nBob,1,1\n", "line 1 may be a record", [(ABC, 2)]),
    "a missing value": ("Ada,NA,3\nBob,4,5\n", "line 1 may be a record", [(ABC, 2)]),
    "a word for a number": ("Ada,unknown,3\nBob,4,5\n", "line 1 may be a record", [(ABC, 2)]),
    "one record": ("Ada,3\n", "line 1 may be a record", [(AB, 1), ({"skip": 0}, 0)]),
    "comment": ("# by Ann, today\na, b\n1, 2\n", "line 1 .*comment=", [({"comment": "#"}, 1), ({"skip": 0}, 2)]),
    "title": ("\nSales\na;b\n1;2\n", "line 2 .* has one field.*skip=", [({"skip": 2}, 1), ({"delimiter": ","}, 2)]),
    "padded title": ("Sales,\n,\n" + SALES, "line 1 .* may be a title.*skip=", [({"skip": 2}, 2), ({"skip": 0}, 3)]),
    "long title": ("Sales,\n" + "text,\n" * 30 + SALES, "line 32 .*line 1 is a title.*skip=", [({"skip": 31}, 2)]),
    "groups": ("Place,,Sales,\ncity,shop,2023,2024\nOslo,x,3,4\n", "line 1 .* may be a title", [({"skip": 1}, 1)]),
    "title with a comma": ("Sales, north\na;b\n1;2\n", "line 2 .*line 1 is a title", [({"skip": 1}, 1)]),
    "delimiter": ("a,b;c;d\n1,2;3\n", "line 1 can be divided in several ways", [({"delimiter": ";"}, 1)]),
    "extra field": (SALES + "Rome,1,\n", "line 4 has 3 fields.*columns=", [({**ABC, "skip": 1}, 3)]),
    "shifted field": ("a,b\n" + "x,1,\n" * 30 + "y,1,5\n", "line 32 has 3 fields", [({**ABC, "skip": 1}, 31)]),
    "note": (SALES + "See us\n", "line 4 has only one", [({"comment": "See"}, 2), ({"drop_totals": False}, 3)]),
    "padded note": (SALES + ",\nSource: us,\n", "line 5 has only one", [({"comment": "Source"}, 2)]),
    "joined": (SALES * 2, "line 4 repeats the header", [({**AB, "comment": "city,"}, 4), ({**AB, "skip": 1}, 5)]),
    "joined with marks": (f"\ufeff{SALES}" * 2, "line 4 begins with a byte-order mark", [({"comment": "\ufeff"}, 4)]),
    "quotes": ('a\tb\n"x\t1\ny"\t2\n', "line 2 opens a quote", [({"quoted": False}, 2), ({"quoted": True}, 1)]),
    "quotes in two columns": ('a|b|c\n1|"x|y\n2|z|12"\n', "line 2 opens a quote", [({"quoted": False}, 2)]),
    "total": (SALES + "TOTAL:,7\n\n,\n", "line 4 .* totals", [({"drop_totals": True}, 2), ({"drop_totals": False}, 3)]),
    "total with more words": (SALES + "Total sales,7\n", "line 4 .* totals", [({"drop_totals": True}, 2)]),
    "total above the mean": (SALES + "Sum,7\nMean,3.5\n", "line 4 .* totals", [({"drop_totals": True}, 3)]),
    "rounded total": ("a;b\nx;1.200,4 €\ny;-0,5 €\nTotal;1.200 €\n", "line 4 .* totals", [({"drop_totals": True}, 2)]),
    "formula": (SALES + "Total,=SUM(B2:B3)\n", "line 4 .* totals", [({"drop_totals": True}, 2)]),
    "total of days": ("day,b\n2024-01-05,1:30\nTotal,1:30\n", "line 3 .* totals", [({"drop_totals": True}, 1)]),
    "total further right": ("a,b,c\n1,x,3\n2,y,4\n,Total,7\n", "line 4 .* totals", [({"drop_totals": True}, 2)]),
}


@pytest.mark.parametrize("case", AMBIGUOUS)
def test_an_ambiguous_line_is_refused_until_an_argument_decides_it(rows_of, case):
    data, message, decisions = AMBIGUOUS[case]
    rows = rows_of(data)
    for size in (1, 9, 10_000):
        with pytest.raises(zcluster.InvalidInput, match=f"{rows.paths[0]}, {message}"):
            blocks(rows, size)
    for options, count in decisions:
        assert len(read(rows_of(data, **options))) == count


def test_a_header_above_named_columns_is_refused(rows_of):
    with pytest.raises(zcluster.InvalidInput, match=r"line 1 has the names of columns=.*skip=0"):
        list(rows_of(SALES, columns=["City", "Units"]))
    assert len(read(rows_of(SALES, columns=["city", "units"], skip=0))) == 3


@pytest.mark.parametrize(
    "data",
    [
        "country,1990,2020\nNorway,4.2,5.4\n",
        "country,1990,2020\nNorway,4241,5379\n",
        "country,2020\nNorway,5.4\n",
        ",0,1\n0,5,7\n",
        "id,1,2,3\n17,5,3,2\n",
        "ID10,KIND10\n17001,C1\n",
        "group,weight\ngroup,3\n",
        "# of items,price\n3,1.50\n",
        "site,depth\n,m\nA,20\n",
        "word\n" + "other\n" * 25 + "word\ntotal\n",
        "remark\ngood\nlate; broken\nfine\n",
        "firm,stations\nAral,40\nShell,35\nTotal,28\n",
        "firm,stations\nAral,4\nShell,3\nTotal,28\n",
        "film,year,note\nAlien,1979,good\nTotal Recall,1990,\n",
        "city,units\nOslo,3\nOslo,4\nSubtotal,7\nLima,1\nLima total,1\n",
        "sex,year,count\nMen,2020,5\nTotal,2020,9\nMen,2021,6\nTotal,2021,13\n",
        'id\tnote\n1\t"two\nlines"\n',
        'id,note\n1,"Main Street\nOslo, Norway"\n',
    ],
    ids=range(18),
)
def test_an_ordinary_table_that_looks_odd_is_read_as_by_csv(rows_of, data):
    expected = list(csv.DictReader(io.StringIO(data), delimiter="\t" if "\t" in data else ","))
    assert read(rows_of(data)) == expected


@pytest.mark.parametrize(("unit", "total"), [(3, 300), (-3, -300)])
def test_the_total_of_a_large_table_is_judged_by_its_first_records(rows_of, monkeypatch, unit, total):
    monkeypatch.setattr("zcluster.mapreduce.rows.SAMPLE_CHARACTERS", 200)
    records = "firm,units\n" + f"x,{unit}\n" * 100
    with pytest.raises(zcluster.InvalidInput, match=r"line 102 .* totals"):
        list(rows_of(f"{records}Total,{total}\n"))
    assert len(list(rows_of(f"{records}Total,{unit}\n"))) == 101


def test_a_large_table_gets_the_verdict_of_a_small_one(rows_of, monkeypatch):
    monkeypatch.setattr("zcluster.mapreduce.rows.SAMPLE_CHARACTERS", 200)
    ledger = "firm,change\nx,500\n" + "y,-4\n" * 100
    with pytest.raises(zcluster.InvalidInput, match=r"line 103 .* totals"):
        list(rows_of(f"{ledger}Total,100\n"))
    assert list(rows_of(f"{ledger}Total SA,700\nTotal,800\n", drop_totals=True))[-1]["firm"] == "Total SA"
    assert list(rows_of(f"{ledger}Total change,100\n", drop_totals=True))[-1]["firm"] == "y"


@pytest.mark.parametrize(
    ("text", "argument"),
    [
        ('token\tlemma\tkind\nHe\the\tPRP\n"\t"\tPUNCT\n', "quoted="),
        ("Account:,Current\nBalance:,100.00\n\nDate,Amount\n2024-01-01,5.00\n", "skip="),
        ("country,people\nAruba,106585\n,\nLast Updated: 10/07/2025,\n", "comment="),
    ],
)
def test_a_doubt_in_an_export_names_its_argument(rows_of, text, argument):
    with pytest.raises(zcluster.InvalidInput, match=argument):
        list(rows_of(text))


def spreadsheet(choose):
    """Return the names and the records of a table, and all its rows, which may lack the header or have additions."""
    kinds = {
        "city": lambda: choose.choice(["Oslo", "São Paulo", "Rome, Italy", "Total", "Sum"]),
        "note": lambda: "".join(
            choose.choices(["word", '"', "\n", ",", ";", "\t", "|", " ", "#"], k=choose.randrange(5))
        ),
        "year": lambda: str(choose.randint(1980, 2020)),
        "price": lambda: f"{choose.uniform(-5, 900):.2f}",
        "day": lambda: f"2024-01-{choose.randint(1, 28):02}",
    }
    names = ["city", "units", *choose.sample(list(kinds)[1:], choose.randint(0, 4))]
    kinds["units"] = lambda: str(choose.randint(1, 50))
    records = [[kinds[name]() for name in names] for _ in range(choose.choice([2, 3, 8, 30]))]
    records[0][0] = "Lima"
    padding = [""] * (len(names) - 2)
    total = sum(int(record[1]) for record in records if record[0] not in ("Total", "Sum"))
    layouts = [
        *[[names, *records]] * 5,
        records,
        [["Report"], [], names, *records],
        [["Report", "", *padding], names, *records],
        [names, *records, ["Grand total", str(total), *padding]],
        [names, *records, ["Source: us", "", *padding]],
        [names, *records, names, *records],
    ]
    return names, records, choose.choice(layouts)


def test_what_csv_writes_is_read_back_or_refused(rows_of):
    choose = random.Random(SEED)
    outcomes = Counter()
    for _ in range(deep(200)):
        names, records, layout = spreadsheet(choose)
        file = io.StringIO()
        quoting = choose.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        line_end = choose.choice(["\n", "\r\n"])
        csv.writer(file, delimiter=choose.choice(",;\t|"), quoting=quoting, lineterminator=line_end).writerows(layout)
        rows = rows_of(file.getvalue().encode(choose.choice(["utf-8", "utf-8-sig"])))
        is_clean = layout == [names, *records]
        try:
            found = [row for block in blocks(rows, choose.choice([40, 10_000])) for row in block.items]
        except zcluster.InvalidInput as error:
            assert re.search(r", line \d+\b.*\w=", str(error)), "a refusal names the line and an argument"
            outcomes[is_clean, "refused"] += 1
        else:
            assert found == [dict(zip(names, record, strict=True)) for record in records], file.getvalue()
            outcomes[is_clean, "read"] += 1
    assert outcomes[True, "read"] > 5 * outcomes[True, "refused"]


def test_totals_are_dropped_wherever_a_block_ends(rows_of, monkeypatch):
    monkeypatch.setattr("zcluster.mapreduce.rows.BLOCK_CHARACTERS", 1)
    assert len(read(rows_of("a,b\n" + "x,1\n" * 25 + "Total,25\nGrand total,25\n", drop_totals=True))) == 25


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
        rows = rows_of(text.replace("\n", line_end), delimiter=delimiter, quoted=True)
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
        {"skip": 10**30},
        {"columns": ()},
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
