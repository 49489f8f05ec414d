"""`Publisher`: keeps a keeper's record and figures in the store, through outages and the loss of its lease."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.errors import Closed, Error
from zcluster.services import records
from zcluster.services.records import ServiceFigures, ServiceRecord

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV
    from zcluster.client.kv.lease import Lease

TTL_S: Final = 10.0
FIGURES_S: Final = 0.5
"""The least time between two writes that change only the figures."""
WRITE_S: Final = 2.0


class Publisher:
    """For one thread. `on_lost` is called in another when everything must be published again.

    Attributes:
        is_current: the store has what `publish` was last given.
    """

    def __init__(self, kv: KV, keeper: str, on_lost: Callable[[], object]) -> None:
        self.is_current = False
        self._kv = kv
        self._keeper = keeper
        self._on_lost = on_lost
        self._lease: Lease | None = None
        self._rank = 0
        self._record: ServiceRecord | None = None
        self._figures: ServiceFigures | None = None
        self._written_at = 0.0
        self._error: Error | None = None

    def read_records(self, timeout_s: float = 10) -> list[ServiceRecord]:
        """Return the records of all keepers.

        Raises:
            Error: The store has failed or has not answered.
        """
        return list(records.decode_all(self._kv.list(records.REPLICAS, timeout=timeout_s).values(), ServiceRecord))

    def publish(self, record: ServiceRecord, figures: ServiceFigures, now: float) -> None:
        """Try to store both, with a rank for the record. Call it again until `is_current`.

        Raises:
            Closed: The client has been closed.
        """
        if self._lease is not None and not self._lease.alive:
            self._lease = self._record = self._figures = None
        if record != self._record or (figures != self._figures and now >= self._written_at + FIGURES_S):
            try:
                self._write(record, figures)
            except Closed:
                raise
            except Error as error:
                self._record, self._error = None, error  # the write may have been applied
            else:
                self._record, self._figures, self._written_at, self._error = record, figures, now, None
        self.is_current = (record, figures) == (self._record, self._figures)

    @property
    def has_record(self) -> bool:
        """Whether the store has the latest record, even if the figures are behind."""
        return self._record is not None

    def check(self) -> None:
        """Raise the error of the latest write, if it has failed."""
        if self._error is not None:
            raise self._error

    def _write(self, record: ServiceRecord, figures: ServiceFigures) -> None:
        if self._lease is None:
            self._lease = self._kv.lease(TTL_S, timeout=WRITE_S)
            self._lease.on_lost(self._on_lost)
        if record.state == "serving" and not self._rank:
            self._rank = 1 + max((other.rank for other in self.read_records(WRITE_S)), default=0)
        self._kv.put(records.FIGURES + self._keeper, msgspec.json.encode(figures), lease=self._lease, timeout=WRITE_S)
        if record != self._record:
            value = msgspec.json.encode(msgspec.structs.replace(record, rank=self._rank))
            self._kv.put(records.REPLICAS + self._keeper, value, lease=self._lease, timeout=WRITE_S)

    def close(self) -> None:
        """Remove both. If the store is unreachable, they expire."""
        if self._lease is not None:
            with suppress(Error):
                self._lease.revoke(timeout=WRITE_S)
