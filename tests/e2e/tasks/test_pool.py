"""The promises of `Pool` that concern timing, failures and its own options. Generated programs compare its results."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap

import pytest

from tests.integration.tasks.scripts import ROOT
from zcluster import LocalCluster
from zcluster.multiprocessing._pool.private import layout

HEAD = """
import multiprocessing, os, signal, sys, threading, psutil, zcluster
from pathlib import Path
from tests.polling import until
from zcluster import Pool
CLUSTER = sys.argv[1]
multiprocessing.set_start_method(sys.argv[2])
def hang(*_): threading.Event().wait()
def home(): return os.environ["ZCLUSTER_DIRECTORY"]
def error_of(function, *args, **kwargs):
    try: function(*args, **kwargs)
    except Exception as error: return error
"""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=2) as one:
        yield one


@pytest.fixture(params=["fork", "spawn"])
def method(request):
    return request.param


@pytest.fixture
def run(tmp_path, cluster, method):
    """Run a script, and return its standard error."""

    def run_script(text, code=0):
        (tmp_path / "program.py").write_text(HEAD + textwrap.dedent(text))
        command = [sys.executable, "program.py", f"{cluster.directory}/", method]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == code, done.stderr
        return done.stderr

    return run_script


@pytest.mark.medium
def test_no_result_waits_for_a_stuck_neighbour_and_no_item_for_its_input(run):
    assert not run("""
        seen = threading.Semaphore(0)
        def bursts():
            for start in range(0, 3000, 1000):
                yield from ([number] for number in range(start, start + 1000))
                seen.acquire()
        with Pool(cluster=CLUSTER) as pool:
            results = pool.imap_unordered(lambda number: hang() if number == 2500 else number, range(5000))
            assert {results.next(60) for _ in range(4999)} == set(range(5000)) - {2500}
            assert type(error_of(results.next, 0)) is multiprocessing.TimeoutError
            for number in pool.imap(sum, bursts()):
                if number % 1000 == 999: seen.release()
        assert number == 2999
    """)


@pytest.mark.medium(only=["fork"])
def test_only_buffersize_stops_the_input(run):
    assert not run("""
        def numbers(read, count):
            for number in range(count):
                read.append(number)
                yield number
        free, bounded = [], []
        with Pool(cluster=CLUSTER) as pool:
            pool.imap(abs, numbers(free, 100_000))
            until(lambda: len(free) == 100_000)
            results = pool.imap(abs, numbers(bounded, 100), buffersize=5)
            for taken in range(20):
                until(lambda: len(bounded) >= taken + 5)
                assert pool.apply(int) == 0
                assert len(bounded) == taken + 5
                assert next(results) == taken
            assert list(pool.imap(str, pool.imap(abs, range(50), 3, buffersize=1))) == list(map(str, range(50)))
            pool.close()
            pool.join()
        assert list(results) == list(range(20, 100))
    """)


@pytest.mark.parametrize("processes", [None, 1])
def test_calls_that_are_held_back_run_once_despite_uneven_durations(run, tmp_path, processes):
    run(f"""
        def work(number, ballast=None):
            with open("runs", "a") as file: print(number, file=file)
            if number % 250 == 0: sum(range(5_000_000))
            return number
        with Pool({processes}, cluster=CLUSTER) as pool:
            bounded = pool.imap(work, range(800), buffersize=300)
            chunks = pool.imap_unordered(work, range(800, 980), 7, buffersize=20)
            large = [pool.apply_async(work, [number, bytes(1 << 20)]) for number in range(980, 1020)]
            assert [*bounded, *sorted(chunks), *(result.get() for result in large)] == list(range(1020))
    """)
    assert sorted(map(int, (tmp_path / "runs").read_text().split())) == list(range(1020))


def test_large_arguments_are_pickled_only_when_the_workers_need_them(run):
    assert not run("""
        pickled = []
        class Large:
            def __reduce__(self):
                pickled.append(1)
                return bytes, (bytes(2 << 20),)
        def size(data):
            until(Path("go").exists)
            return len(data)
        with Pool(cluster=CLUSTER) as pool:
            results = [pool.apply_async(size, [Large()]) for _ in range(50)]
            assert len(pickled) < 15
            Path("go").touch()
            assert {result.get() for result in results} == {2 << 20}
    """)


@pytest.mark.medium(only=["fork"])
def test_terminate_waits_for_a_callback_and_stops_only_its_own_calls(run):
    assert not run("""
        began, ended = threading.Event(), []
        def note_and_hang():
            Path("new").write_text(str(os.getpid()))
            os.rename("new", "pid")
            hang()
        def slow_callback(_):
            began.set()
            until(lambda: Path("pid").exists() and not psutil.pid_exists(int(Path("pid").read_text())))
            ended.append(True)
        with Pool(cluster=CLUSTER) as other:
            survivor = other.apply_async(lambda: Path("began").touch() or until(Path("go").exists))
            until(Path("began").exists)
            with Pool(cluster=CLUSTER) as pool:
                pool.apply_async(int, callback=slow_callback)
                unready = [pool.apply_async(one) for one in (int, note_and_hang, Path("ran").touch)]
                began.wait()
                until(Path("pid").exists)
            assert ended and not any(result.ready() for result in unready)
            Path("go").touch()
            survivor.get(60)
        assert not Path("ran").exists()
    """)


def test_a_callback_can_terminate_the_pool_during_its_join(run):
    assert not run("""
        pool = Pool(cluster=CLUSTER)
        stuck = pool.apply_async(hang)
        first = pool.apply_async(int, callback=lambda _: pool.terminate())
        pool.close()
        pool.join()
        assert first.ready() and not stuck.ready()
    """)


def test_failures_that_hang_the_standard_pool_fail_only_their_call(run):
    errors = run("""
        class Unloadable:
            def __reduce__(self): return int, ("text",)
        with Pool(cluster=CLUSTER) as pool:
            assert type(error_of(pool.apply, lambda: os._exit(1))) is zcluster.WorkerDied
            assert type(error_of(pool.map, sys.exit, [0])) is zcluster.WorkerDied
            assert type(error_of(pool.apply, Unloadable)) is zcluster.Unpicklable
            assert type(error_of(pool.apply, str, [Unloadable()])) is ValueError
            assert pool.apply_async(int, callback=lambda zero: 1 / zero).get() == 0
        with Pool(initializer=float, initargs=["word"], cluster=CLUSTER) as pool:
            assert type(error_of(pool.apply, int)) is zcluster.InitializerFailed
    """)
    assert errors.count("a call of the pool was lost") == errors.count("will raise InitializerFailed") == 1
    assert "ZeroDivisionError" in errors


def test_initializers_run_without_a_call_in_workers_with_the_standard_identities(run, method):
    assert not run(f"""
        def describe(_=None):
            process = multiprocessing.current_process()
            return process.name, process._identity, process.daemon, multiprocessing.get_start_method()
        def expected(*numbers): return [(f"{method.title()}PoolWorker-{{n}}", (n,), True, "{method}") for n in numbers]
        multiprocessing.Process()
        queue = multiprocessing.Queue()
        with Pool(2, lambda queue: queue.put(describe()), [queue]):
            assert sorted([queue.get(timeout=60), queue.get(timeout=60)]) == expected(2, 3)
        with Pool(1, int, maxtasksperchild=2) as pool:
            assert list(pool.imap(describe, range(5))) == expected(4, 4, 5, 5, 6)
    """)


def test_processes_limits_the_calls_on_a_running_cluster(run):
    assert "on any of the cluster's 2 workers" in run("""
        def alone(number):
            os.mkdir("turn")
            sum(range(100_000))
            os.rmdir("turn")
        with Pool(1, cluster=CLUSTER) as pool:
            assert pool.map(alone, range(40), 1) == list(pool.imap(alone, range(40)))
    """)


def test_track_changes_sends_later_changes(run):
    assert not run("""
        rates = [1]
        with Pool(cluster=CLUSTER) as kept, Pool(cluster=CLUSTER, track_changes=True) as tracked:
            rates[0] = 2
            assert [pool.apply(lambda: rates[0]) for pool in (kept, tracked)] == [1, 2]
    """)


@pytest.mark.medium(only=["fork"])
def test_pools_in_a_row_share_a_cluster_until_the_process_changes(run):
    assert not run("""
        import resource, zcluster.multiprocessing._pool.private
        zcluster.multiprocessing._pool.private.IDLE_S = 600
        def look():
            with Pool(1) as pool:
                return pool.apply(lambda: (home(), os.getpid(), state))
        state = 1
        first = look()
        state = 2
        second = look()
        assert second[0] == first[0] and second[1] != first[1] and second[2] == 2
        zcluster.multiprocessing._pool.on_executor.LEAVING_S = 60
        Pool(1).close()
        assert look()[0] == first[0]
        child = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(look()[0] == first[0]))
        sys.modules["warnings"].simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
        child.start()
        child.join()
        assert child.exitcode == 0
        os.environ["SHARD"] = "1"
        third = look()
        resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 40, 1 << 40))
        zcluster.multiprocessing._pool.private.IDLE_S = 0
        last = look()
        assert len({first[0], third[0], last[0]}) == 3
        until(lambda: not os.path.exists(last[0]))
    """)


@pytest.mark.medium
def test_a_large_pool_has_several_nodes():
    assert list(map(layout, [1, 64, 65, 67, 200, 1000])) == [(1, 1), (1, 64), (5, 13), (2, 33), (4, 50), (9, 64)]


def test_a_dropped_pool_ends_after_its_last_call(run):
    assert not run("""
        pid = Pool(cluster=CLUSTER).apply_async(os.getpid).get()
        until(lambda: not psutil.pid_exists(pid))
    """)


@pytest.mark.medium(only=["fork"])
@pytest.mark.medium(only=["fork"])
def test_a_pool_does_not_keep_the_one_before_it(run):
    assert not run("""
        earlier = []
        for _ in range(3):
            pool = Pool(cluster=CLUSTER)
            until(lambda: not any(map(psutil.pid_exists, earlier)))
            earlier.append(pool.apply(os.getpid))
    """)


def test_the_end_of_a_pool_can_finalize_objects_that_join_pools(run):
    assert not run("""
        class Owner:
            def __init__(self): self.pool = Pool(cluster=CLUSTER)
            def __del__(self):
                self.pool.close()
                self.pool.join()
                joined.append(True)
        joined = []
        owners = [Owner()]
        owners.append(Owner())  # its pool keeps the list alive
        second = owners[1].pool
        del owners
        second.terminate()
        until(lambda: len(joined) == 2)
    """)


@pytest.mark.medium
@pytest.mark.parametrize("method", ["fork"])
def test_join_waits_again_after_an_interruption(run):
    assert not run("""
        def wait_for_file(): until(Path("go").exists)
        def interrupt(number, frame):
            if frame.f_code.co_filename == threading.__file__:  # it is waiting
                signal.setitimer(signal.ITIMER_REAL, 0)
                raise TimeoutError
        pool = Pool(cluster=CLUSTER)
        result = pool.apply_async(wait_for_file)
        pool.close()
        signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
        assert type(error_of(pool.join)) is TimeoutError
        Path("go").touch()
        pool.join()
        assert result.ready()
    """)


@pytest.mark.parametrize("method", ["fork"])
def test_a_signal_handler_can_end_the_pool_during_terminate(run):
    assert not run("""
        def signal_at_the_end(program):
            try:
                Path("began").touch()
                hang()
            finally:
                os.kill(program, signal.SIGTERM)
                hang()
        def stop(*_):
            pool.terminate()
            pool.join()
            stopped.append(True)
        stopped = []
        with Pool(1) as pool:
            signal.signal(signal.SIGTERM, stop)
            pool.apply_async(signal_at_the_end, [os.getpid()])
            until(Path("began").exists)
        assert stopped
    """)


def test_a_finished_pool_frees_the_programs_data_without_the_collector(run):
    assert not run("""
        import gc, tracemalloc
        gc.disable()
        def size(): return len(table)
        Pool(cluster=CLUSTER).terminate()
        tracemalloc.start()
        table, given = bytearray(20 << 20), bytearray(20 << 20)
        with Pool(initializer=len, initargs=[given], cluster=CLUSTER) as pool:
            assert pool.apply(size) == 20 << 20
        del table, given
        assert tracemalloc.get_traced_memory()[0] < 10 << 20
    """)


def test_results_arrive_while_their_consumer_is_interrupted_anywhere(run):
    assert not run("""
        more = threading.Semaphore(1)
        def interrupt(*_):
            count = results._index
            more.release()
            until(lambda: results._index > count)
            return interrupt
        with Pool(cluster=CLUSTER) as pool:
            results = pool.imap(int, iter(more.acquire, None))
            sys.settrace(interrupt)
            assert next(results) == 1
            sys.settrace(None)
    """)


def test_a_private_pool_writes_to_the_programs_output_unless_that_is_replaced(run):
    assert not run("""
        import contextlib, io
        with Pool(1) as pool:
            assert all(os.path.samestat(pool.apply(os.fstat, [number]), os.fstat(number)) for number in (1, 2))
        with contextlib.redirect_stdout(io.StringIO()) as captured, Pool(1) as pool:
            pool.apply(print, ["line"])
        assert captured.getvalue().split() == ["line"]
    """)


def test_workers_continue_the_output_that_the_program_had_at_the_creation(run, tmp_path):
    assert not run("""
        os.dup2(os.open("table", os.O_WRONLY | os.O_CREAT), 1)
        sys.stdout.reconfigure(encoding="latin-1", write_through=False)
        print("header")
        with Pool(1, maxtasksperchild=1) as pool:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
            pool.map(print, ["row", chr(0xE9)])
    """)
    assert (tmp_path / "table").read_bytes() == b"header\nrow\n\xe9\n"


@pytest.mark.medium
@pytest.mark.parametrize("method", ["fork"])
@pytest.mark.parametrize("saved", ["sys.stdout", "codecs.getwriter('utf-8')(sys.stdout.buffer)"])
@pytest.mark.parametrize("is_rewrapped", [False, True])
def test_output_through_a_saved_stream_arrives_in_order(run, tmp_path, monkeypatch, saved, is_rewrapped):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    assert not run(f"""
        import codecs, io
        os.dup2(os.open("table", os.O_WRONLY | os.O_CREAT), 1)
        if {is_rewrapped}: sys.stdout = io.TextIOWrapper(sys.stdout.buffer, "utf-8")
        out = {saved}
        def write(number):
            out.write("<")
            print(number, end="", flush={saved != "sys.stdout"})  # text waits above the buffer
            out.write(">")
        with Pool(1) as pool:
            pool.map(write, range(3))
    """)
    assert (tmp_path / "table").read_text() == "<0><1><2>"


@pytest.mark.parametrize("method", ["fork"])
@pytest.mark.parametrize("before", ["pass", "pool.terminate()", "pool.close(); pool.join()"])
def test_a_finalizer_can_end_the_pool_while_the_interpreter_exits(run, before):
    assert not run(f"""
        class Owner:
            def __del__(self):
                self.pool.close()
                self.pool.join()
                self.pool.terminate()
        owner = Owner()
        pool = owner.pool = Pool(1)
        {before}
        sys.kept = dict(sys.modules)  # so the exit clears zcluster's globals before the script's
    """)


@pytest.mark.parametrize("method", ["spawn"])
def test_a_copy_of_the_programs_threads_closes_no_file_of_a_worker(run):
    assert not run("""
        import gc
        def drop_threads():
            files = [os.open(os.devnull, os.O_RDONLY) for _ in range(100)]
            threads.clear()
            gc.collect()
            return [file for file in files if error_of(os.fstat, file)]
        with Pool(cluster=CLUSTER):
            threads = threading.enumerate()
            with Pool(1) as pool:
                assert pool.apply(drop_threads) == []
    """)


def test_a_map_reads_its_input_to_the_end(run):
    assert not run("""
        ended = threading.Event()
        class Numbers(list):
            def __iter__(self):
                yield from range(len(self))
                ended.set()
        with Pool(cluster=CLUSTER) as pool:
            assert pool.map(abs, Numbers("abcd"), 2) == [0, 1, 2, 3]
            assert ended.wait(60)
    """)


def test_no_call_begins_after_terminate_even_if_one_catches_everything(run):
    assert not run("""
        def stubborn(name):
            try:
                Path(name).touch()
                hang()
            except BaseException: pass
        with Pool(cluster=CLUSTER) as pool:
            pool.map_async(stubborn, ["first", "second"], 2)
            until(Path("first").exists)
        assert not Path("second").exists()
    """)


def test_an_earlier_exit_handler_can_still_use_the_pool(run, tmp_path):
    assert not run("""
        import atexit
        atexit.register(lambda: (pool.apply_async(Path("ran").touch), pool.close(), pool.join()))
        pool = Pool(1)
    """)
    assert (tmp_path / "ran").exists()


def test_ctrl_c_ends_the_program_and_its_cluster(run, tmp_path):
    errors = run(
        """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        def interrupt(program):
            Path("directory").write_text(home())
            os.kill(program, signal.SIGINT)
            hang()
        Pool(1).map(interrupt, [os.getpid()])
        """,
        code=-2,
    )
    assert errors.endswith("KeyboardInterrupt\n")
    assert not os.path.exists((tmp_path / "directory").read_text())


@pytest.mark.parametrize("method", ["fork"])
@pytest.mark.parametrize("table", ["own", "words.table"])
def test_a_fork_copies_no_large_global(run, tmp_path, table):
    (tmp_path / "words.py").write_text("table = {}")
    assert not run(f"""
        import words
        own = {{}}
        def look_up(word): return {table}[word], psutil.Process().memory_full_info().uss
        Pool(cluster=CLUSTER).terminate()
        {table}.update((f"word{{number}}", number) for number in range(1_000_000))
        before = psutil.Process().memory_info().rss
        with Pool(cluster=CLUSTER) as pool:
            number, private_bytes = pool.apply(look_up, ["word7"])
            assert number == 7 and private_bytes < 20 << 20
            assert psutil.Process().memory_info().rss - before < 10 << 20
    """)


@pytest.mark.parametrize("method", ["fork"])
def test_a_star_import_keeps_the_programs_own_pool(run):
    assert not run("""
        Pool = None
        from zcluster import *
        assert Pool is None
    """)
