"""The part of a status that concerns the servers of a cluster's data: PostgreSQL, or etcd and NATS. Pure."""

from typing import Final

from msgspec import Struct

from zcluster.base.problems import Fix, Problem
from zcluster.base.text.addresses import POSTGRES_PREFIXES

HISTORY_PERCENT: Final = 25
"""An etcd that has never been compacted only grows, so it is reported long before it is full."""
NEAR_PERCENT: Final = 80
FULL_PERCENT: Final = 99


class SharedData(Struct, kw_only=True):
    """The state of the servers. A figure is None if its system did not tell it.

    Attributes:
        kv, streams: the addresses without their secrets, which are equal for PostgreSQL; None if there is none, or
            it cannot be read.
        kv_error, streams_error: why the system cannot be used.
        kv_down, streams_down: server → why it does not serve, for an address that names several servers.
        size_bytes, quota_bytes: of the store, which includes its history. Only etcd has a quota; 0 means none.
        compacted: whether etcd has ever discarded history.
        durable: whether PostgreSQL syncs its writes to the disk.
        went_back_seconds: the time since a client last noticed that the store had lost acknowledged writes.
    """

    kv: str | None = None
    streams: str | None = None
    kv_error: str | None = None
    streams_error: str | None = None
    kv_down: dict[str, str] = {}
    streams_down: dict[str, str] = {}
    stream_count: int | None = None
    size_bytes: int | None = None
    quota_bytes: int | None = None
    compacted: bool | None = None
    durable: bool | None = None
    went_back_seconds: int | None = None

    @property
    def is_postgres(self) -> bool:
        """Whether PostgreSQL holds the keys and the streams. Otherwise they are in etcd and NATS."""
        return self.kv is not None and self.kv.startswith(POSTGRES_PREFIXES)


def explain_shared_data(shared: SharedData | None) -> tuple[list[Problem], list[Fix]]:
    """Return the problems of the servers, and their fixes."""
    if shared is None:
        return [], []
    if shared.is_postgres:
        reason = shared.kv_error or shared.streams_error
        return ([Problem("postgresql_unusable", facts={"reason": reason})] if reason else []), []
    errors = {"etcd_unusable": shared.kv_error, "nats_unusable": shared.streams_error}
    problems = [Problem(code, facts={"reason": reason}) for code, reason in errors.items() if reason]
    if shared.size_bytes is None and not shared.kv_error:
        problems.append(Problem("etcd_size_unknown"))
    if not shared.size_bytes or not shared.quota_bytes:
        return problems, []
    percent = 100 * shared.size_bytes // shared.quota_bytes
    if percent >= FULL_PERCENT:
        code = "etcd_full"
    elif percent >= NEAR_PERCENT:
        code = "etcd_near_full"
    elif percent >= HISTORY_PERCENT and not shared.compacted:
        code = "etcd_keeps_history"
    else:
        return problems, []
    problems.append(Problem(code, facts={"percent": percent, "quota_bytes": shared.quota_bytes}))
    fixes = [] if shared.compacted else [Fix("", first="compact_etcd")]
    if percent >= NEAR_PERCENT:
        fixes.append(Fix("", first="shrink_etcd"))
    return problems, fixes
