"""The file in which the gateway's process publishes its counts of requests, for `status` and the metrics."""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster.system.run_files import write_file

FILE: Final = "run/gateway.requests"


class RequestCount(msgspec.Struct):
    """The requests with one method, route and status.

    Attributes:
        route: the template of the path; empty if no route has matched.
        buckets: the counts by the time until the answer began, for the bounds of `histogram.REQUESTS_MS`.
        sum_ns: the sum of those times.
    """

    method: str
    route: str
    status: int
    count: int
    buckets: list[int]
    sum_ns: int


class _Published(msgspec.Struct):
    pid: int
    counts: list[RequestCount]


def write(directory: Path, pid: int, counts: list[RequestCount]) -> None:
    with suppress(OSError):  # a full disk must not stop the gateway, and the next write has these counts too
        write_file(directory / FILE, msgspec.json.encode(_Published(pid, counts)))


def read(directory: Path, pid: int | None) -> list[RequestCount]:
    """Return the counts of the gateway's process with this pid. The file may be that of an earlier one."""
    try:
        published = msgspec.json.decode((directory / FILE).read_bytes(), type=_Published)
    except OSError, msgspec.DecodeError:
        return []
    return published.counts if published.pid == pid else []
