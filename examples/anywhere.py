"""The same program on one machine and on many: only the address differs.

    python anywhere.py                          a private zcluster cluster
    python anywhere.py dask://                  a local Dask; dask://host:8786 for a running one
    python anywhere.py ray://                   a local Ray; ray://host:10001 for a running one
    python anywhere.py etcd://host:2379         keys in etcd
    python anywhere.py dask:// etcd://host      tasks on Dask, keys in etcd

The program counts primes on all workers and stores the result. If the address offers no tasks or no store, the adapter
raises `NotSupported` before it does anything, and the program manages without that part.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack

import zcluster
from zcluster.coordination import Lock

RANGES = 20
SIZE = 5_000


def count_primes(first: int) -> int:
    numbers = range(max(first, 2), first + SIZE)
    return sum(all(number % divisor for divisor in range(2, int(number**0.5) + 1)) for number in numbers)


def open_client(stack: ExitStack, addresses: list[str]) -> zcluster.Client:
    if not addresses:
        return stack.enter_context(zcluster.LocalCluster(nodes=1)).connect()
    return zcluster.connect(addresses[0], kv=addresses[1] if addresses[1:] else None)


def main(addresses: list[str]) -> None:
    with ExitStack() as stack:
        client = stack.enter_context(open_client(stack, addresses))
        starts = range(0, RANGES * SIZE, SIZE)
        try:
            total = sum(client.map(count_primes, starts))
        except zcluster.NotSupported as error:
            print("no tasks:", error)
            total = sum(map(count_primes, starts))
        print(total, "primes below", RANGES * SIZE)
        assert total == 9592

        try:
            with Lock(client, "primes"):  # other programs may be running this too
                client.kv.put("primes/total", str(total).encode())
            print("written", client.kv.increment("primes/written"), "times so far")
        except zcluster.NotSupported as error:
            print("no keys:", error)


if __name__ == "__main__":
    main(sys.argv[1:])
