"""An empty etcd and NATS for a restore."""

from __future__ import annotations

from typing import NamedTuple

import pytest

import zcluster
from tests.adapters.etcd_nodes import EtcdNodes
from tests.adapters.nats_servers import NatsServers
from zcluster import moving


class Interrupted(BaseException):
    """Ends a restore past all its handlers, as the death of its process would."""


class Target(NamedTuple):
    etcd: EtcdNodes
    nats: NatsServers
    client: zcluster.Client

    def restore(self, backup, **options) -> moving.Restored:
        return moving.restore(backup, self.etcd.address, streams=self.nats.address, **options)

    def interrupt(self, backup, during: str) -> None:
        def progress(work, done, total):
            if work == during:
                raise Interrupted

        with pytest.raises(Interrupted):
            self.restore(backup, progress=progress)


def start_target(stack, directory, *etcd_options, **nats_options) -> Target:
    etcd = stack.enter_context(EtcdNodes(directory, 1, *etcd_options))
    nats = stack.enter_context(NatsServers(directory, **nats_options))
    client = stack.enter_context(zcluster.connect(etcd.address, streams=nats.address))
    return Target(etcd, nats, emptied(client))


def emptied(client):
    client.kv.delete_prefix("")
    for info in client.streams(timeout=60):
        client.stream(info.name).delete()
    return client
