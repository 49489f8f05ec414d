"""Programs that assert the promises of both ports. Arguments: a start method, and a name."""

import gc
import importlib
import itertools
import multiprocessing
import os
import random
import resource
import signal
import sys
import tempfile
import threading
import traceback
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path

import zcluster
import zcluster.multiprocessing as mp
from tests.polling import eventually, until
from zcluster.futures import ProcessPoolExecutor
from zcluster.futures.process import BrokenProcessPool

IMPORTED_WITH_THE_SCRIPT = {name for name in sys.modules if name.startswith("zcluster.")}
ANALYSIS = ("program", "namespace", "selection", "globals", "pickling.pickler", "setup.preparation", "setup.ownership")


def loaded_analysis(_=None):
    return [
        name
        for name in sys.modules
        if name.removeprefix("zcluster.tasks.shipping.") in ANALYSIS or name == "cloudpickle"
    ]


def nothing_of_the_analysis_is_imported():
    assert {name.split(".")[1] for name in IMPORTED_WITH_THE_SCRIPT} == {"futures", "multiprocessing"}
    with mp.Pool(1) as pool:
        assert pool.map(loaded_analysis, [[1]]) == list(pool.imap(loaded_analysis, [[1]])) == [[]]
        assert pool.apply(loaded_analysis) == []
    with ProcessPoolExecutor(1) as executor:
        assert list(executor.map(loaded_analysis, [[1]])) == [[]]
    assert loaded_analysis() == []


def a_lambdas_error_names_the_pools_that_send_it():
    with mp.Pool(1) as pool, ProcessPoolExecutor(1) as executor:
        errors = [executor.submit(lambda: 1).exception(), executor.submit(id, lambda: 1).exception()]
        for call in (lambda: 1, ()), (id, [lambda: 1]):
            pool.apply_async(*call, error_callback=errors.append).wait()
    assert len(errors) == 4
    for error in errors:
        assert "use zcluster.Pool or zcluster.Executor" in traceback.format_exception(error)[-1]


def the_first_workers_start_before_any_thread():
    threads = []

    class Context(type(mp.get_context())):
        def Process(self, **arguments):  # noqa: N802
            threads.append(threading.active_count())
            return mp.Process(**arguments)

    if os.fork():  # each port needs a program without an earlier pool
        assert os.wait()[1] == 0
        with mp.pool.Pool(2, context=Context()) as pool:
            pool.apply(int)
        assert threads == [1, 1]
    else:
        with ProcessPoolExecutor(2, Context()) as executor:
            executor.submit(int).result()
        assert threads == ([1, 1] if mp.get_start_method() == "fork" else [1])  # otherwise they start on demand


def a_refused_process_leaves_no_other():
    started = []

    class Context(type(mp.get_context())):
        def Process(self, **arguments):  # noqa: N802
            if len(started) % 3 == 2:
                started.append(None)
                raise OSError("no further process")
            started.append(mp.Process(**arguments))
            return started[-1]

    with suppress(OSError):
        mp.pool.Pool(3, context=Context())
    assert len(started) == 3
    assert mp.active_children() == []
    with ProcessPoolExecutor(3, Context()) as executor:  # as in the standard, it keeps its workers until the shutdown
        with suppress(OSError):
            for _ in range(3):
                executor.submit(until, Path("may end").exists)
        Path("may end").touch()
    assert len(started) == 6
    assert mp.active_children() == []


def import_slow_module():
    return importlib.import_module("slow_module").value


def a_fork_can_import_what_another_thread_was_importing():
    global has_begun, may_end, program
    has_begun, may_end, program = threading.Event(), threading.Event(), os.getpid()
    Path("slow_module.py").write_text(
        "import os, __main__\n"
        "if os.getpid() == __main__.program:\n    __main__.has_begun.set()\n    __main__.may_end.wait()\n"
        "value = 7"
    )
    sys.path.append(os.getcwd())
    threading.Thread(target=import_slow_module, daemon=True).start()
    has_begun.wait()
    with mp.get_context("fork").Pool(1) as pool:
        assert pool.apply_async(import_slow_module).get(30) == 7
    may_end.set()


def note(file, number):
    with open(file, "a") as stream:
        print(number, file=stream)
    return number


def count_runs(file):
    return Counter(map(int, Path(file).read_text().split()))


def hang(name):
    try:
        Path(name).touch()
        threading.Event().wait()
    finally:
        Path(f"{name} cleaned up").touch()


def the_executor_ends_its_workers():
    for method, code in ("terminate_workers", -15), ("kill_workers", -9):
        with ProcessPoolExecutor(1) as executor:
            calls = [executor.submit(hang, method) for _ in range(5)]
            until(Path(method).exists)
            (worker,) = executor._processes.values()
            getattr(executor, method)()
            assert type(calls[0].exception()) is BrokenProcessPool
            assert calls[-1].cancelled()
        assert worker.exitcode == code


def fork_and_die():
    if not os.fork():
        until(Path("may end").exists)
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL)


def a_death_is_noticed_while_the_workers_fork_lives_on():
    try:
        with mp.Pool(1) as pool:
            errors = []
            pool.apply_async(fork_and_die, error_callback=errors.append).wait(30)
            assert list(map(type, errors)) == [zcluster.WorkerDied]
            assert pool.map_async(abs, range(-500, 0), 1).get(30) == list(range(500, 0, -1))
        with ProcessPoolExecutor(1) as executor:
            assert type(executor.submit(fork_and_die).exception(30)) is BrokenProcessPool
        assert mp.active_children() == []
    finally:
        Path("may end").touch()


def note_and_die_at(fatal, number):
    note("runs", number)
    if number in fatal:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def a_death_costs_only_its_own_call():
    fatal = {0, 700, 701, 1999}
    with mp.Pool(2) as pool:
        results = pool.imap(partial(note_and_die_at, fatal), range(2000))
        for number in range(2000):
            try:
                assert results.next(30) == number not in fatal
            except zcluster.WorkerDied:
                assert number in fatal
        until(lambda: len(mp.active_children()) == 2)
    assert count_runs("runs") == Counter(range(2000))


def buffersize_bounds_what_imap_reads_ahead():
    def items(read):
        for number in range(1000):
            read.append(number)
            yield number

    with mp.Pool(2) as pool:
        for imap, chunksize in itertools.product([pool.imap, pool.imap_unordered], [1, 4]):
            read, found = [], []
            results = imap(abs, items(read), chunksize, buffersize=8)
            until(lambda read=read: len(read) >= 8)
            assert pool.apply_async(abs, [-1]).get(30) == 1  # a full buffer holds up no other call
            assert len(read) == 8
            for result in results:
                found.append(result)
                assert len(read) <= len(found) + 8 + chunksize - 1
            assert sorted(found) == list(range(1000))
        unread = pool.imap(abs, range(1000), buffersize=2)
        pool.close()
        pool.join()
        assert list(unread) == list(range(1000))


def keep_barrier(given):
    global barrier
    barrier = given
    note("numbers", zcluster.worker_number())


def number_at_the_barrier(_):
    barrier.wait(30)
    return zcluster.worker_number()


def a_replacement_keeps_its_worker_number():
    with mp.Pool(3, keep_barrier, [mp.Barrier(3)], maxtasksperchild=1) as pool:
        for _ in range(2):
            assert sorted(pool.map(number_at_the_barrier, range(3), 1)) == [0, 1, 2]
        pool.apply_async(os._exit, [1]).wait(30)
        assert sorted(pool.map(number_at_the_barrier, range(3), 1)) == [0, 1, 2]
    with ProcessPoolExecutor(2, initializer=keep_barrier, initargs=[mp.Barrier(2)]) as executor:
        assert sorted(executor.map(number_at_the_barrier, range(2))) == [0, 1]
    assert set(count_runs("numbers")) == {0, 1, 2}
    assert zcluster.worker_number() is None


def start_tracing():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    if not isinstance(trace.get_tracer_provider(), TracerProvider):
        trace.set_tracer_provider(TracerProvider())
    return trace.get_tracer("program")


def describe_span(_):
    from opentelemetry import trace

    span = trace.get_current_span()
    return (span.name, span.parent.span_id) if span.is_recording() else None


def a_call_runs_in_a_child_of_its_submitters_span():
    tracer = start_tracing()
    with mp.Pool(1, start_tracing) as pool, ProcessPoolExecutor(1, initializer=start_tracing) as executor:

        def spans():
            found = [pool.apply(describe_span, [0]), executor.submit(describe_span, bytes(1 << 20)).result()]
            for run_all in pool.map, pool.imap, pool.imap_unordered, executor.map:
                found += run_all(describe_span, range(50))
            return set(found)

        assert spans() == {None}
        for name in "first", "second":
            with tracer.start_as_current_span(name) as span:
                ((own_name, parent),) = spans()
            assert (own_name.startswith("task "), own_name.endswith("describe_span")) == (True, True)
            assert parent == span.get_span_context().span_id
        assert spans() == {None}


def large_values_travel_when_no_file_can_hold_them():
    """The limit on the size of files also applies to those in memory."""
    values = [random.randbytes(size) for size in (10, 40_000, 300_000, 5_000_000, 10)]

    def limit_files(pids):
        for pid in os.getpid(), *pids:
            resource.prlimit(pid, resource.RLIMIT_FSIZE, (10_000, resource.RLIM_INFINITY))

    with mp.Pool(2) as pool, ProcessPoolExecutor(2) as executor:
        executor.submit(int).result()
        limit_files(one.pid for one in mp.active_children())
        for run_all in pool.map, pool.imap, executor.map:
            assert list(run_all(bytearray, values * 3)) == values * 3


def use_both_ports(look):
    values = [bytes(size) for size in (1, 50_000, 2_000_000)]
    with mp.Pool(2, maxtasksperchild=3) as pool:
        assert pool.map(bytes, values) == list(pool.imap(bytes, values)) == values
        pool.apply_async(os._exit, [1]).wait(30)
        pool.apply_async(hang, ["pool"])
        pool.map_async(bytes, values * 5, 1)
        look()
    with ProcessPoolExecutor(2) as executor:
        assert list(executor.map(bytes, values)) == values
        look()
    with ProcessPoolExecutor(1) as executor, suppress(BrokenProcessPool):
        executor.submit(os._exit, 1)
        list(executor.map(bytes, values * 5))


def a_port_starts_no_cluster_and_leaves_nothing():
    import psutil

    def look():
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                assert not [word for word in child.cmdline() if word.startswith("zcluster.")]
        assert list(Path("temporary").iterdir()) == []
        assert "zmq" not in sys.modules

    def held():
        gc.collect()
        mapped = [line for line in Path("/proc/self/maps").read_text().splitlines() if "(deleted)" in line]
        return psutil.Process().num_fds(), threading.active_count(), len(mapped), psutil.Process().children(True)

    with multiprocessing.Pool(1) as standard:  # starts the standard library's own servers
        standard.apply(int)
    del standard
    os.mkdir("temporary")
    tempfile.tempdir = os.environ["TMPDIR"] = os.environ["ZCLUSTER_HOME"] = os.path.relpath("temporary")
    before = held()
    use_both_ports(look)
    assert mp.active_children() == []
    for attempt in eventually(10):
        with attempt:
            assert held() == before, (held(), before)
    look()


def a_worker_takes_two_descriptors_as_in_the_standard():
    context = mp.get_context("fork")  # the cheapest for many workers
    resource.setrlimit(resource.RLIMIT_NOFILE, (110, 110))
    with context.Pool(40) as pool:
        assert pool.map(abs, range(100)) == list(range(100))
    del pool
    with ProcessPoolExecutor(40, context) as executor:
        assert list(executor.map(abs, range(100))) == list(range(100))


def an_ended_pool_needs_no_collection_to_close_its_descriptors():
    gc.disable()
    counts = []
    for is_joined in False, False, True:
        with mp.Pool(2) as pool:
            pool.map(abs, range(9))
            if is_joined:
                pool.close()
                pool.join()
        del pool
        counts.append(len(os.listdir("/dev/fd")))
    assert len(set(counts)) == 1, counts


def get_context_can_replace_the_standard_function():
    multiprocessing.get_context = mp.get_context
    with multiprocessing.get_context(sys.argv[1]).Pool(1) as pool:
        assert isinstance(pool, mp.pool.Pool)
        assert pool.apply(abs, [-1]) == 1


def replace_the_pickler():
    import cloudpickle

    mp.reduction.ForkingPickler.dumps = classmethod(lambda _, value, protocol=None: cloudpickle.dumps(value))
    mp.reduction.ForkingPickler.loads = staticmethod(cloudpickle.loads)


def a_replaced_pickler_is_used():
    replace_the_pickler()
    with mp.Pool(1, replace_the_pickler) as pool, ProcessPoolExecutor(1, None, replace_the_pickler) as executor:
        assert pool.apply(lambda: lambda: 1)() == executor.submit(lambda: lambda: 1).result()() == 1


PROGRAMS = [
    a_worker_takes_two_descriptors_as_in_the_standard,
    an_ended_pool_needs_no_collection_to_close_its_descriptors,
    get_context_can_replace_the_standard_function,
    a_replaced_pickler_is_used,
    a_death_is_noticed_while_the_workers_fork_lives_on,
    a_death_costs_only_its_own_call,
    buffersize_bounds_what_imap_reads_ahead,
    a_replacement_keeps_its_worker_number,
    a_call_runs_in_a_child_of_its_submitters_span,
    large_values_travel_when_no_file_can_hold_them,
    a_port_starts_no_cluster_and_leaves_nothing,
    nothing_of_the_analysis_is_imported,
    a_lambdas_error_names_the_pools_that_send_it,
    the_first_workers_start_before_any_thread,
    a_refused_process_leaves_no_other,
    a_fork_can_import_what_another_thread_was_importing,
    the_executor_ends_its_workers,
]

if __name__ == "__main__":
    mp.set_start_method(sys.argv[1])
    globals()[sys.argv[2]]()
