"""Read the parts of a status that are in PostgreSQL, or in etcd and NATS, after `up --kv`."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from zcluster.adapters.nats.address import parse
from zcluster.adapters.nats.health import server_error
from zcluster.admin.report import Stored
from zcluster.admin.status import overview
from zcluster.admin.status.records import GroupStatus
from zcluster.admin.status.shared_data import SharedData
from zcluster.api import Client
from zcluster.base.text.addresses import hide_secrets
from zcluster.config import ClusterSpec
from zcluster.errors import Error, InvalidInput
from zcluster.system import receipt_ledger

if TYPE_CHECKING:
    from zcluster.adapters.etcd.threads import EtcdBackend
    from zcluster.adapters.postgres.backend import PostgresBackend

ANSWER_S: Final = 5.0
PROBE_S: Final = 2.0
"""A server that is silent for this long is reported. All are asked at once, while the data is read."""
PROBES_MAX: Final = 16

Probes = dict[str, Future[str | None]]


def read_shared_data(spec: ClusterSpec, *, has_leader: bool) -> Stored:
    """Ask the servers and the cluster's own nodes. The failure of one does not hide what the others say."""
    try:
        client = Client(spec)
    except Error as error:
        return Stored(shared_data=SharedData(kv_error=str(error)))
    systems = client.systems
    shared = SharedData(kv=hide_secrets(systems.store.address), streams=hide_secrets(systems.streams.address) or None)
    queues = services = streams = receipts_bytes = None
    with client, ThreadPoolExecutor(PROBES_MAX, "zcluster-probe") as pool:
        etcd_probes: Probes = {}
        nats_probes = {} if shared.is_postgres else _probe_nats(pool, systems.streams.address)
        try:
            if shared.is_postgres:
                _read_postgres(cast("PostgresBackend", client.kv.backend), shared)
            else:
                etcd = cast("EtcdBackend", client.kv.backend)
                etcd_probes = _probe(pool, etcd.targets, etcd.server_error)
                _read_etcd(etcd, shared)
            queues = client.jobs.queues(timeout=ANSWER_S)
            ledger = client.kv.list(receipt_ledger.PREFIX, timeout=ANSWER_S)
            receipts_bytes = receipt_ledger.bytes_by_token(ledger.values()).total()
        except Error as error:
            shared.kv_error = str(error)
        if shared.kv_error and systems.streams is systems.store:
            shared.streams_error = shared.kv_error
        elif shared.streams:
            try:
                shared.stream_count = len(client.streams(timeout=ANSWER_S))
            except Error as error:
                shared.streams_error = str(error)
        groups: list[GroupStatus] | None = None if shared.streams else []
        if shared.stream_count is not None and not shared.kv_error:
            with suppress(Error):
                streams = overview.streams(client, ANSWER_S)
                groups = overview.groups(client, ANSWER_S)
        if has_leader:
            with suppress(Error):
                services = overview.services(client, ANSWER_S)
        shared.kv_down, shared.streams_down = _errors(etcd_probes), _errors(nats_probes)
    return Stored(queues, services, streams, shared, receipts_bytes, groups, was_asked=True)


def _read_postgres(postgres: PostgresBackend, shared: SharedData) -> None:
    postgres.check_running(ANSWER_S)
    health = postgres.health(ANSWER_S)
    shared.size_bytes, shared.durable = health.size_bytes, health.is_durable
    if health.went_back_at is not None:
        shared.went_back_seconds = max(0, int(time.time() - health.went_back_at))


def _read_etcd(etcd: EtcdBackend, shared: SharedData) -> None:
    etcd.check_running()
    if usage := etcd.usage(ANSWER_S):
        shared.size_bytes, shared.quota_bytes, shared.compacted = usage


def _probe(pool: Executor, servers: Sequence[str], ask: Callable[[str, float], str | None]) -> Probes:
    """Start to ask each server. A single one needs no probe: its system is unusable without it."""
    if len(servers) == 1:
        return {}
    return {server: pool.submit(ask, server, PROBE_S) for server in servers}


def _probe_nats(pool: Executor, text: str) -> Probes:
    try:
        address = parse(text)
    except InvalidInput:  # there is none, or `streams_error` reports it
        return {}
    return _probe(pool, address.targets, partial(server_error, address))


def _errors(probes: Probes) -> dict[str, str]:
    return {server: error for server, probe in probes.items() if (error := probe.result())}
