"""What a `Pool` promises for a call or a map that follows many quick ones, and so goes straight to the runners."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap

import pytest

from tests.integration.tasks.scripts import ROOT
from tests.skips import linux_only

pytestmark = linux_only("loans")

HEAD = """
import multiprocessing, os, signal, threading, zcluster
from pathlib import Path
from tests.polling import until
from zcluster import Pool
multiprocessing.set_start_method("fork")
def error_of(function, *args):
    try: function(*args)
    except Exception as error: return error
class Alarm(Exception): pass
def alarm(*_): raise Alarm
def note(text):
    with open("runs", "a") as file: print(text, file=file)
def runs(): return Path("runs").read_text().split() if os.path.exists("runs") else []
def borrow(pool, step):
    sender = pool._feeder.backend._sender.link.sender
    def bypasses_router():
        routed = sender._submitted
        for _ in range(4): step()
        return sender._submitted == routed
    until(bypasses_router)
def borrow_for_maps(pool, function): borrow(pool, lambda: pool.map(function, [None] * 4 * pool._processes))
def burst(pool, function, items, **options): return [pool.apply_async(function, (item,), **options) for item in items]
def outcomes(results): return [error_of(result.get, 60) or result.get() for result in results]
def warm_up(pool, function): outcomes(burst(pool, function, [None] * 200))
"""


@pytest.fixture
def loop(tmp_path):
    """Run a script, and return its standard error."""

    def run_script(text):
        (tmp_path / "program.py").write_text(HEAD + textwrap.dedent(text))
        command, environment = [sys.executable, "program.py"], os.environ | {"PYTHONPATH": str(ROOT)}
        done = subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    return run_script


@pytest.mark.medium
def test_loops_wake_no_other_thread_and_need_no_router(loop):
    assert not loop("""
        import numpy
        from unittest import mock
        rows = numpy.arange(32.0).reshape(16, 2)
        def check_map(): assert pool.map(abs, range(-16, 0)) == list(range(16, 0, -1))
        def check_apply(): assert pool.apply(divmod, (7, 2)) == (3, 1)
        def check_arrays(): assert (numpy.hstack(pool.map(numpy.transpose, numpy.split(rows, 4))) == rows.T).all()
        with Pool(2) as pool:
            borrow(pool, check_arrays)
            with mock.patch.object(pool._feeder.backend._sender, "_wakeup", None):
                borrow(pool, check_map)
                borrow(pool, check_apply)
    """)


@pytest.mark.medium
def test_the_other_chunks_leave_a_worker_whose_chunk_does_not_end(loop):
    assert not loop("""
        def work(number):
            if number is not None: note(number)
            if number == stuck.value: until(lambda: len(runs()) == 8)
            return number
        stuck = multiprocessing.RawValue("i", -1)
        with Pool(2) as pool:
            for stuck.value in range(4):
                borrow_for_maps(pool, work)
                assert pool.map(work, range(8)) == list(range(8))
                assert sorted(runs()) == list("01234567")
                os.remove("runs")
    """)


@pytest.mark.medium
def test_a_map_raises_the_failure_that_came_first(loop):
    assert not loop("""
        def work(role):
            if role == "effect": until(lambda: os.path.exists("seen"))
            if role: raise KeyError(role)
        def watch():
            until(lambda: any(not result._success for result in list(pool._cache.values())))
            Path("seen").touch()
        with Pool(2) as pool:
            for roles in (["effect", "cause", *[None] * 6], ["effect", None, None, "cause", None, "effect"]):
                borrow_for_maps(pool, work)
                threading.Thread(target=watch).start()
                assert error_of(pool.map, work, roles).args == ("cause",)
                os.remove("seen")
    """)


def test_a_call_that_kills_its_runner_spares_the_chunks_behind_it(loop):
    assert "was lost" in loop("""
        def work(number):
            if number is not None: note(number)
            if number == 2: os._exit(1)
        with Pool(2) as pool:
            borrow_for_maps(pool, work)
            assert type(error_of(pool.map, work, range(8))) is zcluster.WorkerDied
        assert sorted(runs()) == list("01234567")
    """)


@pytest.mark.medium
def test_only_the_results_thread_unpickles_objects_and_a_handler_can_interrupt_the_wait(loop):
    assert not loop("""
        threads, alarms, is_caught = [], [], threading.Event()
        class Model:
            def __init__(self, text): self.text = text
            def __setstate__(self, state):
                threads.append(threading.current_thread().name)
                assert threading.current_thread() is not threading.main_thread()
                # Python misses a signal that comes just before a thread sleeps on a lock.
                until(lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1) or is_caught.is_set())
        def fit(text): return text and Model(text)
        def check(step, text):
            borrow(pool, lambda: step(None))
            is_caught.clear()
            alarms.append(Alarm)
            assert type(error_of(step, text)) is Alarm
            is_caught.set()
            until(lambda: not pool._cache)
        def raise_once(*_):
            if alarms: raise alarms.pop()
        signal.signal(signal.SIGUSR1, raise_once)
        with Pool(1) as pool:
            for text in "plain", "it mentions multiprocessing.Pipe":
                check(lambda text: pool.apply(fit, (text,)), text)
                check(lambda text: pool.map(fit, [None, text, None]), text)
        assert threads == ["zcluster-pool-results"] * 4
    """)


@pytest.mark.medium(only=["2-3-True"])
@pytest.mark.parametrize("is_lent", [False, True])
@pytest.mark.parametrize("interrupted", [0, 3])
@pytest.mark.parametrize("workers", [1, 2])
def test_a_handlers_exception_during_the_pickling_of_a_list_costs_no_call(loop, workers, interrupted, is_lent):
    assert not loop(f"""
        class Item(int):
            def __reduce__(self):
                if self == {interrupted} and threading.current_thread() is threading.main_thread():
                    signal.raise_signal(signal.SIGUSR1)
                return int, (int(self),)
        def work(number):
            if number is not None:
                until(lambda: os.path.exists("caught"))
                note(number)
        signal.signal(signal.SIGUSR1, alarm)
        with Pool({workers}) as pool:
            if {is_lent}: borrow_for_maps(pool, work)
            assert type(error_of(pool.map, work, list(map(Item, range(8))))) is Alarm
            Path("caught").touch()
            until(lambda: len(runs()) >= 8)
            assert pool.map(abs, [-1, -2]) == [1, 2]
        assert (runs() if {workers} == 1 else sorted(runs())) == list("01234567")
    """)


@pytest.mark.medium
def test_no_call_of_an_interrupted_map_is_repeated_if_its_runner_dies_just_after_the_answer(loop):
    loop("""
        class Item(int):
            def __reduce__(self):
                if self == 3 and threading.current_thread() is threading.main_thread():
                    signal.raise_signal(signal.SIGUSR1)
                return int, (int(self),)
        def work(number):
            if number is not None: note(number)
        def has_new_runner():
            try: return pool.apply(os.getpid) != runner
            except zcluster.WorkerDied: return False
        signal.signal(signal.SIGUSR1, alarm)
        with Pool(1) as pool:
            runner = pool.apply(os.getpid)
            borrow_for_maps(pool, work)
            assert type(error_of(pool.map, work, list(map(Item, range(8))))) is Alarm
            until(lambda: not pool._cache)
            os.kill(runner, signal.SIGKILL)
            until(has_new_runner)
            pool.close()
            pool.join()
        assert runs() == list("01234567")
    """)


@pytest.mark.medium
def test_a_handlers_exception_during_the_pickling_leaves_map_async_and_costs_no_call(loop):
    assert not loop("""
        class Item:
            def __reduce__(self):
                if threading.current_thread() is threading.main_thread(): signal.raise_signal(signal.SIGUSR1)
                return int, ()
        signal.signal(signal.SIGUSR1, alarm)
        with Pool(1) as pool:
            assert type(error_of(pool.map_async, note, [1, Item(), 3])) is Alarm
            pool.close()
            pool.join()
        assert runs() == list("103")
    """)


@pytest.mark.medium
def test_the_caller_never_writes_the_output_of_its_calls(loop):
    assert not loop("""
        import io, sys
        writers = set()
        class Capture(io.StringIO):
            def write(self, text):
                writers.add(threading.current_thread())
                return super().write(text)
        def work(number):
            if number is not None: print(number)
        sys.stdout = Capture()
        with Pool(2) as pool:
            for number in range(5):
                borrow_for_maps(pool, work)
                pool.map(work, [number] * 8)
                pool.apply(work, [number])
        assert sys.stdout.getvalue().split() == sorted("01234" * 9)
        assert threading.main_thread() not in writers
    """)


@pytest.mark.medium
def test_later_calls_start_after_the_chunks_of_an_interrupted_map(loop):
    assert not loop("""
        program = os.getpid()
        def work(number):
            if number is not None: note(number)
            if number == 0:
                os.kill(program, signal.SIGUSR1)
                until(lambda: os.path.exists("submitted"))
        signal.signal(signal.SIGUSR1, alarm)
        with Pool(1) as pool:
            for _ in range(5):  # on a busy machine, a map may go through the router after all
                borrow_for_maps(pool, work)
                assert type(error_of(pool.map, work, range(4))) is Alarm
                later = pool.apply_async(work, (4,))
                Path("submitted").touch()
                later.get()
                assert runs() == list("01234")
                os.remove("runs")
                os.remove("submitted")
    """)


def test_a_handler_can_join_the_pool_during_a_map(loop):
    assert not loop("""
        program = os.getpid()
        def work(number):
            if number == 0:
                os.kill(program, signal.SIGUSR1)
                until(lambda: os.path.exists("closed"))
            return number
        def finish(*_):
            pool.close()
            Path("closed").touch()
            pool.join()
        signal.signal(signal.SIGUSR1, finish)
        pool = Pool(2)
        borrow_for_maps(pool, work)
        assert pool.map(work, range(8)) == list(range(8))
    """)


def test_apply_calls_the_apply_async_of_a_subclass(loop):
    assert not loop("""
        class Doubling(Pool):
            def apply_async(self, func, args, kwds): return super().apply_async(func, args * 2, kwds)
        with Doubling(1) as pool:
            assert pool.apply(pow, (3,)) == 27
    """)


@pytest.mark.medium
def test_a_subclass_may_have_a_helper_that_is_named_like_a_method(loop):
    assert not loop("""
        class Helping(Pool):
            def _apply(self, function, argument): return self.apply(function, [argument])
        with Helping(1) as pool:
            assert pool._apply(abs, -1) == pool.apply_async(abs, [-1]).get() == 1
    """)


@pytest.mark.medium
def test_each_call_of_a_loop_keeps_its_own_arguments_and_outcome(loop):
    assert not loop("""
        def work(items, power=1):
            items.append(1 / items[0])
            return items[0] ** power, len(items)
        def generation():
            items, results, seen = [0], [], []
            for number in range(60):
                items[0] = number % 20
                keywords = {"power": 2} if number % 3 else {}
                results.append(pool.apply_async(work, (items,), keywords, seen.append, seen.append))
            found = outcomes(results)
            assert seen == found, "one worker must keep the order"
            for number, one in enumerate(found):
                if number % 20: assert one == ((number % 20) ** (2 if number % 3 else 1), 2)
                else: assert type(one) is ZeroDivisionError and "1 / items[0]" in str(one.__cause__)
        with Pool(1) as pool:
            for _ in range(5): generation()
    """)


@pytest.mark.medium
def test_a_slow_call_in_a_loop_delays_neither_earlier_results_nor_later_calls_and_requests(loop):
    assert not loop("""
        def work(number):
            if number == 20: until(lambda: len(runs()) == 61)
            return number
        with Pool(2) as pool:
            warm_up(pool, work)
            results = burst(pool, work, range(60), callback=note)
            assert pool.map(note, ["first", "second"]) == [None, None]
            assert outcomes(results) == list(range(60))
    """)


@pytest.mark.medium
def test_a_call_in_a_loop_that_kills_its_runner_is_lost_alone(loop):
    notice = loop("""
        def work(number):
            if number is not None: note(number)
            if number == 20: os._exit(1)
            return number
        with Pool(2) as pool:
            warm_up(pool, work)
            found = outcomes(burst(pool, work, range(60)))
        assert type(found.pop(20)) is zcluster.WorkerDied and found == [*range(20), *range(21, 60)]
        assert sorted(map(int, runs())) == list(range(60))
    """)
    assert "was lost" in notice


def test_held_calls_leave_if_the_program_waits_by_other_means(loop):
    assert not loop("""
        import queue
        with Pool(2) as pool:
            for _ in range(3):
                warm_up(pool, str)
                found = queue.Queue()
                burst(pool, str, range(40), callback=found.put)
                assert sorted(int(found.get(timeout=60)) for _ in range(40)) == list(range(40))
    """)


def test_a_loop_pickles_only_a_bounded_size_ahead_of_stuck_workers(loop):
    assert not loop("""
        from zcluster.multiprocessing._pool.feeding import FLIGHT_BYTES
        pickled = []
        class Load:
            def __reduce__(self):
                pickled.append(1)
                return bytes, (bytes(20_000),)
        def work(item):
            if item is not None: until(lambda: os.path.exists("open"))
            return len(item or "")
        with Pool(2) as pool:
            warm_up(pool, work)
            results = burst(pool, work, [Load()] * 2000)
            assert len(pickled) * 20_000 < 2 * FLIGHT_BYTES
            Path("open").touch()
            assert outcomes(results) == [20_000] * 2000
    """)


def test_the_output_of_a_call_in_a_loop_precedes_its_result(loop):
    assert not loop("""
        import contextlib, io
        def work(number):
            if number is not None: print(f"<{number}>")
            if number == 20: until(lambda: len(runs()) == 59)
            return number
        with contextlib.redirect_stdout(io.StringIO()) as output, Pool(2) as pool:
            warm_up(pool, work)
            outcomes(burst(pool, work, range(60), callback=lambda number: note(f"<{number}>" in output.getvalue())))
        assert runs() == ["True"] * 60
    """)


def test_each_call_of_a_loop_counts_towards_maxtasksperchild(loop):
    assert not loop("""
        from collections import Counter
        def work(_): return os.getpid()
        with Pool(2, maxtasksperchild=100) as pool:
            pids = [pid for _ in range(15) for pid in outcomes(burst(pool, work, range(40)))]
        assert max(Counter(pids).values()) == 100
    """)


def test_handlers_and_finalizers_can_interrupt_a_loop_and_submit_calls(loop):
    assert not loop("""
        import gc, itertools
        numbers, results = itertools.count(), {}
        def submit():
            number = next(numbers)
            results[number] = pool.apply_async(note, (number,))
            return results[number]
        def on_alarm(*_):
            submit().ready()
        class Cycle:
            def __init__(self): self.me = self
            def __del__(self): on_alarm()
        with Pool(2) as pool:
            submit()
            gc.set_threshold(37)
            signal.signal(signal.SIGALRM, on_alarm)
            for _ in range(60):
                signal.setitimer(signal.ITIMER_REAL, 0.0005)
                for step in range(40):
                    submit()
                    if step % 20 == 5: Cycle()
                outcomes(list(results.copy().values())[-50:])
            signal.signal(signal.SIGALRM, signal.SIG_IGN)
            gc.collect()
            pool.close(), pool.join()
        assert set(outcomes(results.values())) == {None} and sorted(map(int, runs())) == sorted(results)
    """)
