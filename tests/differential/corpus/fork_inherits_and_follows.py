"""With the fork context, what cannot be pickled is there, also inside globals and classes that change later."""
# modes: fork forked

import mmap
import sqlite3

from pools import Pool, context, write_module

write_module("limits.py", "MOST = 1\nseen = {}")
import limits  # noqa: E402


class Reader:
    lines = (line for line in ("a", "b"))
    round = 0

    def __reduce__(self):
        raise TypeError("never pickled")


def make_class():
    class Local:
        connection = sqlite3.connect(":memory:", check_same_thread=False)

    return Local


reader, Local, board = Reader(), make_class(), mmap.mmap(-1, 2)
state = {"board": board, "round": 0, "log": []}
holder = lambda kept=state: kept  # noqa: E731
counter = context.Value("i", 0)


def prepare(connection):
    state["prepared"] = limits.seen["prepared"] = connection.execute("select 1").fetchone()


def look(place):
    state["board"][place] = 7
    counter.value += 1
    same = holder() is state, isinstance(reader, Reader), Local.connection.execute("select 2").fetchone()
    return next(reader.lines), state["prepared"], limits.seen["prepared"], same


if __name__ == "__main__":
    with Pool(1, initializer=prepare, initargs=(Local.connection,)) as pool:
        print(pool.submit(look, 0).result())
        state["round"] = Reader.round = limits.MOST = limits.seen["round"] = 1
        print(pool.submit(look, 1).result())
    print(board[:], counter.value)
    Local.connection.close()
