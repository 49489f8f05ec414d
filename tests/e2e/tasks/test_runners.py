"""Runners, the processes that execute tasks, are forked, identified, logged and stopped correctly."""

from __future__ import annotations

import asyncio
import atexit
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError
from contextlib import ExitStack, closing
from multiprocessing import resource_tracker
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import psutil
import pytest

import zcluster
from tests.skips import linux_only, needs_proc
from zcluster import Executor, LocalCluster, TaskTimeout, WorkerDied
from zcluster.tasks.client import retirement

TIMEOUT_S = 60.0
Task = Callable[[Path], object]


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """One worker, so that a nested task never finds a free one."""
    with LocalCluster(nodes=1, workers=1) as one:
        yield one


def wait_for(path: Path) -> None:
    until = time.monotonic() + TIMEOUT_S
    while not path.exists():
        assert time.monotonic() < until, path
        time.sleep(0.005)


def script(directory: Path, cluster: LocalCluster, body: str) -> list[str]:
    """Write a program that has the cluster as `CLUSTER` and the fork context as `FORK`. Returns: its command."""
    head = f"""
        import multiprocessing, os, signal, sys, time, zcluster
        CLUSTER, FORK = {f"{cluster.directory}/"!r}, multiprocessing.get_context("fork")
    """
    (directory / "main.py").write_text(textwrap.dedent(head) + textwrap.dedent(body))
    return [sys.executable, str(directory / "main.py")]


def run(directory: Path, cluster: LocalCluster, body: str) -> subprocess.CompletedProcess[str]:
    command = script(directory, cluster, body)
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


# -- forks of the program ----------------------------------------------------------------------------------------------
def test_replacement_of_a_forked_runner_starts_from_the_same_fork(cluster: LocalCluster, tmp_path: Path) -> None:
    done = run(
        tmp_path,
        cluster,
        """
        import atexit, psutil
        from zcluster.host import platform
        descriptor = platform.memory_file("only in forks")
        os.write(descriptor, b"inherited")
        atexit.register(print, "the program's handler")
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        print("buffered before the fork")
        with zcluster.Executor(CLUSTER, FORK) as pool:
            print(type(pool.options(timeout=0.1).submit(time.sleep, 600).exception()).__name__)
            print(str(pool.submit(lambda: os._exit(3)).exception()).rpartition(" died ")[2].partition(". ")[0])
            print(pool.submit(os.pread, descriptor, 100, 0).result())
            print(pool.submit(signal.getsignal, signal.SIGCHLD).result() == signal.SIG_IGN)
        print(psutil.Process().children())
        """,
    )
    expected = ["TaskTimeout", "(exit code 3)", "b'inherited'", "True", "[]", "the program's handler"]
    assert (done.stdout.splitlines(), done.stderr) == (["buffered before the fork", *expected], "")


@pytest.mark.parametrize("first", ["real", "fake"])
def test_a_fork_follows_a_method_that_is_replaced_and_set_back(
    cluster: LocalCluster, tmp_path: Path, first: str
) -> None:
    body = f"""
        from unittest import mock
        class Base:
            def plain(self): return "real"
        class Shop(Base):
            def plain(self): return super().plain()
            @staticmethod
            def static(): return "real"
            class Till:
                def nested(self): return "real"
        def ask(): return Shop().plain(), Shop.static(), Shop.Till().nested()
        def fake(*_): return "fake"
        with zcluster.Executor(CLUSTER, FORK) as pool:
            if {first == "real"}:
                assert pool.submit(ask).result() == ("real",) * 3
            for _ in range(2):
                with mock.patch.multiple(Shop, plain=fake, static=fake), mock.patch.object(Shop.Till, "nested", fake):
                    print(*pool.submit(ask).result())
                print(*pool.submit(ask).result())
    """
    done = run(tmp_path, cluster, body)
    assert (done.stdout.splitlines(), done.stderr) == (["fake fake fake", "real real real"] * 2, "")


def test_a_fork_uses_a_saved_stream_that_another_thread_was_writing_to(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    body = """
        import select, threading
        out, (reader, writer), real = sys.stdout, os.pipe(), os.dup(1)
        thread = threading.Thread(target=out.write, args=["x" * 1_000_000])
        def lock_stream():  # the thread blocks on the full pipe, and holds the buffer's lock
            if thread.ident is None:
                os.dup2(writer, 1)
                thread.start()
                select.select([reader], [], [])
                os.dup2(real, 1)
        def drain():
            while os.read(reader, 1 << 20): pass
        os.register_at_fork(before=lock_stream, after_in_parent=threading.Thread(target=drain, daemon=True).start)
        def write(): out.write("<from the task>")
        with zcluster.Executor(CLUSTER, FORK) as pool:
            thread.join()
            pool.submit(write).result()
    """
    assert run(tmp_path, cluster, body).stdout.strip("x\n") == "<from the task>"


def test_a_saved_stream_does_not_repeat_its_byte_order_mark(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    body = """
        out = sys.stdout
        out.reconfigure(encoding="utf-8-sig")
        print("header", flush=True)
        def write(): print("row", file=out, flush=True)
        with zcluster.Executor(CLUSTER, FORK) as pool:
            pool.submit(write).result()
    """
    assert run(tmp_path, cluster, body).stdout == "\ufeffheader\nrow\n"


def test_an_executors_saved_stream_stays_apart_from_the_one_of_print(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    body = """
        out = sys.stdout
        def write():
            assert not sys.stdout.write_through  # or the lines of threads would run together
            sys.stdout.close()
            out.write("still open")
        with zcluster.Executor(CLUSTER, FORK) as pool:
            pool.submit(write).result()
    """
    assert run(tmp_path, cluster, body).stdout.strip() == "still open"


def test_nothing_is_left_of_a_forked_program_that_was_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    body = """
        import subprocess
        def start():
            child = subprocess.Popen(["sleep", "600"])
            print(os.getppid(), os.getpid(), child.pid, flush=True)
            child.wait()
        zcluster.Executor(CLUSTER, FORK).submit(start).result()
    """
    with subprocess.Popen(script(tmp_path, cluster, body), stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        try:
            processes = [psutil.Process(int(pid)) for pid in program.stdout.readline().split()]
            assert processes[0].ppid() == program.pid
        finally:
            program.kill()
    until = time.monotonic() + TIMEOUT_S
    while living := [one for one in processes if is_alive(one)]:
        assert time.monotonic() < until, living
        time.sleep(0.01)


def is_alive(process: psutil.Process) -> bool:
    try:
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


def test_tasks_fail_with_the_remedy_when_the_fork_was_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    done = run(
        tmp_path,
        cluster,
        """
        with zcluster.Executor(CLUSTER, FORK) as pool:
            server = pool.submit(os.getppid).result()
            os.kill(server, signal.SIGKILL)
            os.waitpid(server, 0)
            print(type(pool.submit(time.sleep, 600).exception()).__name__)
        """,
    )
    assert done.stdout == "WorkerDied\n"
    assert done.stderr.count("create a new executor") >= 1


# -- a worker is a worker ----------------------------------------------------------------------------------------------
def identity() -> tuple[int | None, str, int | None]:
    parent = multiprocessing.parent_process()
    assert parent is not None
    assert parent.is_alive()
    return zcluster.worker_number(), multiprocessing.current_process().name, parent.pid


def test_worker_keeps_its_number_when_its_process_is_replaced(cluster: LocalCluster) -> None:
    assert zcluster.worker_number() is None
    with Executor(cluster.directory, max_tasks_per_child=1) as pool:
        assert [pool.submit(identity).result() for _ in range(2)] == [(0, "ZclusterProcess-1", os.getpid())] * 2


async def double(number: int) -> int:
    await asyncio.sleep(0)
    return 2 * number


async def double_nested(number: int) -> int:
    with zcluster.connect() as client:
        return client.submit(double, number).result()  # type: ignore[return-value]


def test_async_tasks_run_to_completion(cluster: LocalCluster) -> None:
    with cluster.connect() as client:
        assert list(client.map(double, range(50))) == list(range(0, 100, 2))  # type: ignore[comparison-overlap]
        assert client.submit(double_nested, 4).result() == 8  # type: ignore[comparison-overlap]


def test_coverage_counts_the_lines_of_tasks(cluster: LocalCluster, tmp_path: Path) -> None:
    body = """
        def task():
            return 1
        with zcluster.Executor(CLUSTER) as pool:
            pool.submit(task).result()
    """
    script(tmp_path, cluster, body)
    (tmp_path / ".coveragerc").write_text("[run]\nconcurrency = multiprocessing\ninclude = main.py\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE_")}
    for step in (["run", "main.py"], ["combine"], ["report", "--fail-under=100"]):
        command = [sys.executable, "-m", "coverage", *step]
        subprocess.run(command, cwd=tmp_path, env=environment, timeout=TIMEOUT_S, check=True)


def test_each_of_several_executors_keeps_its_runner(cluster: LocalCluster) -> None:
    with ExitStack() as opened:
        pools = [opened.enter_context(Executor(cluster.directory, initializer=int)) for _ in range(5)]
        pids = [pool.submit(os.getpid).result() for pool in pools]
        assert [pool.submit(os.getpid).result() for pool in pools] == pids


# -- logging -----------------------------------------------------------------------------------------------------------
def log_much(count: int) -> None:
    for number in range(count):
        logging.getLogger("task").warning("%d %s", number, "x" * 1000, extra={"lock": threading.Lock()})
    try:
        raise KeyError("missing")
    except KeyError:
        logging.getLogger("task").exception("failed")


def test_records_are_handled_before_the_result(cluster: LocalCluster, caplog: pytest.LogCaptureFixture) -> None:
    with Executor(cluster.directory) as pool:
        pool.submit(log_much, 1500).result()  # more than the router would keep of output
        *records, failure = [record for record in caplog.records if record.name == "task"]
    assert [record.args for record in records] == [(number, "x" * 1000) for number in range(1500)]
    assert "lock object" in str(vars(records[0])["lock"])
    assert failure.exc_info is not None
    assert failure.exc_info[0] is KeyError
    assert 'raise KeyError("missing")' in caplog.text


def log_text(text: str) -> None:
    logging.getLogger("job").warning(text)


def test_handler_of_a_job_gets_only_the_records_of_that_job(cluster: LocalCluster, tmp_path: Path) -> None:
    with cluster.connect() as client:
        for name in ("first", "second"):
            client.submit(log_text, "between").result()
            with closing(logging.FileHandler(tmp_path / name)) as handler:
                logging.getLogger("job").addHandler(handler)
                client.submit(log_text, name).result()
                logging.getLogger("job").removeHandler(handler)
    assert [(tmp_path / name).read_text() for name in ("first", "second")] == ["first\n", "second\n"]


def test_binary_output_arrives_unchanged(cluster: LocalCluster, capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    with cluster.connect() as client:
        client.submit(os.write, 1, b"\xff\xfe\n").result()
    assert capsysbinary.readouterr().out == b"\xff\xfe\n"


def test_filter_that_cannot_be_pickled_runs_in_the_program(cluster: LocalCluster, tmp_path: Path) -> None:
    done = run(
        tmp_path,
        cluster,
        """
        import logging, socket
        class Odd(logging.Filter):
            def __init__(self):
                self.connection = socket.socket()
            def filter(self, record):
                return record.args[0] % 2
        logging.basicConfig(stream=sys.stdout, format="<%(message)s>")
        logging.root.handlers[0].addFilter(Odd())
        with zcluster.Executor(CLUSTER) as pool:
            list(pool.map(logging.warning, ["%d"] * 4, range(4)))
        """,
    )
    assert done.stdout.split() == ["<1>", "<3>"]


# -- ends --------------------------------------------------------------------------------------------------------------
def sleep_and_clean_up(directory: Path) -> None:
    try:
        (directory / "began").touch()
        time.sleep(600)
    finally:
        (directory / "cleaned").touch()


async def await_and_clean_up(directory: Path) -> None:
    try:
        (directory / "began").touch()
        await asyncio.sleep(600)
    finally:
        (directory / "cleaned").touch()


def refuse_to_end(directory: Path) -> None:
    while True:
        try:
            sleep_and_clean_up(directory)
        except BaseException:
            continue


def return_anyway(directory: Path) -> str:
    try:
        sleep_and_clean_up(directory)
    except BaseException:
        return "too late"
    return "never"


@pytest.mark.parametrize("task", [sleep_and_clean_up, await_and_clean_up, refuse_to_end, return_anyway])
def test_cancel_runs_finally_blocks_before_it_is_reported(cluster: LocalCluster, tmp_path: Path, task: Task) -> None:
    with cluster.connect() as client:
        future = client.submit(task, tmp_path)
        wait_for(tmp_path / "began")
        following = client.submit(abs, -1)
        future.cancel(running=True)
        with pytest.raises(CancelledError):
            future.result(TIMEOUT_S)
        assert (tmp_path / "cleaned").exists()
        assert following.result(TIMEOUT_S) == 1


def test_timeout_runs_finally_blocks_before_it_is_reported(cluster: LocalCluster, tmp_path: Path) -> None:
    with cluster.connect() as client, pytest.raises(TaskTimeout):
        client.options(timeout=0.5).submit(sleep_and_clean_up, tmp_path).result(TIMEOUT_S)
    assert (tmp_path / "cleaned").exists()


def leave_a_handler_and_a_thread(gate: Path) -> None:
    atexit.register(print, "handler")
    threading.Thread(target=lambda: (wait_for(gate), print("thread"))).start()


def test_shutdown_waits_for_threads_and_handlers_and_says_so(
    cluster: LocalCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    notify = retirement._notify
    monkeypatch.setattr(retirement, "NOTICE_S", 0.0)
    monkeypatch.setattr(retirement, "_notify", lambda *args: (notify(*args), (tmp_path / "gate").touch()))
    with Executor(cluster.directory) as pool:
        pool.submit(leave_a_handler_and_a_thread, tmp_path / "gate").result()
    output, errors = capsys.readouterr()
    assert output == "thread\nhandler\n"
    assert "waiting for the clean-up on" in errors


def test_closing_a_client_waits_for_handlers_but_not_for_threads(
    cluster: LocalCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with cluster.connect() as client:
        client.submit(leave_a_handler_and_a_thread, tmp_path / "never").result()
    assert capsys.readouterr() == ("handler\n", "")


def test_runner_goes_on_while_another_client_of_the_program_uses_it(cluster: LocalCluster) -> None:
    with cluster.connect() as staying:
        pid = staying.submit(os.getpid).result()
        with cluster.connect() as leaving:
            assert leaving.submit(os.getpid).result() == pid
        assert staying.submit(os.getpid).result() == pid


@linux_only("real-time signals")
def test_death_by_a_real_time_signal_is_reported(cluster: LocalCluster) -> None:
    with cluster.connect() as client, pytest.raises(WorkerDied, match=f"signal {signal.SIGRTMIN + 1}"):
        client.submit(signal.raise_signal, signal.SIGRTMIN + 1, rerun=False).result()  # type: ignore[call-arg]


# -- tasks in tasks ----------------------------------------------------------------------------------------------------
def fail_once(marker: Path) -> str:
    if not marker.exists():
        marker.touch()
        raise OSError("the first run")
    return "second run"


def run_nested(directory: Path) -> None:
    with zcluster.connect() as client:
        with pytest.raises(TaskTimeout):
            client.options(timeout=0.5).submit(sleep_and_clean_up, directory).result()
        assert (directory / "cleaned").exists()
        assert client.options(timeout=600).submit(bytes.upper, b"a" * 100_000).result() == b"A" * 100_000
        assert client.options(retries=1).submit(fail_once, directory / "marker").result() == "second run"
        waiting = client.submit(wait_for, directory / "gate")
        with pytest.raises(TimeoutError):
            waiting.result(0.1)
        (directory / "gate").touch()
        waiting.result()
        with Executor(client, initializer=os.chdir, initargs=(directory,)) as pool:
            assert pool.submit(Path.cwd).result() == directory


def test_nested_tasks_keep_their_limits_retries_and_initializer(cluster: LocalCluster, tmp_path: Path) -> None:
    with cluster.connect() as client:
        client.submit(run_nested, tmp_path).result(TIMEOUT_S)


def write_shared_memory(name: str, create: bool) -> None:
    with closing(SharedMemory(name, create=create, size=2)) as memory:
        memory.buf[0] = 7
    resource_tracker._resource_tracker._stop()  # at the runner's exit, this clean-up races with the kill of its group


@pytest.mark.parametrize("creator", ["program", "task"])
@needs_proc
def test_shared_memory_outlives_the_runner_that_used_it(cluster: LocalCluster, creator: str) -> None:
    """The segment is handled as a file here: `SharedMemory` would leave a resource tracker running under pytest."""
    path = Path("/dev/shm", f"zct-{os.getpid()}-{creator}")
    try:
        if creator == "program":
            path.write_bytes(bytes(2))
        with Executor(str(cluster.directory)) as pool:
            pool.submit(write_shared_memory, path.name, creator == "task").result()
        assert path.read_bytes() == b"\x07\x00"
    finally:
        path.unlink(missing_ok=True)
