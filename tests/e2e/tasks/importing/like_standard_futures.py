"""Programs that print the same with `concurrent.futures` and ours. Arguments: the module, a start method, a name."""

import asyncio
import functools
import gc
import importlib
import multiprocessing
import os
import signal
import sys
import threading
import weakref
from concurrent.futures import ProcessPoolExecutor as StandardExecutor
from pathlib import Path

from tests.polling import until

futures = importlib.import_module(sys.argv[1])
rate = "set at the top"
kept = None


def attempt(function, *args, **kwargs):
    try:
        return function(*args, **kwargs)
    except BaseException as error:
        return type(error).__name__, type(error.__cause__).__name__


def outcome(pool, function, *args):
    return attempt(lambda: pool.submit(function, *args).result(60))


def keep(value):
    global kept
    kept = value


def look():
    process, parent = multiprocessing.current_process(), multiprocessing.parent_process()
    return __name__, rate, kept, process.name, process.daemon, parent.pid == os.getppid(), os.environ.get("SHARD")


def state_at_the_first_submit():
    global rate
    rate = os.environ["SHARD"] = "at the creation"
    with futures.ProcessPoolExecutor(1, initializer=keep, initargs=["given"]) as pool:
        print(isinstance(pool, StandardExecutor), pool._processes, multiprocessing.active_children())
        rate = os.environ["SHARD"] = "at the first submit"
        first = pool.submit(look)
        rate = os.environ["SHARD"] = "later"
        print(first.result(), pool.submit(look).result())
        print(list(pool._processes.values()) == multiprocessing.active_children())
        (worker,) = pool._processes.values()
        print(list(pool._processes) == [pool.submit(os.getpid).result()])
    print(pool._processes, worker.exitcode, attempt(pool.submit, int), attempt(pool.map, abs, [1]))


def invalid_arguments():
    fork = multiprocessing.get_context("fork")
    for arguments in (
        {"max_workers": 0},
        {"initializer": 1},
        {"max_tasks_per_child": 0},
        {"max_tasks_per_child": 1.5},
        {"max_tasks_per_child": 1, "mp_context": fork},
    ):
        try:
            futures.ProcessPoolExecutor(**arguments)
        except Exception as error:
            print(repr(error))
    with futures.ProcessPoolExecutor(max_tasks_per_child=1) as pool:
        print(pool._max_workers, pool._mp_context.get_start_method(), attempt(pool.map, abs, [1], chunksize=0))
    print(attempt(pool.submit, int))


async def never_awaited():
    print("the coroutine has run")


def raise_chained():
    raise KeyError("outer") from OSError("inner")


def raise_with_a_lock():
    raise KeyError(threading.Lock())


def rules_of_calls():
    with futures.ProcessPoolExecutor(1) as pool:
        print(outcome(pool, lambda: 1), outcome(pool, id, threading.Lock()), outcome(pool, id, pool.submit(int)))
        print(outcome(pool, threading.Lock), outcome(pool, raise_with_a_lock), outcome(pool, sys.exit, 3))
        print(outcome(pool, never_awaited), outcome(pool, raise_chained))
        error = pool.submit(raise_chained).exception()
        print(error.__context__, "OSError: inner" in str(error.__cause__))
        print(pool.submit(dict, fn=1, timeout=2).result(), len(pool.submit(bytes, 1 << 20).result()))


def append_unless_four(items, number):
    if number == 4:
        raise StopIteration
    with open("calls", "a") as file:
        print(number, file=file)
    items.append(number)
    return len(items)


def chunks_of_a_map():
    class Counting(futures.ProcessPoolExecutor):
        submits = 0

        def submit(self, *args):
            self.submits += 1
            return super().submit(*args)

    with Counting(1) as pool:
        append = functools.partial(append_unless_four, [])
        print(list(pool.map(append, range(4))), list(pool.map(append, range(4), chunksize=3)), pool.submits)
        results = pool.map(append_unless_four, [[]] * 9, range(6), chunksize=3)
        print([next(results) for _ in range(3)], attempt(next, results), list(results), list(pool.map(abs)))
    print(Path("calls").read_text().split())


def replacements():
    with futures.ProcessPoolExecutor(1, max_tasks_per_child=1) as pool:
        pids = list(pool.map(pid_of_worker, range(5), chunksize=2))
    print([pids.count(pid) for pid in dict.fromkeys(pids)])


def pid_of_worker(_):
    return os.getpid()


class TwoArgumentsError(Exception):
    def __init__(self, one, other):
        super().__init__(one)


def raise_what_cannot_be_unpickled():
    raise TwoArgumentsError(1, 2)


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


def what_breaks_the_pool():
    for call in (os._exit, 0), (id, Unloadable()), (Unloadable,), (raise_what_cannot_be_unpickled,):
        with futures.ProcessPoolExecutor(1) as pool:
            print(type(pool.submit(*call).exception()).__name__, attempt(pool.submit, int)[0], bool(pool._broken))
    with futures.ProcessPoolExecutor(1, initializer=int, initargs=["no number"]) as pool:
        print(repr(pool.submit(int).exception()))
        try:
            pool.submit(int)
        except futures.BrokenExecutor as error:
            print(repr(error))


def an_idle_worker_dies():
    with futures.ProcessPoolExecutor(2, initializer=keep, initargs=[multiprocessing.Barrier(2)]) as pool:
        list(pool.map(meet, range(2)))
        killed, other = pool._processes.values()
        killed.kill()
        until(lambda: pool._broken)
        print(attempt(pool.submit, int)[0])
    print(killed.exitcode, other.exitcode)


def meet(_):
    kept.wait(60)


def note_and_die_at(fatal, number):
    with open("calls", "a") as file:
        print(number, file=file)
    if number == 0:
        kept.wait(60)
    if number == fatal:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def calls_around_a_death():
    submitted = multiprocessing.Event()
    with futures.ProcessPoolExecutor(1, initializer=keep, initargs=[submitted]) as pool:
        calls = [pool.submit(note_and_die_at, 300, number) for number in range(600)]
        submitted.set()
        print([call.exception() is None and call.result() for call in calls])
    print(Path("calls").read_text().split())


def cancelling():
    may_end = multiprocessing.Event()
    with futures.ProcessPoolExecutor(1, initializer=keep, initargs=[may_end]) as pool:
        calls = [pool.submit(meet, number) for number in range(8)]
        until(calls[1].running)
        print([call.cancel() for call in (calls[0], calls[1], calls[5])], calls[6].running())
        pool.shutdown(wait=False, cancel_futures=True)
        until(calls[7].cancelled)
        may_end.set()
    print(calls[0].result(), calls[1].result(), [call.cancelled() for call in calls[3:]])


def dropped_and_at_exit():
    async def in_a_loop(pool):
        return await asyncio.get_running_loop().run_in_executor(pool, abs, -1)

    pool = futures.ProcessPoolExecutor(1)
    print(asyncio.run(in_a_loop(pool)))
    future, reference = pool.submit(abs, -2), weakref.ref(pool)
    del pool
    until(lambda: gc.collect() >= 0 and reference() is None)
    print(future.result(), flush=True)
    until(lambda: not multiprocessing.active_children())
    keep(futures.ProcessPoolExecutor(1))
    kept.submit(print, "finished at exit")


def wait_for_word(name):
    Path(name).touch()
    until(Path("go").exists)
    return "finished"


def give_word_at_shutdown(pool):
    until(lambda: pool._shutdown_thread)
    Path("go").touch()


def ctrl_c_reaches_the_workers():
    """Workers that ignore it finish their calls."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    for handler in signal.default_int_handler, signal.SIG_IGN:
        try:
            with futures.ProcessPoolExecutor(1, None, signal.signal, (signal.SIGINT, handler)) as pool:
                future = pool.submit(wait_for_word, name := f"begun {callable(handler)}")
                until(Path(name).exists)
                if not callable(handler):
                    threading.Thread(target=give_word_at_shutdown, args=(pool,)).start()
                os.killpg(0, signal.SIGINT)
                until(lambda: False)
        except KeyboardInterrupt:
            print(attempt(future.result))


def a_signal_for_the_program_alone_stops_no_call():
    arrived = threading.Event()
    with futures.ProcessPoolExecutor(1, None, signal.signal, (signal.SIGINT, signal.default_int_handler)) as pool:
        future = pool.submit(wait_for_word, "begun")
        until(Path("begun").exists)
        signal.signal(signal.SIGINT, lambda *_: arrived.set())
        os.kill(os.getpid(), signal.SIGINT)
        until(arrived.is_set)
        Path("go").touch()
        print(attempt(future.result), attempt(pool.submit(abs, -1).result))


def meet_if_negative(number):
    if number < 0:
        with open("calls", "a") as file:
            print(number, file=file)
        kept.wait(60)
    return number


def calls_wait_for_each_other_after_quick_calls():
    numbers = [*range(2000), -1, -2, -3, *range(500), -4, -5, -6, -7, -8, -9]
    with futures.ProcessPoolExecutor(3, initializer=keep, initargs=[multiprocessing.Barrier(3)]) as pool:
        print(sum(call.result() for call in [pool.submit(meet_if_negative, number) for number in numbers]))
        print(sum(pool.map(meet_if_negative, numbers)))


def cancelling_after_quick_calls_have_turned_slow():
    """One call runs, and two more wait in the standard's queue. The others can be cancelled."""
    may_end = multiprocessing.Event()
    with futures.ProcessPoolExecutor(1, initializer=keep, initargs=[may_end]) as pool:
        calls = [pool.submit(meet_if_negative, number) for number in range(2000, -300, -1)]
        slow = calls[2001:]
        try:
            until(Path("calls").exists)
            until(slow[10].cancel)
            pool.shutdown(wait=False, cancel_futures=True)
            until(lambda: all(call.cancelled() for call in slow[3:]))
        finally:
            may_end.set()
    results = [call.result(60) for call in slow if not call.cancelled()]
    print(sum(call.result() for call in calls[:2001]), results[0])
    until(lambda: not multiprocessing.active_children())
    print(list(map(int, Path("calls").read_text().split())) == results)


def a_blocked_callback_holds_up_no_submit():
    entered, may_return, may_end = threading.Event(), threading.Event(), multiprocessing.Event()
    with futures.ProcessPoolExecutor(1, initializer=keep, initargs=[may_end]) as pool:
        first = pool.submit(meet_if_negative, -1)
        first.add_done_callback(lambda _: (entered.set(), may_return.wait()))
        may_end.set()
        try:
            entered.wait(60)
            later = [pool.submit(len, bytes(number * 100)) for number in range(500)]
            print(first.result(60), later[-1].cancel())
        finally:
            may_return.set()
        print(sum(call.result(60) for call in later[:-1]))


def a_blocked_input_holds_up_no_call():
    def items():
        yield from range(2000)
        yield -1
        until(Path("calls").exists)
        print(pool.submit(abs, -2).result(60))

    may_end = multiprocessing.Event()
    may_end.set()
    with futures.ProcessPoolExecutor(1, initializer=keep, initargs=[may_end]) as pool:
        print(sum(pool.map(meet_if_negative, items())))


PROGRAMS = [
    calls_wait_for_each_other_after_quick_calls,
    cancelling_after_quick_calls_have_turned_slow,
    a_blocked_callback_holds_up_no_submit,
    a_blocked_input_holds_up_no_call,
    a_signal_for_the_program_alone_stops_no_call,
    ctrl_c_reaches_the_workers,
    state_at_the_first_submit,
    invalid_arguments,
    rules_of_calls,
    chunks_of_a_map,
    replacements,
    what_breaks_the_pool,
    an_idle_worker_dies,
    calls_around_a_death,
    cancelling,
    dropped_and_at_exit,
]

if __name__ == "__main__":
    multiprocessing.set_start_method(sys.argv[2])
    globals()[sys.argv[3]]()
