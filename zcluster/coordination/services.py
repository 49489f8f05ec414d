"""Service discovery: `client.register` and `client.services`.

`instances` has the keys and their rules, and `registry` keeps the registrations of a process alive.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType
from typing import TYPE_CHECKING

from zcluster.client.requests import text
from zcluster.client.shield import shielded
from zcluster.client.steps import Steps, next_state, run
from zcluster.coordination.arguments import HasKV, check_client
from zcluster.coordination.instances import Instance
from zcluster.coordination.queue import path
from zcluster.coordination.registry import Record

if TYPE_CHECKING:
    from zcluster.client.interface import StoreClient


class Registration:
    """An entry in a service's list, until it or its client is closed or its process ends. A context manager.

    The entry stays if no variable refers to the registration or its client. It disappears if the process does not run
    or cannot reach the cluster for `ttl` seconds, and returns when the process has recovered and the name is free.

    A later registration of the name replaces this one. If that has another client and the same address, this one
    returns within about a second of its end. But if the garbage collector has freed this registration and its client,
    it ends for good when the process registers its name again. Without a name, the same address counts as a repeat.

    An entry that is deleted from the store stays deleted, until the registration loses its lease. A replaced one stays
    replaced if `key_bytes_max` is below 77, `transaction_ops_max` below 6 or `lease_keys_max` below 3.
    """

    def __init__(self, client: StoreClient, service: str, address: str, ttl: float, name: str | None) -> None:
        check_client(client, "register")
        self.service = service
        self.address = text(address, "an address")
        name = None if name is None else text(name, "a name")
        instance = Instance(client.kv, service, self.address, ttl, name)
        self.name = instance.name
        self._client = client  # the program may keep only this handle
        self._record = Record(instance, client)

    @shielded
    def close(self) -> None:
        """Remove the entry at once. If the cluster is unreachable, it expires with its ttl. Idempotent."""
        self._record.close()

    def __enter__(self) -> Registration:
        return self

    @shielded
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Services(dict[str, str]):
    """A mapping from name to address of the instances that were alive at the time of the query."""

    def __init__(self, client: HasKV, service: str) -> None:
        check_client(client, "services")
        self._client = client
        self._prefix = path("service", service)
        super().__init__(run(client.kv, self._living()))

    def watch(self) -> Iterator[dict[str, str]]:
        """Yield the live instances now and after every change, without end."""
        last = None
        while True:
            last = run(self._client.kv, next_state(self._prefix, self._living, last))
            yield dict(last)

    def _living(self) -> Steps[dict[str, str]]:
        return read_instances(self._prefix)


def read_instances(prefix: str) -> Steps[dict[str, str]]:
    """Return the address of each instance, by name, of the service whose keys begin with `prefix`."""
    entries = yield lambda kv, seconds: kv.list(prefix, consistency="cached", timeout=seconds)
    return {key.removeprefix(prefix): address.decode() for key, address in entries.items()}
