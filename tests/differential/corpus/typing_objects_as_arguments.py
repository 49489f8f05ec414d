"""A NewType or type variable of the script reaches a task that does not name it, and comes back as the same object."""

import typing

from pools import Pool

UserId = typing.NewType("UserId", int)
Item = typing.TypeVar("Item")


def echo(value):
    return value


if __name__ == "__main__":
    with Pool(1) as pool:
        for value in (UserId, Item):
            print(pool.submit(echo, value).result() is value)
