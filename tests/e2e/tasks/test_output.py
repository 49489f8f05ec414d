"""Every line that a task prints reaches its program's stream whole, once and in order, however slow the reader is."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import textwrap
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.polling import until
from zcluster import LocalCluster
from zcluster.tasks import protocol as p

TIMEOUT_S = 120
HEAD = """
import itertools, os, sys, time, zcluster
from pathlib import Path
CLUSTER = sys.argv[1]
END, LAST = "", "\\n"

def export(part, lengths):
    for number, length in enumerate(lengths):
        print(f"{part},{number},{'é' * length}" + END, end=LAST)
    return part

def flood(length=99):
    while True:
        os.write(1, (b"x" * length + b"\\n") * 600)

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.01)

class Printer:
    def export(self, part, lengths):
        return export(part, lengths)
    def flood(self):
        flood(999)
"""


@pytest.fixture
def cluster(request, tmp_path) -> Iterator[LocalCluster]:
    is_shared = getattr(request, "param", "private") == "shared"
    with LocalCluster(nodes=1, workers=2, data_dir=tmp_path / "c" if is_shared else None) as one:
        assert one.spec.ephemeral != is_shared
        yield one


both_kinds = pytest.mark.parametrize("cluster", ["private", "shared"], indirect=True)


@pytest.fixture
def start(cluster, tmp_path):
    """Start a program whose standard output is a pipe."""
    with ExitStack() as started:

        def start(body, **variables):
            (tmp_path / "main.py").write_text(HEAD + textwrap.dedent(body))
            words = [sys.executable, "main.py", f"{cluster.directory}/"]
            pipes = {"stdout": subprocess.PIPE, "stderr": started.enter_context((tmp_path / "errors").open("wb"))}
            environment = {**os.environ, "PYTHONIOENCODING": "utf-8", "PYTHONUNBUFFERED": "", **variables}
            program = started.enter_context(subprocess.Popen(words, cwd=tmp_path, env=environment, **pipes))
            started.callback(program.kill)
            program.errors_text = (tmp_path / "errors").read_text
            return program

        yield start


def backlog_bytes(cluster):
    total = 0
    for path in (Path(cluster.directory) / "run").glob("output-*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def wait_until_full(cluster):
    until(lambda: backlog_bytes(cluster) > p.PRIVATE_BACKLOG_BYTES_MAX)


def check_lines(program, data, lengths_of_parts):
    """Each part must have all its lines in order, and its result, if that was printed, after them."""
    assert (program.wait(TIMEOUT_S), program.errors_text()) == (0, "")
    seen = defaultdict(list)
    for line in data.decode().splitlines():
        part, number, text = line.split(",")
        if number == "result":
            assert len(seen[int(part)]) == len(lengths_of_parts[int(part)])
        else:
            assert int(number) == len(seen[int(part)]) and text == "é" * len(text)
            seen[int(part)].append(len(text))
    assert [seen[part] for part in range(len(lengths_of_parts))] == lengths_of_parts


WAYS = {
    "executor": "with zcluster.Executor(CLUSTER) as pool:\n    show(pool.map(export, PARTS, LENGTHS))",
    "map": "with zcluster.connect(CLUSTER) as client:\n    show(client.map(export, PARTS, LENGTHS))",
    "pool": "with zcluster.Pool(cluster=CLUSTER) as pool:\n    show(pool.starmap(export, CALLS))",
    "loans": "client = zcluster.connect(CLUSTER)\nshow(client.submit(export, *one).result() for one in CALLS)",
    "actor": "actor = zcluster.connect(CLUSTER).actor(Printer)\nfor one in CALLS:\n    actor.export(*one).result()",
    "nested": (  # `print` writes twice, and another thread of that runner shows the other runner's lines
        "END, LAST = LAST, END\n"
        "client = zcluster.connect(CLUSTER)\n"
        "show(client.submit(lambda: list(zcluster.connect().map(export, PARTS, LENGTHS))).result())"
    ),
}  # fmt: skip


def program_for(way, lengths_of_parts, tmp_path):
    (tmp_path / "lengths").write_text(repr(lengths_of_parts))
    return (
        "import json\nLENGTHS = json.loads(Path('lengths').read_text())\n"
        "PARTS, CALLS = range(len(LENGTHS)), list(enumerate(LENGTHS))\n"
        "def show(parts):\n    for part in parts:\n        sys.stdout.write(f'{part},result,\\n')\n" + WAYS[way]
    )


@pytest.mark.medium(only=["executor-0-private", "actor-0-shared"])
@both_kinds
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("way", WAYS)
def test_a_slow_reader_gets_every_line(cluster, start, tmp_path, way, seed):
    rng = random.Random(f"{way} {seed}")
    parts = [[rng.randrange(100) for _ in range(rng.choice([0, 0, 1, 1, 3]))] for _ in range(300)]
    for lengths in rng.sample(parts, 60):
        lengths += rng.choices([2_040, 2_050, 5_000, 40_000, 150_000], k=rng.randrange(3))
    for lengths in rng.sample(parts, 3):
        lengths += [rng.randrange(200) for _ in range(12_000)]
    program = start(program_for(way, parts, tmp_path))
    data = bytearray()
    while chunk := program.stdout.read1(rng.choice([100, 5_000, 70_000])):
        data += chunk
        time.sleep(rng.choices([0, 0.002, 0.3], [200, 100, 1 + seed])[0])  # the reader's speed
    check_lines(program, data, parts)
    until(lambda: not backlog_bytes(cluster))


@pytest.mark.parametrize("cluster", ["shared"], indirect=True)
@pytest.mark.parametrize("opening", ["Executor", "connect"])
def test_a_restart_repeats_no_task_whose_result_waits_for_its_output(cluster, start, tmp_path, opening):
    program = start(f"""
        def count_and_export(part):
            with open("runs", "a") as file:
                file.write(".")
            export(part, [100] * 2000)
        with zcluster.{opening}(CLUSTER) as pool:
            for future in [pool.submit(count_and_export, part) for part in range(12)]:
                future.result()
    """)
    runs = tmp_path / "runs"
    until(lambda: runs.exists() and len(runs.read_text()) == 12)
    router = cluster.routers[0].pid
    cluster.restart("router")
    cluster.restart()
    assert cluster.routers[0].pid != router
    check_lines(program, program.stdout.read(), [[100] * 2000] * 12)
    assert len(runs.read_text()) == 12


@both_kinds
def test_the_routers_death_loses_and_repeats_no_line(cluster, start):
    program = start("zcluster.connect(CLUSTER).submit(export, 0, [100] * 100_000).result()")
    data = b""
    for _ in range(3):
        data += program.stdout.read(3_000_000)
        until(lambda: cluster.routers)
        cluster.routers[0].kill()
    check_lines(program, data + program.stdout.read(), [[100] * 100_000])


def test_on_a_private_cluster_the_task_waits_until_its_timeout(cluster, start, tmp_path):
    program = start("""
        def try_flood():
            try:
                flood()
            finally:
                Path("ended").touch()
        print(repr(zcluster.connect(CLUSTER).options(timeout=3).submit(try_flood).exception()), file=sys.stderr)
    """)
    until((tmp_path / "ended").exists)
    assert p.PRIVATE_BACKLOG_BYTES_MAX < len(program.stdout.read()) < 5 * p.PRIVATE_BACKLOG_BYTES_MAX
    assert program.wait(TIMEOUT_S) == 0 and program.errors_text().startswith("TaskTimeout")


@pytest.mark.deep
@pytest.mark.parametrize("cluster", ["shared"], indirect=True)
@pytest.mark.parametrize("call", ["submit(flood, 999)", "actor(Printer).flood()"], ids=["task", "actor"])
def test_on_a_shared_cluster_printing_fails_beyond_the_limit(cluster, start, call):
    program = start(f"client = zcluster.connect(CLUSTER)\nprint(repr(client.{call}.exception()), file=sys.stderr)")
    until(lambda: backlog_bytes(cluster) > p.BACKLOG_BYTES_MAX, TIMEOUT_S)
    with cluster.connect() as client:
        until(lambda: len(set(client.map(lambda _: time.sleep(0.02) or os.getpid(), range(8)))) == 2)
    assert backlog_bytes(cluster) < p.BACKLOG_BYTES_MAX * 1.05
    while program.stdout.read(1 << 20):
        pass
    assert program.wait(TIMEOUT_S) == 0 and "had not written 1 GiB" in program.errors_text()


@pytest.mark.parametrize(
    "ending",
    [
        "pool.terminate_workers()",
        "assert pool.submit(abs, 1).cancel(); pool.terminate_workers()",
        "assert not zcluster.connect(CLUSTER).wait([future], timeout=0.2).done; pool.terminate_workers()",
        "Path('waits').touch(); future.result()",
        "Path('waits').touch(); time.sleep(1000)",
    ],
    ids=["terminate", "cancel", "timeout", "ctrl-c", "ctrl-c-elsewhere"],
)
def test_a_program_can_end_while_its_output_waits(cluster, start, tmp_path, ending):
    program = start(f"""
        with zcluster.Executor(CLUSTER) as pool:
            future = pool.submit(flood)
            wait_for("full")
            {ending}
    """)
    wait_until_full(cluster)
    (tmp_path / "full").touch()
    if "waits" in ending:
        until((tmp_path / "waits").exists)
        program.send_signal(signal.SIGINT)
    assert program.wait(TIMEOUT_S) == (-signal.SIGINT if "waits" in ending else 0), program.errors_text()
    until(lambda: not backlog_bytes(cluster))


def test_a_killed_program_leaves_no_file_and_frees_its_worker(cluster, start):
    program = start("list(zcluster.connect(CLUSTER).map(flood, [99, 99]))")
    wait_until_full(cluster)
    program.kill()
    with cluster.connect() as client:
        assert client.submit(abs, -1).result(TIMEOUT_S) == 1
    until(lambda: not backlog_bytes(cluster))


@pytest.mark.medium
def test_a_task_whose_reader_has_gone_raises_broken_pipe(start):
    program = start("""
        with zcluster.Executor(CLUSTER) as pool:
            print(repr(pool.submit(flood).exception()), pool.submit(abs, -1).result(), file=sys.stderr)
        os._exit(0)
    """)
    program.stdout.readline()
    program.stdout.close()
    assert (program.wait(TIMEOUT_S), program.errors_text()) == (0, "BrokenPipeError(32, 'Broken pipe') 1\n")


def test_shutdown_waits_for_the_reader_of_an_exit_handler(cluster, start):
    program = start("""
        import atexit
        from zcluster.tasks.client import retirement
        retirement.REPEAT_S, retirement.UNANSWERED_MAX = 0.5, 2
        with zcluster.Executor(CLUSTER) as pool:
            pool.submit(lambda: atexit.register(export, 0, [100] * 50_000) and None).result()
    """)
    wait_until_full(cluster)
    with pytest.raises(subprocess.TimeoutExpired):
        program.wait(2.5)
    check_lines(program, program.stdout.read(), [[100] * 50_000])


def test_a_character_that_the_stream_cannot_encode_costs_no_line(start):
    program = start("zcluster.connect(CLUSTER).submit(export, 0, [0, 1, 0]).result()", PYTHONIOENCODING="ascii")
    assert program.stdout.read() == b"0,0,\n0,1,\\xe9\n0,2,\n"
