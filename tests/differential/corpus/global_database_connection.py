"""A connection that the top of the script opens cannot be pickled: the error names the fork mode, where it works."""

# refused in default: fork

import sqlite3

from pools import Pool

database = sqlite3.connect(":memory:")
database.execute("create table numbers as select 7 as value")


def query():
    return database.execute("select value from numbers").fetchall()


if __name__ == "__main__":
    with Pool(2) as pool:
        print(pool.submit(query).result())
