"""Engines beyond one machine: the calls of a client, carried out by Dask, Ray or etcd. See docs/engines.md.

    address     etcd://host:2379,other:2379   which engine, and where
    client      what `zcluster.connect` gives for an address
    tasks       submit, map and the like; below it `dask` and `ray`, and `calls`, which runs on their workers
    etcd/       the key-value store: messages, what errors mean, calls, leases, watches, threads, event loops

An engine does what a cluster of ours does, or raises `NotSupported`, which names it and says what to do, before
anything was done. Nothing of an engine is imported before it is used.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from zcluster.errors import InvalidInput, NotSupported


class Engine(NamedTuple):
    """`packages`: what its extra installs, which is called as its address begins."""

    name: str
    example: str
    packages: str


ENGINES: Final = {
    "dask": Engine("Dask", "dask://host:8786", "distributed"),
    "ray": Engine("Ray", "ray://host:10001", "ray"),
    "etcd": Engine("etcd", "etcd://host:2379", "grpcio protobuf"),
}


def is_address(name: object) -> bool:
    """Whether `connect` was given an engine's address, and not a cluster's name or path."""
    return isinstance(name, str) and "://" in name


def engine_of(address: str) -> Engine:
    """Raises: InvalidInput."""
    engine = ENGINES.get(address.partition("://")[0])
    if engine is None:
        examples = ", ".join(each.example for each in ENGINES.values())
        raise InvalidInput(f"{address!r} is no address of an engine; these are: {examples}")
    return engine


@contextmanager
def needs(engine: Engine) -> Iterator[None]:
    """For the imports of an engine's packages. Raises: NotSupported, with what to install."""
    try:
        yield
    except ImportError as error:
        raise NotSupported(
            f"{engine.name} needs packages that are not installed ({error}): pip install {engine.packages}"
        ) from error
