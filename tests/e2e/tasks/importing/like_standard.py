"""Programs that print the same with the standard module and ours. Arguments: the module, a start method, a name."""

import atexit
import contextlib
import functools
import importlib
import logging
import logging.handlers
import os
import socket
import sys
import threading
from pathlib import Path

mp = importlib.import_module(sys.argv[1])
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


def log_to(queue):
    handlers = [logging.handlers.QueueHandler(queue)]
    logging.basicConfig(handlers=handlers, level=logging.INFO, format="%(message)s", force=True)


def logging_through_a_queue():
    queue = mp.Queue()
    logging.basicConfig(stream=sys.stdout, level=logging.ERROR)
    pool = mp.Pool(2, log_to, [queue])
    pool.map(logging.info, "abc")
    pool.close()
    pool.join()
    print(sorted(queue.get(timeout=60).getMessage() for _ in "abc"))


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

    with contextlib.closing(importlib.import_module(f"{mp.__name__}.pool").Pool(1, context=Context())) as pool:
        print(pool.apply(start_a_child))
    pool.join()


def has_parent(pid):
    return os.getppid() == pid, os.getpid()


def own_children():
    with mp.Pool(1, maxtasksperchild=2) as pool:
        (first,) = mp.active_children()
        (is_child, pid), _, (is_replacement_child, next_pid) = pool.map(has_parent, [os.getpid()] * 3, 1)
        print(is_child, is_replacement_child, pid == first.pid, [next_pid] == [one.pid for one in mp.active_children()])


PROGRAMS = [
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
