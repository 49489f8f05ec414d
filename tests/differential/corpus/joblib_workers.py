"""With joblib, `n_jobs` calls run at once, thread pools are limited, and the next block reuses the workers."""

# cluster: private

import os
import time

import numpy
import threadpoolctl
from joblib import Parallel, delayed, effective_n_jobs
from pools import backend


def meet(directory, count):
    """Return once `count` processes are here."""
    os.makedirs(f"{directory}/{os.getpid()}", exist_ok=True)
    while len(os.listdir(directory)) < count:
        time.sleep(0.01)
    numpy.ones((2, 2)) @ numpy.ones(2)
    threads = {library["num_threads"] for library in threadpoolctl.threadpool_info()}
    return os.getpid(), (os.environ["OMP_NUM_THREADS"], *threads)


def nested():
    return set(Parallel(2)(delayed(os.getpid)() for _ in range(4))) == {os.getpid()}


processes = []
for block in ("first", "second"):
    with backend(inner_max_num_threads=1):
        seen = dict(Parallel(3, batch_size=1)(delayed(meet)(block, 3) for _ in range(6)))
        processes.append(set(seen))
        print(len(seen), set(seen.values()), Parallel(3)([delayed(nested)()]))
print(processes[0] == processes[1], "OMP_NUM_THREADS" in os.environ)

with backend():
    print(effective_n_jobs(-1), effective_n_jobs(-2), effective_n_jobs(5))
    print(Parallel(1)([delayed(os.getpid)()]) == [os.getpid()])
