"""Each call of `map` has its own arguments, callable and result, however many calls travel together."""

from functools import partial
from itertools import repeat

from pools import Pool

row = [0]


def price(number, options):
    return number * options.pop("rate", 1)


def fill(number):
    row[0] = number
    return {"row": row}


def is_member(item, items):
    return any(item is other for other in items)


class Counter:
    def __init__(self):
        self.calls = 0

    def count(self, _):
        self.calls += 1
        return self.calls


if __name__ == "__main__":
    numbers, items = range(300), [[number] for number in range(40)]
    with Pool(2) as pool:
        for options in ({}, {"chunksize": 1}):
            print(sum(pool.map(price, numbers, repeat({"rate": 2}), **options)))
            print(sum(pool.map(partial(price, options={"rate": 3}), numbers, **options)))
            print(set(pool.map(Counter().count, numbers, **options)))
            print(sum(result["row"][0] for result in pool.map(fill, numbers, **options)))
            print(all(pool.map(is_member, items, repeat(items), **options)))
        print(list(pool.map(Counter().count, range(6), chunksize=3)))
