"""Wait in several ways, while another thread receives a signal. Print the name of each wait that the handler has ended.

To the main thread, that is the same as a signal that arrives just before it blocks.
"""

import signal
import threading
import time

import zcluster
from zcluster import multiprocessing

NEVER_S = 3600


class Interrupted(Exception):
    pass


def interrupt(number, frame):
    raise Interrupted


def check(name, wait):
    try:
        threading.Timer(0.2, signal.raise_signal, [signal.SIGUSR1]).start()
        wait()
    except Interrupted:
        print(name, flush=True)


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, interrupt)
    with multiprocessing.get_context("fork").Pool(1) as pool:
        pending = pool.apply_async(time.sleep, [NEVER_S])
        check("get", pending.get)
        check("wait", lambda: pending.wait(NEVER_S))
        check("imap", pool.imap(time.sleep, [NEVER_S]).next)
        pool.close()
        check("join", pool.join)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        future = client.submit(time.sleep, NEVER_S)
        check("result", future.result)
        check("as_completed", lambda: next(client.as_completed([future])))
        thread = threading.Thread(target=future.exception, daemon=True)
        thread.start()
        while future._link.channel._driver != thread.ident:  # once it polls the sockets, others must wait in line
            time.sleep(0.005)
        check("in line", future.result)
