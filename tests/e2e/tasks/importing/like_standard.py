"""Programs that print the same with the standard module and ours. Arguments: the module, a start method, a name.

The module "zcluster" means `zcluster.Pool` with `import_script`.
"""

import atexit
import contextlib
import functools
import importlib
import logging
import logging.handlers
import operator
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from tests.polling import until

mp = importlib.import_module("multiprocessing" if sys.argv[1] == "zcluster" else sys.argv[1])
if sys.argv[1] == "zcluster" and __name__ == "__main__":
    mp.Pool = functools.partial(importlib.import_module("zcluster").Pool, import_script=True)
rate = "set at the top"
kept = None
if __name__ != "__main__" and sys.argv[3] == "exit_handlers" and sys.argv[2] == "spawn":
    atexit.register(print, "a worker's exit handler")


def attempt(function, *args):
    try:
        return function(*args)
    except Exception as error:
        return type(error).__name__


def keep(value):
    global kept
    kept = value


def look(_=None):
    kept.wait(60)
    process = mp.current_process()
    own = __name__, rate, process.name, type(process.name), process.daemon, sys.excepthook is sys.__excepthook__
    return *own, mp.parent_process().name, Path.cwd().name, os.environ.get("SHARD"), sys.argv[4:]


def state_at_the_creation():
    global rate
    rate = "set under the guard"
    os.mkdir("first")
    os.chdir("first")
    os.environ["SHARD"] = "first"
    sys.argv.append("first")
    with mp.Pool(2, keep, [mp.Barrier(2)]) as pool:
        print(sorted(child.name for child in mp.active_children()))
        os.chdir("..")
        os.environ["SHARD"] = sys.argv[-1] = "later"
        print(sorted(pool.map(look, range(2), 1)))
    print(mp.active_children())


class Counted:
    picklings = 0

    def __getstate__(self):
        Counted.picklings += 1
        return {}


def count_picklings(_):
    return Counted.picklings, Counted()


def rebind():
    globals()["rebind"] = functools.partial(str, "the new function")
    return "the first function"


def pickle_rules():
    with mp.Pool(1) as pool:
        print([pool.apply(count_picklings, [Counted()])[0] for _ in range(3)], Counted.picklings)
        print(attempt(pool.apply, lambda: 1), attempt(pool.apply, id, [lambda: 1]), attempt(pool.apply, threading.Lock))
        print(attempt(pool.apply, id, [mp.Lock()]), attempt(pool.map, functools.partial(max, mp.Queue()), [1]))
        print(pool.apply(rebind), pool.apply(rebind))


def send(end, number):
    if isinstance(end, socket.socket):
        end.send(bytes([number]))
    else:
        end.send(number)


def descriptors_in_the_function():
    (reader, writer), (near, far) = mp.Pipe(), socket.socketpair()
    with mp.Pool(1) as pool, near, far:
        pool.map(functools.partial(send, writer), range(4), 1)
        list(pool.imap(functools.partial(send, far), range(4)))
        writer.close()
        print([attempt(reader.recv) for _ in range(4)], near.recv(4, socket.MSG_WAITALL))


def double(array):
    array *= 2
    return int(array.sum())


def memory_maps():
    import numpy

    mapped = numpy.memmap("numbers", numpy.int64, "w+", shape=100_000)
    mapped[:] = 1
    with mp.Pool(1) as pool:
        print(pool.apply(double, [mapped]), list(pool.imap(double, [mapped[:3], mapped])), int(mapped.sum()))


def log_to(records):
    handlers = [logging.handlers.QueueHandler(records)]
    logging.basicConfig(handlers=handlers, level=logging.INFO, format="%(message)s", force=True)


def logging_through_a_queue():
    records = mp.Queue()
    logging.basicConfig(stream=sys.stdout, level=logging.ERROR)
    pool = mp.Pool(2, log_to, [records])
    pool.map(logging.info, "abc")
    pool.close()
    pool.join()
    print(sorted(records.get(timeout=60).getMessage() for _ in "abc"))


def begin_and_hang():
    kept.wait(60)
    threading.Event().wait()


def exit_handlers():
    began = mp.Barrier(2)
    with mp.Pool(1, keep, [began]) as pool:
        pool.apply_async(begin_and_hang)  # an idle standard worker may also exit in order
        began.wait(60)
        (worker,) = mp.active_children()
    print("terminated", worker.exitcode, flush=True)
    pool = mp.Pool(1, Path("initialized").touch)
    (worker,) = mp.active_children()
    pool.close()
    pool.join()
    print("joined", worker.exitcode, Path("initialized").exists())


def take(devices):
    keep(devices.get())


def fewer_devices_than_workers():
    devices = mp.SimpleQueue()
    devices.put("the only one")
    with mp.Pool(2, take, [devices]) as pool:
        print(pool.map(abs, range(-20, 0)), list(pool.imap(abs, range(-5, 0))), pool.apply(abs, [-1]))


def hold_the_device(_):
    """Return whether the process before this one has ended. It ends only after its thread."""
    is_free = not Path("device").exists()
    Path("device").touch()
    threading.Timer(0.2, Path("device").unlink, [True]).start()
    return is_free, mp.current_process().name


def replacements():
    pool = mp.Pool(1, maxtasksperchild=1)
    print(pool.map(hold_the_device, range(3), 1))
    pool.close()
    pool.join()


class Parent(mp.Process):
    daemon = property(lambda _: False, lambda *_: None)

    def run(self):
        keep("set by run")
        super().run()


def start_a_child():
    child = mp.Process(target=print, args=[kept])
    child.start()
    child.join()
    return child.exitcode


def own_process_class():
    class Context(type(mp.get_context())):
        Process = Parent

    kind = mp.Pool if sys.argv[1] == "zcluster" else importlib.import_module(f"{mp.__name__}.pool").Pool
    with contextlib.closing(kind(1, context=Context())) as pool:
        print(pool.apply(start_a_child))
    pool.join()


def has_parent(pid):
    return os.getppid() == pid, os.getpid()


def own_children():
    with mp.Pool(1, maxtasksperchild=2) as pool:
        (first,) = mp.active_children()
        (is_child, pid), _, (is_replacement_child, next_pid) = pool.map(has_parent, [os.getpid()] * 3, 1)
        print(is_child, is_replacement_child, pid == first.pid, [next_pid] == [one.pid for one in mp.active_children()])


def note(number):
    with open("calls", "a") as file:
        print(number, file=file)
    return number


def noted():
    return list(map(int, Path("calls").read_text().split())) if Path("calls").exists() else []


def a_blocked_callback_holds_up_only_results():
    """Further calls are sent and run, and workers are replaced."""
    entered, may_return = threading.Event(), threading.Event()
    with mp.Pool(1, maxtasksperchild=150) as pool:
        first = pool.apply_async(int, callback=lambda _: (entered.set(), may_return.wait()))
        try:
            entered.wait(60)
            later = [pool.apply_async(note, [number]) for number in range(100)]
            mapped, lazy = pool.map_async(note, range(100, 200), 1), pool.imap(note, range(200, 300))
            until(lambda: len(noted()) == 300)
            print(first.ready(), noted())
        finally:
            may_return.set()
        print(first.get(60), [result.get(60) for result in later], mapped.get(60), list(lazy))


def a_blocked_input_holds_up_no_result():
    """Each item after the quick ones comes only when the previous result has been read."""

    def items():
        yield from range(-3000, 0)
        yield from iter(inbox.get, None)

    with mp.Pool(2) as pool:
        for imap in pool.imap, pool.imap_unordered:
            inbox, earlier = queue.SimpleQueue(), pool.apply_async(abs, [-1])
            results = imap(abs, items())
            try:
                print(earlier.get(60), sum(results.next(60) for _ in range(3000)))
                print([inbox.put(-number) or results.next(60) for number in range(20)])
            finally:
                inbox.put(None)
            print(list(results))


def an_input_changes_what_it_has_yielded():
    def items(size, count):
        item = bytearray(size)
        for number in range(count):
            item[0] = number % 251
            yield item

    with mp.Pool(2) as pool:
        for size, count in (1, 2000), (50_000, 50), (2_000_000, 10):
            print(list(pool.imap(operator.itemgetter(0), items(size, count))))
            print(sorted(pool.imap_unordered(operator.itemgetter(0), items(size, count))))


def meet_if_negative(number):
    if number < 0:
        kept.wait(60)
    return number


def calls_wait_for_each_other_after_quick_calls():
    numbers = [*range(3000), -1, -2, -3, *range(500), -4, -5, -6, -7, -8, -9]
    with mp.Pool(3, keep, [mp.Barrier(3)]) as pool:
        results = [pool.apply_async(meet_if_negative, [number]) for number in numbers]
        print(sum(result.get() for result in results), sum(pool.map(meet_if_negative, numbers, 1)))
        print(sum(pool.imap(meet_if_negative, numbers)), sum(pool.imap_unordered(meet_if_negative, numbers)))


def one_worker_keeps_the_order_of_all_methods():
    pool = mp.Pool(1)
    for start in range(0, 3000, 300):
        pool.imap(note, range(start, start + 100))
        pool.apply_async(bytes, [100_000])
        pool.map_async(note, range(start + 100, start + 200), 7)
        for number in range(start + 200, start + 300):
            pool.apply_async(note, [number])
    pool.close()
    pool.join()
    print(noted())


def hang_beside_a_child():
    child = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
    try:
        note(child.pid)
        threading.Event().wait()
    finally:
        Path("cleaned up").touch()


def terminate_ends_only_the_workers():
    with mp.Pool(1) as pool:
        print(pool.apply(os.getpgrp) == os.getpgrp(), pool.apply(os.getsid, [0]) == os.getsid(0))
        pool.apply_async(hang_beside_a_child)
        until(noted)
        (worker,) = mp.active_children()
    print(worker.exitcode, Path("cleaned up").exists())
    os.kill(*noted(), signal.SIGKILL)  # fails unless the child has lived on


def signal_handlers():
    handlers = {number.name: signal.getsignal(number) for number in signal.Signals}
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    return {name: getattr(handler, "__name__", handler) for name, handler in handlers.items()}, blocked


def signals_of_the_program_and_the_workers():
    with mp.Pool(1) as pool:
        print(pool.apply(signal_handlers), signal_handlers())


def workers_outlive_the_thread_that_started_them():
    thread = threading.Thread(target=lambda: keep(mp.Pool(1)))
    thread.start()
    thread.join()
    (worker,) = mp.active_children()
    with kept as pool:
        print({pool.apply(os.getpid) for _ in range(50)} == {worker.pid})


PROGRAMS = [
    a_blocked_callback_holds_up_only_results,
    a_blocked_input_holds_up_no_result,
    an_input_changes_what_it_has_yielded,
    calls_wait_for_each_other_after_quick_calls,
    one_worker_keeps_the_order_of_all_methods,
    terminate_ends_only_the_workers,
    signals_of_the_program_and_the_workers,
    workers_outlive_the_thread_that_started_them,
    own_children,
    state_at_the_creation,
    pickle_rules,
    descriptors_in_the_function,
    memory_maps,
    logging_through_a_queue,
    exit_handlers,
    fewer_devices_than_workers,
    replacements,
    own_process_class,
]

if __name__ == "__main__":
    mp.set_start_method(sys.argv[2])
    globals()[sys.argv[3]]()
