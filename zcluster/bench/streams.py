"""The workload of `bench streams`: append batches to a scratch stream, then read it from the start."""

from __future__ import annotations

import random
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster.bench.loops import Load, OnProgress, Result, keeping_result, run_load
from zcluster.bench.scratch import scratch_stream
from zcluster.bench.workload import run_settings
from zcluster.errors import InvalidInput

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.streams.blocking import Stream

KEPT_BYTES: Final = 256 << 20
"""The retention of the scratch stream, so that a long run does not take the room of the cluster's own streams."""
RECORD_OVERHEAD_BYTES: Final = 32
BATCH_BYTES_MAX: Final = 8 << 20
BATCH_RECORDS_MAX: Final = 100_000


class StreamWork(msgspec.Struct, frozen=True, kw_only=True):
    """Appends of `batch` records, each of `record_size` random bytes, to a stream that keeps `kept_bytes`."""

    record_size: int = 256
    batch: int = 100
    kept_bytes: int = KEPT_BYTES

    @property
    def request_bytes(self) -> int:
        return self.batch * (self.record_size + RECORD_OVERHEAD_BYTES)

    def check(self, record_bytes_max: int) -> StreamWork:
        """Check the sizes against the cluster's limits, and return this work.

        Raises:
            InvalidInput: Every append would be refused.
        """
        if not 0 <= self.record_size <= record_bytes_max:
            raise InvalidInput(f"value size must be from 0 to {record_bytes_max}, the cluster's record_bytes_max")
        batch_max = max(1, min(BATCH_RECORDS_MAX, BATCH_BYTES_MAX // max(1, self.record_size)))
        if not 1 <= self.batch <= batch_max:
            raise InvalidInput(f"with records of this size, batch must be from 1 to {batch_max}, not {self.batch}")
        return self


def stream_settings(client: Client, load: Load, work: StreamWork) -> dict[str, Any]:
    """Return the settings that the figures of `run_streams` depend on.

    Raises:
        InvalidInput: The record size or the batch is outside its limits.
    """
    work.check(client.spec.settings.record_bytes_max)
    return run_settings(client, load, record_size=work.record_size, batch=work.batch)


def run_streams(client: Client, load: Load, work: StreamWork, on_progress: OnProgress | None = None) -> Result:
    """Measure appends under a load, and then one reader. The stream is deleted at the end, also after Ctrl-C.

    A batch is one operation. The result's `rates` are the records and bytes per second, appended and read.

    Raises:
        InvalidInput: The load or the work is invalid.
        Error: The stream cannot be created. Failed appends are counted, not raised.
    """
    settings = stream_settings(client, load.check(), work)
    generator = random.Random(1)
    batch = [generator.randbytes(work.record_size) for _ in range(work.batch)]
    appends = None
    with keeping_result(lambda: appends), scratch_stream(client) as stream:
        stream.configure(max_bytes=work.kept_bytes)
        append_all = client.aio.stream(stream.name).append_all
        appends = run_load("streams", load, lambda: append_all(batch), settings, on_progress)
        stream.configure(max_bytes=None)  # retention must not overtake the reader
        read_per_s = _read_rate(stream, load.duration_s)
    appended_per_s = appends.throughput_per_s * work.batch
    rates = {
        "records_per_s": appended_per_s,
        "bytes_per_s": appended_per_s * work.record_size,
        "read_records_per_s": read_per_s,
        "read_bytes_per_s": read_per_s * work.record_size,
    }
    return msgspec.structs.replace(appends, rates={name: round(rate, 1) for name, rate in rates.items()})


def _read_rate(stream: Stream, seconds_max: float) -> float:
    """Return the records per second of one reader, which stops at the stream's end or after `seconds_max`."""
    began = time.perf_counter()
    page = stream.fetch()
    count = len(page.records)
    while (start := page.start + len(page.records)) < page.end and time.perf_counter() - began < seconds_max:
        page = stream.fetch(start)
        count += len(page.records)
    return count / (time.perf_counter() - began)


def rates_table(rates: dict[str, float]) -> str:
    """Format the rates of `run_streams`."""
    lines = []
    for label, prefix in (("appended", ""), ("read back", "read_")):
        records, megabytes = rates[f"{prefix}records_per_s"], rates[f"{prefix}bytes_per_s"] / 1e6
        lines.append(f"{label:<10} {records:,.0f} records/s · {megabytes:,.1f} MB/s")
    return "\n".join(lines)
