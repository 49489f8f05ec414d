"""Dask's distributed scheduler on loopback, with two workers of one thread each."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from benchmarks.loads import WORKERS


@contextmanager
def client() -> Iterator[Any]:
    """Connect to a Dask whose scheduler has a process of its own, so that it does not count as the program."""
    from distributed import Client

    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    server = context.Process(target=_serve, args=(theirs,))
    server.start()
    theirs.close()
    try:
        with Client(ours.recv()) as connected:
            yield connected
    finally:
        ours.close()
        server.join()


def _serve(pipe: Any) -> None:
    from distributed import LocalCluster

    with LocalCluster(
        n_workers=WORKERS,
        threads_per_worker=1,
        host="127.0.0.1",
        dashboard_address="127.0.0.1:0",
        scheduler_kwargs={"dashboard": False},
    ) as cluster:
        pipe.send(cluster.scheduler_address)
        pipe.poll(None)  # until the other end is closed
