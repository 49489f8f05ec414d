"""The parts of Hadoop Streaming that need no process: options, properties, keys, commands and reports."""

import lzma
import tarfile
from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner

from zcluster.cli.main import root
from zcluster.cli.work.mapreduce import CLASS_OPTIONS, HADOOP_OPTIONS, UNSUPPORTED_OPTIONS, translate
from zcluster.errors import InvalidInput, JobFailed
from zcluster.mapreduce.streaming import properties
from zcluster.mapreduce.streaming.aggregate import aggregate
from zcluster.mapreduce.streaming.keys import LineFormat, format_lines, parse_key_fields
from zcluster.mapreduce.streaming.patterns import find_inputs
from zcluster.mapreduce.streaming.properties import Properties, as_environment
from zcluster.mapreduce.streaming.scripts import STDERR_BYTES_MAX, Messages, parse_command
from zcluster.mapreduce.streaming.shipped import choose_shipped, stage

pytestmark = pytest.mark.medium


def test_the_help_names_every_option_and_property():
    shown = CliRunner().invoke(root, ["mapreduce", "--help"]).output
    words = {word.strip("(),.") for word in shown.split()}
    assert [name for name in properties.SUPPORTED if name not in words] == []
    options = {*HADOOP_OPTIONS, *CLASS_OPTIONS, *UNSUPPORTED_OPTIONS}
    assert {name for name in options if f"-{name}" not in words} == {
        *("verbose", "help", "info", "dfs", "additionalconfspec")
    }


def test_hadoops_options_become_ours():
    words = "-D a=-b -Dc=d -files x,y -input a b --input=c d -partitioner P --numReduceTasks=2 -c name -mapper input"
    assert " ".join(translate(words.split())) == (
        "-D a=-b -Dc=d --file x,y --input a --input b --input c --input d --define mapred.partitioner.class=P "
        "--partitions 2 -c name --mapper input"
    )


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("-libjars a.jar", "-libjars is not supported"),
        ("-io typedbytes", "-io is not supported"),
        ("-inputformat org.apache.hadoop.mapred.lib.NLineInputFormat", "NLineInputFormat is not supported"),
        ("-outputformat my.own.TextOutputFormat", "my.own.TextOutputFormat is not supported"),
        ("-D mapred.output.key.comparator.class=Mine", "Mine is not supported"),
        ("-D textinputformat.record.delimiter=;", "delimiter is not supported"),
        ("-D mapreduce.map.failures.maxpercent=5", "maxpercent is not supported"),
        ("-D stream.map.output=rawbytes", "stream.map.output is not supported"),
        ("-D mapred.output.compress=true", "needs -D mapreduce.output.fileoutputformat.compress.codec"),
        ("-D mapred.reduce.tasks=two", "must be a whole number"),
        ("-D stream.num.map.output.key.fields=9999999999999999999", "must be a whole number"),
        ("-partitioner KeyFieldBasedPartitioner -D mapred.text.key.partitioner.options=-k9999999999", "9 digits"),
        ("-input " + "{a,b}" * 20, "at most 10,000 alternatives"),
        ("-input " + "{}" * 101, "at most 100 pairs"),
        ("-D stream.map.output.field.separator=", "must not be empty"),
        ("-D stream.non.zero.exit.is.failure=no", "must be true or false"),
        ("-partitioner KeyFieldBasedPartitioner -D mapred.text.key.partitioner.options=-k0", "key field options"),
        ("-cmdenv NAME", "expected NAME=VALUE"),
        ("-mapper -reducer cat", "--mapper needs a value"),
        ("-mapper python mapper.py", "unexpected extra argument"),
        ("-input hdfs:///logs", "not a local path"),
        ("-input *.{log,txt}", "no file matches"),
        ("-input input,missing", "there is no file"),
        ("-input in[\\]p]ut", "a backslash is not supported"),
        ("-file missing.py", "no such readable file"),
        ("-files input#../up", "a plain file name"),
        ("-files input,.#input", "are both named input"),
    ],
)
def test_what_cannot_be_honoured_is_refused_before_any_work(tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    Path("input").touch()
    command = ["-c", "unused", "mapreduce", "-input", "input", "-output", "out", *arguments.split()]
    result = CliRunner().invoke(root, command)
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        ("day[^1]", "day2 day3 day^"),
        ("day[!1^]", "day2 day3"),
        ("day[1^]", "day1 day^"),
        ("day[^2-3],a\\,b", "day1 day^ a,b"),
        ("day{1,{2,3}}", "day1 day2 day3"),
        ("day[1,2]", "day1 day2"),
        ("x\\[1\\]*", "x[1]"),
        ("\\{a\\}*", "{a}"),
        ("a,b", "a,b"),
    ],
)
def test_patterns_mean_what_they_mean_in_hadoop(tmp_path, monkeypatch, pattern, names):
    monkeypatch.chdir(tmp_path)
    for name in ("day1", "day2", "day3", "day^", "a,b", "x[1]", "x1", "{a}"):
        Path(name).touch()
    assert find_inputs(pattern) == [str(tmp_path / name) for name in names.split()]


def test_an_archive_with_a_damaged_later_stream_is_refused(tmp_path):
    first, second = (lzma.compress(data, preset=0) for data in (tarfile.TarInfo("a").tobuf(), bytes(1024)))
    (tmp_path / "a.tar.xz").write_bytes(first + b"?" + second[1:])
    with pytest.raises(InvalidInput, match="is damaged"):
        stage(choose_shipped([], [str(tmp_path / "a.tar.xz")]), tmp_path / "files")


def test_scripts_see_tuning_and_own_properties_under_both_names():
    given = [("mapred.job.name", "a"), ("mapreduce.map.memory.mb", "9"), ("my.top-n", "3"), ("mapreduce.job.name", "b")]
    assert as_environment(Properties(given).values) == {
        "mapreduce_job_name": "b",
        "mapred_job_name": "b",
        "mapreduce_map_memory_mb": "9",
        "my_top_n": "3",
    }


def test_key_field_options_without_their_class_give_a_warning():
    options = ("mapred.text.key.partitioner.options", "-k1,1")
    (warning,) = Properties([options]).warnings()
    assert "no effect without -D mapred.partitioner.class=KeyFieldBasedPartitioner" in warning
    assert Properties([options, (properties.PARTITIONER, "KeyFieldBasedPartitioner")]).warnings() == []


def test_a_separator_written_as_an_escape_gives_a_warning():
    (warning,) = Properties([(properties.MAP_OUTPUT_SEPARATOR, r"\t")]).warnings()
    assert r"write $'\t'" in warning
    assert Properties([(properties.MAP_OUTPUT_SEPARATOR, "\t"), ("my.separator", r"\t")]).warnings() == []


def test_a_key_ends_at_its_separator_or_with_the_line():
    records = LineFormat().parse(b"a\tb\tc\n\xff\n\n\tv\n")
    assert records == [(b"a", b"b\tc"), (b"\xff", b""), (b"", b""), (b"", b"v")]
    assert format_lines(records, b"\t") == b"a\tb\tc\n\xff\t\n\t\n\tv\n"
    assert LineFormat(b"::", 2).parse(b"a::b::c::d\na::b\na\n") == [(b"a::b", b"c::d"), (b"a::b", b""), (b"a", b"")]


@pytest.mark.parametrize(
    ("options", "ordered"),
    [
        ("", b"a a,a b"),
        ("-r", b"b a\0\0 a\0 a"),
        ("-n", b"-10 -9.5 x .5 2 10x 10000000000000000000000000000001 10000000000000000000000000000002"),
        ("-k2,2nr", b"a,10,1 b,9,2 c,-1 d"),
        ("-k 2", b"z b,a,a a,a,b"),
        ("-n -k2,2 -k1,1r", b"a,9 b,10 a,10"),
        ("-k1.2,1.3 -k2n,2", b"zab,2 aabz,10 aac,1"),
    ],
)
def test_key_field_options_order_keys_as_hadoop_defines(options, ordered):
    records = [(key, b"") for key in ordered.split()]
    orders = list(map(parse_key_fields(options, b",").order, records))
    assert all(first < second for first, second in pairwise(orders))


def test_aggregate_applies_the_function_that_each_key_names():
    values = [b"10", b"9", b"10"]
    expected = {
        b"LongValueSum": b"29",
        b"LongValueMax": b"10",
        b"LongValueMin": b"9",
        b"DoubleValueSum": b"29.0",
        b"StringValueMax": b"9",
        b"StringValueMin": b"10",
        b"UniqValueCount": b"2",
        b"ValueHistogram": b"2\t1\t2\t2\t1.5\t0.5",
    }
    records = [(function + b":a:b", value) for function in expected for value in values]
    assert list(aggregate(records)) == [(b"a:b", result) for result in expected.values()]
    assert list(aggregate([(b"DoubleValueSum:a", b"12500000")])) == [(b"a", b"1.25E7")]
    for record in [(b"word", b"1"), (b"LongValueSum:word", b"1.5")]:
        with pytest.raises(JobFailed, match=r"cannot aggregate the key .*word"):
            list(aggregate([record]))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (r"sed s/\t/#$x*/", ["sed", r"s/\t/#$x*/"]),
        ("""awk -F' ' "$1 > 2" ''""", ["awk", "-F ", "$1 > 2", ""]),
        ("cut -d | -f1", ["cut", "-d", "|", "-f1"]),
        ("sh -c 'a | b'", ["sh", "-c", "a | b"]),
    ],
)
def test_only_spaces_and_quotes_are_special_in_a_command(text, words):
    assert list(parse_command("mapper", text).words) == words


@pytest.mark.parametrize("text", ["./map.py | sort", "./map.py |sort", "a && b", "a 2>/dev/null", "a > b", "LANG=C a"])
def test_shell_syntax_is_not_passed_as_arguments(text):
    with pytest.raises(InvalidInput, match="bash -o pipefail -c"):
        parse_command("mapper", text)


@pytest.mark.parametrize(
    ("name", "content", "mode", "message"),
    [
        ("map.py", None, 0, "there is no program 'map.py'"),
        ("com.example.Mapper", None, 0, "it is a Java class"),
        ("map.py", b"#!/bin/sh\n", 0o644, r"chmod \+x map.py"),
        ("map.py", b"#!/usr/bin/env python3\r\n", 0o755, "Windows line ends"),
        ("map.py", b"\xef\xbb\xbf#!/bin/sh\n", 0o755, "byte-order mark"),
        ("map.py", b"#! /no/python -u\n", 0o755, "names /no/python, which does not exist"),
        ("map.py", b"import sys\n", 0o755, "does not begin with a #! line"),
    ],
)
def test_a_script_that_cannot_start_is_explained(tmp_path, name, content, mode, message):
    if content is not None:
        (tmp_path / name).write_bytes(content)
        (tmp_path / name).chmod(mode)
    with pytest.raises(InvalidInput, match=f"cannot run the mapper: .*{message}"):
        parse_command("mapper", name).resolve(tmp_path, "/bin", "")


def test_reports_are_taken_out_of_standard_error_and_the_rest_is_bounded():
    messages = Messages(b"reporter:")
    messages.add([b"x" * STDERR_BYTES_MAX, b"reporter:counter:A b,c,5", b"reporter:status:one", b"caf\xe9"])
    messages.add([b"reporter:counter:A b,c,-2 ", b"reporter:status: two", b"reporter:counter:a,b,c,1"])
    assert (messages.counters, messages.status) == ({("A b", "c"): 3}, "two")
    omitted, filler, other, malformed = messages.text.split("\n")
    assert "left out" in omitted and len(filler) < STDERR_BYTES_MAX
    assert other == r"caf\xe9"
    assert malformed.startswith("ignored") and malformed.endswith("reporter:counter:a,b,c,1")
