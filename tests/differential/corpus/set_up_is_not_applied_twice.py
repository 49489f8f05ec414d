"""Repeated set-up has the values that it had at first, leaves the script's data alone, and yields to an initializer."""

import csv
import sys

from pools import Pool, write_module

write_module(
    "site-packages/maps.py",
    """
    class Context: digits = 15
    context, servers = Context(), {"tiles": "test"}
    def add_road(roads, road): roads.append(road)
    def choose(server): servers["tiles"] = server
    """,
)
sys.path.append("site-packages")
from maps import *  # noqa: E402, F403
from maps import add_road, choose, servers  # noqa: E402

context.digits = 40  # noqa: F405
roads = []
add_road(roads, "north")
separator = ";"
csv.register_dialect("export", delimiter=separator)
separator = "|"


def look():
    return context.digits, roads, csv.get_dialect("export").delimiter, servers  # noqa: F405


if __name__ == "__main__":
    with Pool(1, initializer=choose, initargs=("live",)) as pool:
        print(pool.submit(look).result())
