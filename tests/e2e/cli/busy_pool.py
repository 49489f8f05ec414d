"""Use one pool, and then wait in a second. The arguments are the start method, and "port" for a port."""

import os
import signal
import sys
import time
from functools import partial

import psutil

import zcluster
from zcluster import multiprocessing

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    context = multiprocessing.get_context(sys.argv[1])
    new_pool = context.Pool if "port" in sys.argv else partial(zcluster.Pool, context=context, import_script=True)
    with new_pool(2) as pool:
        worker = pool.apply(os.getpid)
    assert not psutil.pid_exists(worker)
    with new_pool(2) as pool:
        pending = pool.apply_async(time.sleep, [600])
        print("ready", flush=True)
        pending.get()
