"""`zcluster mapreduce` with real scripts, on one cluster that the tests share."""

from __future__ import annotations

import bz2
import doctest
import gzip
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

import zcluster
from tests.e2e.cli.commands import COMMAND, WATCHDOG_S, z
from tests.e2e.manual.pages import blocks, paste
from tests.polling import until
from tests.reference_page import assert_documented


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=1) as shared:
        yield shared


@pytest.fixture(autouse=True)
def directory(
    cluster: zcluster.LocalCluster, private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Path]:
    """The current directory, in which no scratch directory may remain."""
    monkeypatch.setenv("ZCLUSTER_DIRECTORY", str(cluster.directory))
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    until(lambda: not list(tmp_path.glob(".zcluster-*")))


def script(name: str, text: str) -> None:
    Path(name).write_text(f"#!/bin/sh\n{text}\n")
    Path(name).chmod(0o755)


def job(arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
    return z("mapreduce", "--output", "out", "--scratch", ".", *shlex.split(arguments), code=code)


def parts() -> list[bytes]:
    return [path.read_bytes() for path in sorted(Path("out").glob("part-*"))]


def has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_the_guide_prints_what_it_shows(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its last job is one of mrjob."""
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    for source in blocks("docs/map-reduce.md", "py"):
        Path(source.splitlines()[0].removeprefix("# ")).write_text(source)
    session = "".join(blocks("docs/map-reduce.md", "console")).replace("\\\n", "")
    steps = re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", session, re.MULTILINE)

    output, failed = paste([f"{command}; printf '\\0'" for command, _ in steps], directory)

    assert failed == [], output
    for (command, shown), printed in zip(steps, output.split("\0")[:-1], strict=True):
        matches = doctest.OutputChecker().check_output(shown, printed.expandtabs(), doctest.ELLIPSIS)
        assert matches, f"$ {command}\n{printed}"


SORTING_JOB = """
from mrjob.job import MRJob

class Days(MRJob):
    SORT_VALUES = True

    def mapper(self, _, line):
        yield tuple(line.split())

    def reducer(self, user, days):
        yield user, "".join(days)

Days.run()
"""


def test_the_guides_options_sort_the_values_of_an_mrjob_job() -> None:
    guide = (Path(zcluster.__file__).parents[1] / "docs/map-reduce.md").read_text()
    options = re.search(r"`SORT_VALUES = True`[^`]*`([^`]*)`", guide)[1]
    Path("days.py").write_text(SORTING_JOB)
    Path("in").write_text("".join(f"{user} {day}\n" for day in "31524" for user in ("ada", "bob")))
    step = f"{sys.executable} days.py"

    job(f"-files days.py -input in -mapper '{step} --mapper' -reducer '{step} --reducer' -numReduceTasks 2 {options}")

    assert sorted(b"".join(parts()).splitlines()) == [b'"ada"\t"12345"', b'"bob"\t"12345"']


def test_bytes_reach_the_reducer_in_the_order_of_their_keys() -> None:
    Path("in/_logs").mkdir(parents=True)
    Path("in/a").write_bytes(b"\xef\xbb\xbfb\t2\r\n\xff\0\t\xe9\r\na\x01\t3\r\nno tab")
    Path("in/b.gz").write_bytes(gzip.compress(b"a\t1\tmore\nB\t0\n"))
    for name in ("in/empty", "in/_SUCCESS", "in/.a.crc", "in/_logs/log"):
        Path(name).write_text("" if name == "in/empty" else "hidden\n")
    arguments = "--input in --input 'in/{*empty,*S,absent}' --mapper cat --reducer 'sed s/$/./' --raw"

    job(arguments)

    expected = [b"B\t0.\na\t1\tmore.\na\x01\t3.\nb\t2.\nno tab\t.\n\xff\0\t\xe9.\n"]
    assert sorted(os.listdir("out")) == ["_SUCCESS", "part-00000"]
    assert parts() == expected
    assert "already exists" in job(arguments, code=6).stderr
    assert parts() == expected


def test_a_shipped_script_can_be_named_by_its_own_path(directory: Path) -> None:
    Path("src").mkdir()
    Path("src/map.sh").write_text("#!/bin/sh\ntr a-z A-Z\n")
    Path("src/reduce.sh").write_text('#!/bin/sh\nsed "s/$/$1/"\n')
    Path("in").write_text("a\tb\n")

    job(f"-input in -file src/map.sh -mapper src/map.sh -files src/reduce.sh#r -reducer '{directory}/src/reduce.sh !'")

    assert parts() == [b"A\tB!\n"]


def test_an_input_with_a_nul_is_refused() -> None:
    Path("in").write_text("one\ntwo\n", "utf-16-le")
    error = " ".join(job("-input in -mapper cat", code=2).stderr.split())
    assert "in, line 1 holds a NUL" in error and "iconv" in error and "--raw" in error
    assert not Path("out").exists()


def test_a_job_of_countless_map_tasks_is_refused() -> None:
    Path("in").write_text("a\n" * 100_000)
    assert "200,000 small map tasks" in " ".join(job("-input in -D mapred.max.split.size=1", code=2).stderr.split())
    assert not Path("out").exists()


def test_a_secondary_sort_keeps_each_group_in_one_partition() -> None:
    Path("in").write_text("".join(f"g{group}.{number}.v\n" for number in (2, 10, 1) for group in range(6)))

    job(
        "-D stream.map.output.field.separator=. -D stream.num.map.output.key.fields=2 -D mapreduce.job.reduces=9 "
        "-D map.output.key.field.separator=. -D mapred.text.key.partitioner.options=-k1,1 -D mapred.map.tasks=3 "
        "-D mapred.output.key.comparator.class=org.apache.hadoop.mapred.lib.KeyFieldBasedComparator "
        "-D 'mapred.text.key.comparator.options=-k1,1 -k2nr' -input in -reducer 'sh -c \"cat; echo end\"' "
        "-mapper org.apache.hadoop.mapred.lib.IdentityMapper -partitioner KeyFieldBasedPartitioner -combiner cat"
    )

    filled = [part for part in parts() if part]
    assert len(parts()) == 9 and 1 < len(filled) <= 6
    assert all(part.endswith(b"\nend\t\n") for part in filled)
    for group in range(6):
        assert sum(b"g%d.10\tv\ng%d.2\tv\ng%d.1\tv\n" % (group, group, group) in part for part in filled) == 1


def test_a_map_only_job_has_its_files_and_its_configuration(directory: Path) -> None:
    for name in ("a b", "c"):
        Path(name).write_text("unsorted\nlines\n")
    Path("library").mkdir()
    Path("library/word").write_text("archived")
    archives = [shutil.make_archive("packed", kind, "library") for kind in ("gztar", "zip")]
    Path("map.sh").write_text(
        'echo "$map_input_file,$mapreduce_task_partition,$my_setting,$GREETING,'
        '$(cat tar/word zip/word),$(ls | xargs)"\n'
        'touch leftover "$TMPDIR/leftover"; cat'
    )

    job(
        f"-input 'a b' file://{directory}/c -files map.sh,c#renamed -archives {archives[0]}#tar,{archives[1]}#zip "
        "-mapper map.sh -reducer NONE -D my.setting=1 -cmdenv 'GREETING=a = b' -D mapred.textoutputformat.separator= "
        "-D mapred.output.compress=true -D mapred.output.compression.codec=org.apache.hadoop.io.compress.GzipCodec"
    )

    assert sorted(os.listdir("out")) == ["_SUCCESS", "part-00000.gz", "part-00001.gz"]
    assert [gzip.decompress(part).decode() for part in parts()] == [
        f"{directory}/{name},{number},1,a = b,archivedarchived,map.sh renamed tar zip\nunsorted\nlines\n"
        for number, name in enumerate(["a b", "c"])
    ]
    assert not Path("leftover").exists()


@pytest.mark.medium(guide="map-reduce.md")
def test_keyed_input_is_aggregated_and_compressed() -> None:
    Path("in").write_text("a,1\nb,5\na,2\n")
    job(
        "-input in -inputformat KeyValueTextInputFormat -D key.value.separator.in.input.line=, -reducer aggregate "
        "-mapper 'sed s/^/LongValueSum:/' -D mapred.output.compress=true -D mapred.output.compression.codec=BZip2Codec"
    )
    assert bz2.decompress(Path("out/part-00000.bz2").read_bytes()) == b"a\t3\nb\t5\n"


def test_full_pipes_do_not_deadlock_and_unread_input_is_a_warning() -> None:
    Path("in").write_text(f"{'k' * 999}\n" * 2000)
    script("map.sh", "cat in >&2; cat in; cat")

    done = job("--input in --mapper ./map.sh --reducer 'head -n 1' --json")

    assert json.loads(done.stdout)["map_records"] == 4000
    assert parts() == [b"k" * 999 + b"\t\n"]
    assert "the reducer exited before it had read all its input" in done.stderr
    assert "the mapper exited" not in done.stderr


def test_a_failing_script_shows_its_standard_error_and_leaves_no_output(directory: Path) -> None:
    Path("in").write_text("line\n")
    script("map.sh", r"cat; printf 'bad \033[2Jrecord' >&2; exit 3")

    error = job("--input in --mapper ./map.sh", code=10).stderr

    assert f"the mapper (./map.sh) exited with code 3 on {directory}/in" in error
    assert r"bad \x1b[2Jrecord" in error
    assert not Path("out").exists()
    assert (
        r"map 0: bad \x1b[2Jrecord" in job("-input in -mapper map.sh -D stream.non.zero.exit.is.failure=false").stderr
    )
    assert parts() == [b"line\t\n"]


def test_a_task_whose_process_is_killed_counts_once() -> None:
    Path("in").write_text("line\n")
    script(
        "step.sh",
        """cat; echo reporter:counter:Steps,Runs,1 >&2; echo "reporter:status:${mapred_task_id##*_}" >&2
        case $mapred_task_id in *_0) echo $$ >> pids; kill -9 $PPID; exec sleep 600; esac""",
    )

    printed = json.loads(job("--input in --mapper ./step.sh --reducer ./step.sh --json").stdout)

    assert parts() == [b"line\t\n"]
    assert printed["counters"] == {"Steps": {"Runs": 2}}
    assert printed["statuses"] == {"map 0": "1", "reduce 0": "1"}
    assert_documented("mapreduce", printed)
    until(lambda: all(has_ended(int(pid)) for pid in Path("pids").read_text().split()))


@pytest.mark.deep(keep=["private-SIGKILL", "running-SIGTERM"])
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGKILL"])
@pytest.mark.parametrize("kind", ["private", "running"])
def test_a_signal_leaves_no_files_and_no_processes(
    kind: str, name: str, private_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if kind == "private":
        monkeypatch.delenv("ZCLUSTER_DIRECTORY")
    Path("in").write_text("line\n")
    script("reduce.sh", "trap '' INT TERM; (sleep 600 & echo $! > new); echo $$ >> new; mv new pids; exec sleep 600")
    command = [*COMMAND, "mapreduce", "-input", "in", "-output", "out", "-reducer", "reduce.sh", "--scratch", "."]
    one_processor = ["taskset", "-c", str(min(psutil.Process().cpu_affinity()))]  # for one private worker

    with subprocess.Popen([*one_processor, *command]) as process:
        until(lambda: Path("pids").exists() or process.poll() is not None)
        process.send_signal(signal.Signals[name])
        assert process.wait(WATCHDOG_S) == (-signal.SIGKILL if name == "SIGKILL" else 130)

    until(lambda: all(has_ended(int(pid)) for pid in Path("pids").read_text().split()))
    until(lambda: set(os.listdir()) - {private_home.name} == {"in", "reduce.sh", "pids"})
    until(lambda: not any("cluster.json" in files for _, _, files in os.walk(private_home)))
