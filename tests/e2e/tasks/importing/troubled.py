"""A program whose workers meet trouble. Arguments: a start method, the trouble, the use, and a running cluster or "".

Each process that imports the script adds its id to the file `imports`.
"""

import ctypes
import os
import subprocess
import sys
import threading

import zcluster
import zcluster.multiprocessing as mp

METHOD, TROUBLE, USE, CLUSTER = sys.argv[1:]


def note(name, pid=None):
    with open(name, "a") as file:
        print(pid or os.getpid(), file=file)


def hang_with_a_child():
    note("hanging", subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"]).pid)
    note("hanging")
    threading.Event().wait()


def initialize(_):
    if TROUBLE == "initializer raises":
        raise OSError("no database")
    if TROUBLE == "initializer exits":
        os._exit(5)


def call():
    if TROUBLE == "call hangs":
        hang_with_a_child()


def main():
    context, setup = mp.get_context(METHOD), (initialize, [bytes(1 << 20)])  # more than a pipe holds
    if USE == "executor":
        with zcluster.Executor(CLUSTER or 2, context, *setup, import_script=True) as executor:
            executor.submit(call).result()
        return
    if CLUSTER:
        pool = context.Pool(2, *setup, cluster=CLUSTER)
    elif USE == "large port":
        pool = context.Pool(2, *setup)
    elif USE in ("port", "unread port"):
        pool = context.Pool(2, initialize, [b""])
    else:
        pool = zcluster.Pool(2, *setup, context=context, import_script=True)
    with pool:
        result = pool.apply_async(call)
        if USE == "fork" and not os.fork():
            note("fork")
            threading.Event().wait()
        if USE in ("unread", "unread port"):
            pool.close()
            pool.join()
        else:
            result.get()


if __name__ != "__main__":
    note("imports")
    if TROUBLE == "import raises":
        raise LookupError("no settings")
    if TROUBLE == "import exits":
        sys.exit(3)
    if TROUBLE == "import ends":
        os._exit(0)
    if TROUBLE == "import crashes":
        ctypes.string_at(0)
    if TROUBLE == "import hangs":
        hang_with_a_child()
if __name__ == "__main__" or TROUBLE == "no guard":
    mp.set_forkserver_preload([])  # so each worker imports the script, on every Python
    main()
