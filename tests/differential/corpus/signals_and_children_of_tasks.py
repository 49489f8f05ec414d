"""Tasks can use signals, timers, child processes, the fault handler and an event loop that they keep."""

import asyncio
import faulthandler
import multiprocessing
import os
import signal
import subprocess
import sys
import time

from pools import Pool


def interrupt_a_subprocess():
    with subprocess.Popen(["sleep", "5"]) as child:
        child.send_signal(signal.SIGINT)
        return child.wait()


def notify_by_signal():
    number, seen = signal.SIGRTMIN + 3, []
    signal.signal(number, lambda *_: seen.append("handled"))
    signal.raise_signal(number)
    signal.pthread_sigmask(signal.SIG_BLOCK, [number])
    os.kill(os.getpid(), number)
    time.sleep(0.05)
    waited = signal.sigtimedwait([number], 1)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    return seen, waited is not None


def descend(connection, depth):
    if depth == 0:
        connection.send(multiprocessing.current_process()._identity)
        return
    child = multiprocessing.get_context("fork").Process(target=descend, args=(connection, depth - 1))
    child.start()
    child.join()


def grandchild():
    ours, theirs = multiprocessing.Pipe()
    descend(theirs, 2)
    return ours.recv()


def reap_any_child():
    pid = os.posix_spawnp("sh", ["sh", "-c", "exit 7"], os.environ)
    reaped, status = os.wait()
    return reaped == pid, os.waitstatus_to_exitcode(status), signal.getsignal(signal.SIGCHLD)


def expire(*_):
    raise TimeoutError("too slow")


def limited(seconds):
    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, 0.05)
    time.sleep(seconds)


def fault_handler():
    faulthandler.enable()
    return faulthandler.is_enabled(), sys.stdout.fileno(), sys.stderr.fileno()


def open_session():
    global session
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    session = loop.create_task(asyncio.sleep(0, "connected"))


def use_session():
    return asyncio.get_event_loop().run_until_complete(session)


if __name__ == "__main__":
    with Pool(1) as pool:
        print("interrupted subprocess:", pool.submit(interrupt_a_subprocess).result())
        print("real-time signal:", pool.submit(notify_by_signal).result())
        print("grandchild:", pool.submit(grandchild).result())
        print("wait for any child:", pool.submit(reap_any_child).result())
        print("timer:", repr(pool.submit(limited, 5).exception()))
        print("fault handler:", pool.submit(fault_handler).result())
        pool.submit(open_session).result()
        print("kept event loop:", pool.submit(use_session).result())
