"""The addresses that `connect` accepts, and the systems from which it builds a client.

    systems     the interface `System`, and its implementation for a zcluster cluster
    shared      the store and the streams of a cluster that was started with `up --kv`
    pool_task   the systems that `connect()` reaches in a task of a private pool
    job_store   the store that `connect()` reaches in a job on Dask or Ray

Not here: the code for PostgreSQL, Dask, Ray, etcd and NATS. It is in `zcluster.adapters`, which is imported when an
address needs it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, Literal, NamedTuple

from zcluster.errors import InvalidInput, NotSupported
from zcluster.text.addresses import hide_secrets


class Adapter(NamedTuple):
    """The description of an adapter.

    Attributes:
        name: the name of the system, for messages.
        example: an address, for messages.
        packages: the arguments of `pip install` that provide its dependencies.
        part: the part of a client that it provides.
        holds_streams: whether a store also provides the streams.
    """

    name: str
    example: str
    packages: str
    part: Literal["store", "tasks", "streams"]
    holds_streams: bool = False


_POSTGRES: Final = Adapter("PostgreSQL", "postgresql://host/database", "'psycopg[binary]'", "store", holds_streams=True)
ADAPTERS: Final = {
    "postgresql": _POSTGRES,
    "postgres": _POSTGRES,
    "dask": Adapter("Dask", "dask://host:8786", "distributed", "tasks"),
    "ray": Adapter("Ray", "ray://host:10001", "ray", "tasks"),
    "etcd": Adapter("etcd", "etcd://host:2379", "grpcio protobuf", "store"),
    "nats": Adapter("NATS", "nats://host:4222", "nats-py", "streams"),
}


def is_address(name: object) -> bool:
    """Return whether an argument of `connect` is an adapter's address, rather than a cluster's name or path."""
    return isinstance(name, str) and "://" in name


def adapter_for(address: str) -> Adapter:
    """Return the adapter for the scheme of an address.

    Raises:
        InvalidInput: No adapter has this scheme.
    """
    adapter = ADAPTERS.get(address.partition("://")[0])
    if adapter is None:
        examples = ", ".join(each.example for each in dict.fromkeys(ADAPTERS.values()) if each.part != "streams")
        raise InvalidInput(f"{hide_secrets(address)!r} is not a supported address; use one like {examples}")
    return adapter


def holds_streams(address: object) -> bool:
    """Return whether an argument of `connect` is the address of a store that also provides the streams."""
    adapter = ADAPTERS.get(str(address).partition("://")[0]) if is_address(address) else None
    return adapter is not None and adapter.holds_streams


def check_stream_address(address: object, store: object = None) -> None:
    """Check the argument `streams` of `connect`, beside the argument that names the `store`.

    Raises:
        InvalidInput: It is not an address of NATS, or the store has streams of its own.
    """
    if holds_streams(store):
        raise InvalidInput(f"{adapter_for(str(store)).name} holds the streams too: give no other address for them")
    adapter = ADAPTERS.get(str(address).partition("://")[0]) if is_address(address) else None
    if adapter is None or adapter.part != "streams":
        raise InvalidInput(f"streams= takes the address of NATS, such as {ADAPTERS['nats'].example}")


@contextmanager
def needs(adapter: Adapter) -> Iterator[None]:
    """Wrap the imports of an adapter's packages.

    Raises:
        NotSupported: An import has failed. The message says what to install.
    """
    try:
        yield
    except ImportError as error:
        raise NotSupported(
            f"{adapter.name} needs packages that are not installed ({error}): pip install {adapter.packages}"
        ) from error
