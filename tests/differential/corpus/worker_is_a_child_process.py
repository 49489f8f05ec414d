"""A task finds itself in a numbered child process of the program, and may have children of its own."""

import multiprocessing
import os
import signal
import sys
import time

from pools import Pool, context


def who():
    me, parent = multiprocessing.current_process(), multiprocessing.parent_process()
    return {
        "main": me.name == "MainProcess",
        "number": me._identity,
        "name ends with the number": me.name.rpartition("-")[2],
        "daemon": me.daemon,
        "pid": me.pid == os.getpid(),
        "parent": (parent.name, parent.is_alive()),
        "stdin": sys.stdin.read(),
    }, parent.pid


def report_name(connection):
    connection.send(multiprocessing.current_process()._identity)
    time.sleep(600)


def terminate_a_child():
    fork = multiprocessing.get_context("fork")
    ours, theirs = fork.Pipe()
    child = fork.Process(target=report_name, args=(theirs,))
    child.start()
    identity = ours.recv()
    child.terminate()
    child.join()
    return identity, child.exitcode == -signal.SIGTERM


def key():
    return bytes(multiprocessing.current_process().authkey)


if __name__ == "__main__":
    with Pool(1) as pool:
        answer, parent_pid = pool.submit(who).result()
        print(answer, parent_pid == os.getpid())
        print(pool.submit(terminate_a_child).result())
        print(pool.submit(key).result() == key())
    print(multiprocessing.current_process().name, context.parent_process())
