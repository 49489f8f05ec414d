"""An initializer can create globals and class attributes, and sentinels keep their identity within a worker."""

import contextvars
import ctypes
import signal
import threading

from pools import Pool

MISSING = object()
request = contextvars.ContextVar("request", default="none")
local = threading.local()


class Model:
    weights = None
    loaded = 0


def prepare():
    global scale
    scale = 10
    Model.weights = [1, 2]
    Model.loaded += 1
    request.set("prepared")
    local.session = "open"
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    ctypes.CDLL(None).prctl(1, signal.SIGTERM)  # PR_SET_PDEATHSIG


def use(number, default=MISSING):
    signal.raise_signal(signal.SIGINT)
    return number * scale, default is MISSING, Model.weights, Model.loaded, request.get(), local.session


if __name__ == "__main__":
    with Pool(2, initializer=prepare) as pool:
        print(list(pool.map(use, range(3))))
        print(pool.submit(use, 5).result(), Model.weights)
