"""`Executor` keeps what programs written for concurrent.futures rely on, from its arguments to the program's end."""

from __future__ import annotations

import concurrent.futures
import gc
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Any

import pytest

from zcluster import Executor, InvalidInput, LocalCluster, NotRunning, TaskTimeout, WorkerDied
from zcluster.config import WORKERS_MAX
from zcluster.executor import _worker_count

TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(nodes=1, workers=2) as one:
        yield one


@pytest.fixture
def files(tmp_path: Path) -> Path:
    """Where tasks leave a trace."""
    path = tmp_path / "files"
    path.mkdir()
    return path


def touch_later(path: str, seconds: float = 0.1) -> None:
    time.sleep(seconds)
    Path(path).touch()


def wait_for(path: Path) -> None:
    until = time.monotonic() + TIMEOUT_S
    while not path.exists():
        assert time.monotonic() < until, path
        time.sleep(0.005)


def run(directory: Path, body: str, cluster: LocalCluster | None = None) -> subprocess.CompletedProcess[str]:
    """A program with `pool` and `save(name)`, a task that makes a file in a moment."""
    where = repr(os.fspath(cluster.directory) + "/") if cluster else "2"
    head = f"""
        import concurrent.futures, os, signal, sys, time, zcluster
        def save(name):
            time.sleep(0.1)
            open(name, "w").close()
        pool = zcluster.Executor({where})
    """
    code = textwrap.dedent(head) + textwrap.dedent(body)
    command = [sys.executable, "-W", "error", "-c", code]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)


# -- the start --------------------------------------------------------------------------------------------------------
def test_the_client_of_tasks_is_imported_while_the_supervisor_starts() -> None:
    code = """
        import sys, typing
        from zcluster import Executor
        from zcluster.system import process
        for method in (Executor.__init__, Executor.submit, Executor.map, Executor.options):
            typing.get_type_hints(method)
        def reporting(function):
            def call(*args, **kwargs):
                print(function.__name__, "zcluster.tasks.shipping.program" in sys.modules)
                return function(*args, **kwargs)
            return call
        process.spawn, process.readable = reporting(process.spawn), reporting(process.readable)
        Executor(1).shutdown()
    """
    output = subprocess.check_output([sys.executable, "-c", textwrap.dedent(code)], text=True, timeout=TIMEOUT_S)
    assert output.splitlines()[:2] == ["spawn False", "readable True"]


def test_an_environment_that_was_replaced_during_the_start_is_not_kept() -> None:
    code = """
        import os
        from unittest import mock
        from zcluster import Executor
        with mock.patch("os.environ", dict(os.environ)):
            pool = Executor(1)
        os.environ["COLOUR"] = "red"
        print(pool.submit(os.getenv, "COLOUR").result())
    """
    assert subprocess.check_output([sys.executable, "-c", textwrap.dedent(code)], timeout=TIMEOUT_S) == b"red\n"


# -- the end ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("end", ["", "pool.shutdown(wait=False)", "del pool", "sys.exit()"])
def test_a_program_that_ends_finishes_what_it_submitted(end: str, files: Path, cluster: LocalCluster) -> None:
    body = f"for n in range(4): pool.submit(save, str(n))\n{end}"
    for where, owned in ((files / "owned", None), (files / "named", cluster)):
        where.mkdir()
        done = run(where, body, owned)
        assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
        assert len(os.listdir(where)) == 4


def test_cancelled_tasks_do_not_hold_up_the_end(files: Path, cluster: LocalCluster) -> None:
    done = run(
        files,
        """
        futures = [pool.submit(save, str(n)) for n in range(200)]
        pool.shutdown(wait=False, cancel_futures=True)
        assert len(concurrent.futures.wait(futures).done) == 200
        print(sum(not future.cancelled() for future in futures))
        """,
        cluster,
    )
    assert done.stderr == ""
    assert len(os.listdir(files)) == int(done.stdout) < 100


def test_ctrl_c_ends_the_program_and_its_tasks(files: Path) -> None:
    done = run(
        files,
        """
        for n in range(500): pool.submit(save, str(n))
        while not os.listdir("."): time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGINT)
        time.sleep(60)
        """,
    )
    assert done.returncode == -signal.SIGINT
    assert done.stderr.rstrip().endswith("KeyboardInterrupt")
    assert 0 < len(os.listdir(files)) < 500


def test_nothing_can_be_submitted_when_the_program_has_ended(files: Path, cluster: LocalCluster) -> None:
    done = run(
        files,
        """
        import atexit
        @atexit.register
        def late():
            try:
                pool.submit(save, "late")
            except RuntimeError as error:
                print("refused")
        """,
        cluster,
    )
    assert (done.stdout, done.stderr) == ("refused\n", "")


@pytest.mark.parametrize(("end", "reason"), [("", "the program ended"), ("client.close()", "the client was closed")])
def test_dropped_tasks_of_a_client_are_reported(end: str, reason: str, files: Path, cluster: LocalCluster) -> None:
    body = f"""
        client = zcluster.connect(pool._pool.backend.address)
        client.submit(abs, 1).result()
        futures = [client.submit(time.sleep, 600) for _ in range(4)]
        futures[3].cancel(running=True)
        {end}
    """
    done = run(files, body, cluster)
    assert (done.returncode, done.stderr.count("\n")) == (0, 1)
    assert done.stderr.startswith(f"zcluster: 3 unfinished tasks were dropped because {reason}.")


def test_a_forked_child_neither_waits_for_nor_ends_its_parents_tasks(files: Path) -> None:
    done = run(
        files,
        """
        future = pool.submit(save, "parent")
        child = os.fork()
        if child:
            assert os.waitpid(child, 0)[1] == 0
            future.result()
        else:
            pool.submit(save, "child")
        """,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert sorted(os.listdir(files)) == ["child", "parent"]


def test_a_forgotten_executor_finishes_its_tasks_and_goes(files: Path, private_home: Path) -> None:
    executor = Executor(1)
    executor.submit(touch_later, str(files / "saved"))
    directory = Path(executor._pool.backend.address)
    del executor
    gc.collect()
    wait_for(files / "saved")
    until = time.monotonic() + TIMEOUT_S
    while directory.exists():
        assert time.monotonic() < until
        time.sleep(0.01)


def test_shutdown_waits_for_running_tasks_and_for_nothing_else(files: Path, cluster: LocalCluster) -> None:
    executor = Executor(cluster.directory)
    futures = [executor.submit(touch_later, str(files / str(n)), 0.2) for n in range(100)]
    wait_for(files / "0")
    executor.shutdown(cancel_futures=True)
    executor.shutdown()
    assert all(future.done() for future in futures)
    finished = [future for future in futures if not future.cancelled()]
    assert len(os.listdir(files)) == len(finished) < 50
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(abs, 1)


# -- arguments --------------------------------------------------------------------------------------------------------
def test_workers_are_counted_as_a_process_pool_counts_them() -> None:
    for arguments, named in (((1,), {}), ((), {"max_workers": 1}), ((1, None), {})):
        with Executor(*arguments, **named) as executor:
            assert executor._max_workers == 1
            assert executor.submit(pow, 2, 3).result(TIMEOUT_S) == 8


@pytest.mark.parametrize("wrong", [0, -1, 1.5, True, "no such cluster"])
def test_a_wrong_first_argument_is_refused(wrong: Any) -> None:
    with pytest.raises((InvalidInput, NotRunning)):
        Executor(wrong)


def test_more_workers_than_a_node_can_have_are_as_many_as_it_can() -> None:
    with pytest.warns(RuntimeWarning, match="start a cluster of several nodes"):
        assert _worker_count(10_000) == WORKERS_MAX


def test_an_executor_that_a_task_mentions_is_the_same_workers(files: Path, cluster: LocalCluster) -> None:
    done = run(
        files,
        """
        pool = pool.options(name="outer")
        client = zcluster.connect(pool._pool.backend.address)
        def double(number): return 2 * number
        def by_executor(number): return pool.submit(double, number).result()
        def by_client(number): return client.submit(double, number).result()
        print(pool.submit(by_executor, 1).result(), pool.submit(by_client, 2).result())
        """,
        cluster,
    )
    assert (done.stdout, done.stderr) == ("2 4\n", "")


def returned(*args: Any, **kwargs: Any) -> tuple[Any, Any]:
    return args, kwargs


def test_every_keyword_is_the_functions(cluster: LocalCluster) -> None:
    with Executor(cluster.directory) as executor:
        given = {"self": 1, "fn": 2, "function": 3, "timeout": 4, "rerun": 5}
        assert executor.submit(returned, 0, **given).result(TIMEOUT_S) == ((0,), given)


def test_a_failed_submit_is_reported_by_its_future(cluster: LocalCluster) -> None:
    with Executor(cluster.directory) as executor:
        calls = [(abs, -1), (id, threading.Lock()), (None, 1), (abs, -2)]
        futures = [executor.submit(function, value) for function, value in calls]  # type: ignore[arg-type]
        assert [type(future.exception(TIMEOUT_S)) for future in futures[::3]] == [type(None)] * 2
        with pytest.raises(pickle.PicklingError, match="argument 1"):
            futures[1].result(TIMEOUT_S)
        assert isinstance(futures[2].exception(TIMEOUT_S), TypeError)


# -- map --------------------------------------------------------------------------------------------------------------
def test_map_makes_every_call_and_stops_at_a_failure(files: Path, cluster: LocalCluster) -> None:
    with Executor(cluster.directory) as executor:
        assert list(executor.map(pow, range(10), range(10))) == [n**n for n in range(10)]
        results = executor.map(divmod, [1, 1, 1, 1], [1, 1, 0, 1])
        assert [next(results), next(results)] == [(1, 0), (1, 0)]
        with pytest.raises(ZeroDivisionError):
            next(results)
        assert list(results) == []
        assert list(executor.map(pow, range(40), range(40), chunksize=100)) == [n**n for n in range(40)]
        assert list(executor.map(abs, iter(range(30)), buffersize=3)) == list(range(30))
        assert list(executor.map(abs)) == []
        with pytest.raises(ValueError, match="chunksize"):
            executor.map(pow, range(10), chunksize=-1)
        with pytest.raises(TimeoutError):
            list(executor.map(time.sleep, [0, 5], timeout=0.2))


def die_at(number: int, wrong: int) -> int:
    if number == wrong:
        os._exit(1)
    return number


def test_map_shows_progress(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, capfd: Any) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")  # as on a terminal
    with Executor(cluster.directory) as executor:
        assert list(executor.map(abs, [-1, -2, -3], progress=True)) == [1, 2, 3]
    assert "3/3" in capfd.readouterr().err


def test_a_burst_of_submits_is_sent_although_no_thread_drives_the_connection(cluster: LocalCluster) -> None:
    with Executor(cluster.directory) as executor:
        futures = [executor.submit(abs, -number) for number in range(1111)]
        assert not concurrent.futures.wait(futures, TIMEOUT_S).not_done


def test_terminating_the_workers_ends_running_calls(files: Path, cluster: LocalCluster) -> None:
    executor = Executor(cluster.directory)
    future = executor.submit(wait_for, files / "never")
    executor.terminate_workers()
    assert future.done()
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(abs, 1)


@pytest.mark.medium(guide="tasks.md")
def test_with_rerun_a_call_that_kills_its_worker_is_lost_alone(cluster: LocalCluster) -> None:
    with Executor(cluster.directory, rerun=True) as executor:
        results = executor.map(die_at, range(20), [13] * 20, chunksize=20)
        assert [next(results) for _ in range(13)] == list(range(13))
        with pytest.raises(BrokenProcessPool) as caught:  # as programs for a process pool expect it
            next(results)
        assert isinstance(caught.value, WorkerDied)
        assert executor.submit(abs, -1).result(TIMEOUT_S) == 1


# -- processes --------------------------------------------------------------------------------------------------------
prepared: list[Any] = []


def prepare(value: Any) -> None:
    prepared.append(value)


def hold(lock: Any, queue: Any) -> None:
    with lock:
        queue.put(os.getpid())


def test_an_initializer_gets_locks_and_queues(cluster: LocalCluster) -> None:
    context = multiprocessing.get_context("fork")
    lock, queue = context.Lock(), context.Queue()
    with Executor(cluster.directory, initializer=hold, initargs=(lock, queue)) as executor:
        pid = executor.submit(os.getpid).result(TIMEOUT_S)
    assert pid in [queue.get(timeout=TIMEOUT_S) for _ in range(queue.qsize())]


def seen() -> tuple[int, list[Any]]:
    return os.getpid(), prepared


def fail_to_prepare() -> None:
    raise LookupError("no data")


def test_an_initializer_is_called_once_in_each_process(cluster: LocalCluster) -> None:
    with Executor(cluster.directory, initializer=prepare, initargs=(7,)) as executor:
        found = [future.result(TIMEOUT_S) for future in [executor.submit(seen) for _ in range(20)]]
        assert {tuple(values) for _, values in found} == {(7,)}
    with Executor(cluster.directory) as executor:
        assert executor.submit(seen).result(TIMEOUT_S)[1] == []


def test_a_failing_initializer_breaks_the_executor(cluster: LocalCluster) -> None:
    with Executor(cluster.directory, initializer=fail_to_prepare) as executor:
        results = executor.map(abs, range(1_000), chunksize=10)
        with pytest.raises(BrokenProcessPool, match="no data"):
            next(results)
        with pytest.raises(BrokenProcessPool, match="no data"):
            executor.submit(seen)
    with pytest.raises(TypeError):
        Executor(cluster.directory, initializer=7)  # type: ignore[arg-type]


def test_a_process_ends_after_its_share_of_tasks(cluster: LocalCluster) -> None:
    with Executor(cluster.directory, max_tasks_per_child=3) as executor:
        pids = [executor.submit(os.getpid).result(TIMEOUT_S) for _ in range(12)]
    assert max(pids.count(pid) for pid in pids) <= 3
    for wrong, error in ((0, ValueError), ("3", TypeError)):
        with pytest.raises(error):
            Executor(cluster.directory, max_tasks_per_child=wrong)  # type: ignore[arg-type]


def test_packages_are_imported_before_the_first_task(files: Path, cluster: LocalCluster) -> None:
    packages = files / "site-packages"
    packages.mkdir()
    (packages / "noted.py").write_text("import os\nopen(f'{__file__}.{os.getpid()}', 'w').close()\n")
    done = run(
        files,
        """
        sys.path.append(os.path.abspath("site-packages"))
        sys.dont_write_bytecode = True
        import noted
        pool = zcluster.Executor(pool._pool.backend.address, max_tasks_per_child=100)  # a program of its own
        while len([name for name in os.listdir("site-packages") if "noted.py." in name]) < 2: time.sleep(0.01)
        """,
        cluster,
    )
    assert (done.returncode, done.stderr) == (0, "")


def test_options_of_an_executor_use_its_workers(cluster: LocalCluster) -> None:
    with Executor(cluster.directory) as executor:
        with executor.options(timeout=0.3) as limited:
            slow = limited.submit(time.sleep, 3600)
        assert isinstance(slow.exception(), TaskTimeout)
        with pytest.raises(RuntimeError, match="after shutdown"):
            limited.submit(abs, 1)
        assert executor.submit(abs, -1).result(TIMEOUT_S) == 1


def test_a_global_lock_arrives_if_gevent_patches_after_the_import():
    text = """if True:
        import threading, gevent.monkey
        from zcluster import Executor
        lock = threading.Lock()
        gevent.monkey.patch_all()
        with Executor(1) as pool: assert pool.submit(lambda: lock.acquire()).result()
    """
    subprocess.run([sys.executable, "-c", text], timeout=120, check=True)
