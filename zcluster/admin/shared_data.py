"""Read the parts of a status that are in etcd and NATS, for a cluster that keeps its data there."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from zcluster.admin.report import Stored
from zcluster.api import Client
from zcluster.config import ClusterSpec
from zcluster.errors import Error
from zcluster.status import overview
from zcluster.status.shared_data import SharedData
from zcluster.system import receipt_ledger
from zcluster.text.addresses import hide_secrets

if TYPE_CHECKING:
    from zcluster.adapters.etcd.threads import EtcdBackend

ANSWER_S: Final = 5.0


def read_shared_data(spec: ClusterSpec, *, has_leader: bool) -> Stored:
    """Ask etcd, NATS and the cluster's own nodes. The failure of one does not hide what the others say."""
    try:
        client = Client(spec)
    except Error as error:
        return Stored(shared_data=SharedData(kv_error=str(error)))
    systems = client.systems
    shared = SharedData(kv=hide_secrets(systems.store.address), streams=hide_secrets(systems.streams.address) or None)
    queues = services = streams = receipts_bytes = None
    with client:
        try:
            etcd = cast("EtcdBackend", client.kv.backend)
            etcd.check_running()
            if usage := etcd.usage(ANSWER_S):
                shared.size_bytes, shared.quota_bytes, shared.compacted = usage
            queues = client.jobs.queues(timeout=ANSWER_S)
            ledger = client.kv.list(receipt_ledger.PREFIX, timeout=ANSWER_S)
            receipts_bytes = receipt_ledger.bytes_by_token(ledger.values()).total()
        except Error as error:
            shared.kv_error = str(error)
        try:
            shared.stream_count = len(client.streams(timeout=ANSWER_S)) if shared.streams else None
        except Error as error:
            shared.streams_error = str(error)
        if shared.stream_count is not None and not shared.kv_error:
            with suppress(Error):
                streams = overview.streams(client, ANSWER_S)
        if has_leader:
            with suppress(Error):
                services = overview.services(client, ANSWER_S)
    return Stored(queues, services, streams, shared_data=shared, receipts_bytes=receipts_bytes)
