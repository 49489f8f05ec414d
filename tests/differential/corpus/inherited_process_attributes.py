"""Workers inherit the program's umask, priority, affinity, limits and time zone."""

# cluster: private

import os
import resource
import time

from pools import Pool


def attributes():
    yield "umask", os.umask(0o027)
    yield "priority", os.getpriority(os.PRIO_PROCESS, 0)
    yield "processors", len(os.sched_getaffinity(0))
    yield "file size", resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    yield "zone", time.strftime("%H %Z", time.localtime(0))


def describe():
    return "\n".join(map(str, attributes()))


if __name__ == "__main__":
    os.umask(0o027)
    os.nice(1)
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 40, resource.getrlimit(resource.RLIMIT_FSIZE)[1]))
    os.environ["TZ"] = "ABC-3"
    time.tzset()
    with Pool(2) as pool:
        print(pool.submit(describe).result())
