"""The pool keeps neither arguments nor results after a task, and finishes its tasks when it is forgotten itself."""

import gc
import time
import weakref

from pools import Pool

returned = []


class Thing:
    pass


def make(_):
    thing = Thing()
    returned.append(weakref.ref(thing))
    return thing


def count_kept():
    return sum(reference() is not None for reference in returned)


def disappears(reference):
    while reference() is not None:
        gc.collect()
        time.sleep(0.01)
    return True


if __name__ == "__main__":
    with Pool(1) as pool:
        argument = Thing()
        future, reference = pool.submit(make, argument), weakref.ref(argument)
        del argument
        print(disappears(reference))
        reference = weakref.ref(future.result())
        del future
        print(disappears(reference))
        results = pool.map(make, range(40))
        print(all(disappears(weakref.ref(next(results))) for _ in range(10)))
        list(results)
        print(pool.submit(count_kept).result())
    forgotten = Pool(2)
    futures = [forgotten.submit(pow, 2, number) for number in range(4)]
    del forgotten
    print([future.result() for future in futures])
