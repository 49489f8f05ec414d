"""Programs that assert the promises of both ports. Arguments: a start method, and a name."""

import importlib
import os
import random
import sys
import threading
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path

import zcluster.multiprocessing as mp
from tests.polling import until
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
    else:
        with ProcessPoolExecutor(2, Context()) as executor:
            executor.submit(int).result()
    assert threads == [1, 1]


def a_refused_process_leaves_no_other():
    started = []

    class Context(type(mp.get_context())):
        def Process(self, **arguments):  # noqa: N802
            if len(started) % 3 == 2:
                started.append(None)
                raise OSError("no further process")
            started.append(mp.Process(**arguments))
            return started[-1]

    executor = ProcessPoolExecutor(3, Context())
    for start in lambda: mp.pool.Pool(3, context=Context()), lambda: executor.submit(int), lambda: executor.submit(int):
        with suppress(OSError):
            start()
    assert len(started) == 9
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


def kill_a_process(rng, workers):
    """Kill one of the workers, or a worker or the router of their private cluster."""
    import psutil

    own = [one for one in psutil.Process().children(recursive=True) if one.status() != psutil.STATUS_ZOMBIE]
    with suppress(psutil.NoSuchProcess, IndexError):
        of_cluster = [one for one in own if {"zcluster.tasks.worker", "zcluster.tasks.router"} & set(one.cmdline())]
        rng.choice(rng.choice([workers, of_cluster])).kill()


def no_call_runs_twice_under_kills():
    rng = random.Random(os.environ.get("KILL_SEED", "0"))
    for turn in range(3):
        calls = []
        with ProcessPoolExecutor(2) as executor, suppress(BrokenProcessPool):
            calls += (executor.submit(note, f"executor {turn}", number) for number in range(3000))
            calls[rng.randrange(1000)].result()
            kill_a_process(rng, list(executor._processes.values()))
        runs = count_runs(f"executor {turn}")
        assert set(runs.values()) == {1}
        for number, call in enumerate(calls):
            assert type(call.exception(0)) is BrokenProcessPool or (call.result(), runs[number]) == (number, 1)
    with mp.Pool(2) as pool:
        results = []
        for _ in range(3):
            results += [pool.apply_async(note, ["pool", len(results) + offset]) for offset in range(2000)]
            results[-rng.randrange(1000, 2000)].wait()
            kill_a_process(rng, mp.active_children())
        pool.close()
        pool.join()
    runs = count_runs("pool")
    assert set(runs.values()) == {1}
    assert all(result.get(0) == number and runs[number] for number, result in enumerate(results) if result.successful())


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


PROGRAMS = [
    nothing_of_the_analysis_is_imported,
    a_lambdas_error_names_the_pools_that_send_it,
    the_first_workers_start_before_any_thread,
    a_refused_process_leaves_no_other,
    a_fork_can_import_what_another_thread_was_importing,
    no_call_runs_twice_under_kills,
    the_executor_ends_its_workers,
]

if __name__ == "__main__":
    mp.set_start_method(sys.argv[1])
    globals()[sys.argv[2]]()
