"""With `max_tasks_per_child` no process makes more calls of a `map` than that."""

# modes: spawn default forked

from pools import Pool

calls = 0


def count(_):
    global calls
    calls += 1
    return calls


if __name__ == "__main__":
    with Pool(1, max_tasks_per_child=1) as pool:
        print(list(pool.map(count, range(4))))
