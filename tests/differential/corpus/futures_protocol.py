"""Futures work with callbacks, `wait`, `as_completed` and asyncio, and `shutdown` cancels those that wait."""

import asyncio
import os
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, Future, as_completed, wait

from pools import Pool


def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)


def keywords(**given):
    return sorted(given)


async def gather(pool):
    loop = asyncio.get_running_loop()
    return await asyncio.gather(*(loop.run_in_executor(pool, pow, 2, number) for number in range(4)))


if __name__ == "__main__":
    with Pool(2) as pool:
        print(pool.submit(keywords, fn=1, self=2, timeout=3, rerun=4).result())
        print(asyncio.run(gather(pool)))

        chained = Future()
        first = pool.submit(abs, -2)
        first.add_done_callback(lambda done: 1 / 0)
        first.add_done_callback(lambda done: chained.set_result(pool.submit(pow, done.result(), 3)))
        print(chained.result().result(), first.cancel(), isinstance(first, Future))

        blocked, failing = pool.submit(wait_for, "first"), pool.submit(int, "x")
        print(wait([blocked, failing], return_when=FIRST_EXCEPTION).done == {failing})
        while not blocked.running():
            time.sleep(0.01)
        os.mkdir("first")
        print(len(list(as_completed([blocked, failing, blocked]))))

        sums = []
        threads = [threading.Thread(target=lambda: sums.append(sum(pool.map(abs, range(99))))) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(sums)

        queued = [pool.submit(wait_for, "second") for _ in range(20)]
        queued[-1].add_done_callback(lambda _: os.mkdir("second"))
        pool.shutdown(cancel_futures=True)
        print(queued[-1].cancelled(), all(future.done() for future in queued))
    try:
        pool.submit(abs, 1)
    except RuntimeError as error:
        print(error)
