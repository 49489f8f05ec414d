"""Initializers share queues, counters, arrays and barriers, take large arguments, and break the pool if they fail."""

from concurrent.futures.process import BrokenProcessPool

from pools import Pool, context

state = {}


def prepare(numbers, counter, cells, barrier, table):
    with counter.get_lock():
        counter.value += 1
    state.update(number=numbers.get(), cells=cells, barrier=barrier, table=table)


def meet(place):
    state["barrier"].wait()
    state["cells"][place] = len(state["table"])
    return state["number"]


if __name__ == "__main__":
    numbers, counter, cells = context.SimpleQueue(), context.Value("i"), context.RawArray("i", 4)
    numbers.put("a")
    numbers.put("b")
    with Pool(2, initializer=prepare, initargs=[numbers, counter, cells, context.Barrier(2), "x" * 200_000]) as pool:
        print(sorted(pool.map(meet, range(4))), counter.value, list(cells))
    with Pool(2, initializer=int, initargs=("x",)) as pool:
        for _ in range(2):
            try:
                pool.submit(abs, 1).result()
            except BrokenProcessPool:
                print("broken")
