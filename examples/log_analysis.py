"""Analyse web server logs with `map_reduce`: the requests, errors and slowest response of each page.

The workers read the files themselves, and the shuffle goes through the disk, so the logs may be larger than memory.
"""

import gzip
import random
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import zcluster

PAGES = {"/": 50, "/prices": 20, "/blog": 15, "/contact": 10, "/jobs": 5}
REQUESTS_A_DAY = 1_000


class Traffic(NamedTuple):
    requests: int
    errors: int
    slowest_ms: int


def write_logs(directory: Path) -> Counter[str]:
    """Write a week of logs, the older ones compressed. Return the true number of requests for each page."""
    requests: Counter[str] = Counter()
    for day in range(7):
        pages = random.choices(list(PAGES), list(PAGES.values()), k=REQUESTS_A_DAY)
        statuses = random.choices([200, 404, 500], [95, 4, 1], k=REQUESTS_A_DAY)
        text = "".join(
            f'10.0.0.{random.randrange(256)} "GET {page} HTTP/1.1" {status} {random.expovariate(1 / 40):.0f}\n'
            for page, status in zip(pages, statuses, strict=True)
        ).encode()
        if day:
            (directory / f"access.log.{day}.gz").write_bytes(gzip.compress(text))
        else:
            (directory / "access.log").write_bytes(text)
        requests.update(pages)
    return requests


def parse(line: str) -> Iterator[tuple[str, Traffic]]:
    _, _, page, _, status, milliseconds = line.split()
    yield page, Traffic(1, int(int(status) >= 500), int(milliseconds))


def summarize(page: str, parts: Sequence[Traffic]) -> Traffic:
    """Serves as the combiner too, because a summary of summaries is the summary of the whole."""
    return Traffic(
        sum(part.requests for part in parts), sum(part.errors for part in parts), max(part.slowest_ms for part in parts)
    )


with (
    tempfile.TemporaryDirectory() as directory,
    zcluster.LocalCluster(nodes=1, workers=2) as cluster,
    cluster.connect() as client,
):
    written = write_logs(Path(directory))
    logs = zcluster.lines(f"{directory}/access.log*")
    by_page = dict(client.map_reduce(parse, summarize, logs, combine=summarize, progress=True))

print(f"{'page':<9} {'requests':>9} {'errors':>7} {'slowest':>9}")
for page, traffic in sorted(by_page.items()):
    print(f"{page:<9} {traffic.requests:>9,} {traffic.errors:>7,} {traffic.slowest_ms:>6,} ms")
assert {page: traffic.requests for page, traffic in by_page.items()} == written
