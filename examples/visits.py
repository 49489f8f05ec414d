"""Count the visits in a month of web server logs on all cores, with the totals in the store.

A task whose worker dies runs again, possibly after it has added its counts. Every visit is still counted once.
"""

import os
import random
import signal
import tempfile
from collections import Counter
from pathlib import Path

import zcluster

PAGES = {"/": 50, "/prices": 20, "/blog": 15, "/contact": 10, "/jobs": 5}
VISITS_A_DAY = 2_000


def write_logs(directory: Path) -> Counter[str]:
    """Write one log file per day. Return the true number of visits to each page."""
    visits: Counter[str] = Counter()
    for day in range(1, 31):
        pages = random.choices(list(PAGES), list(PAGES.values()), k=VISITS_A_DAY)
        lines = [f'10.0.{random.randrange(256)}.7 - - [{day:02}/Jun/2026] "GET {page} HTTP/1.1" 200' for page in pages]
        (directory / f"{day:02}.log").write_text("\n".join(lines))
        visits.update(pages)
    return visits


def count(log: Path) -> None:
    """Add one day to the totals, atomically and only once, however often this task runs."""
    run = client.kv.increment("runs")
    visits = Counter(line.split()[5] for line in log.read_text().splitlines())

    day = client.kv.transaction()
    day.compare(f"counted/{log.stem}", None)  # fails if an earlier run has counted this day
    day.put(f"counted/{log.stem}", b"yes")
    for page, number in visits.items():
        day.increment(f"visits{page}", number)
    day.commit()

    if run in (10, 20):
        os.kill(os.getpid(), signal.SIGKILL)  # the worst moment: the day is counted, but the result is lost


cores = os.cpu_count() or 1
with (
    tempfile.TemporaryDirectory() as directory,
    zcluster.LocalCluster(nodes=3, workers=-(-cores // 3)) as cluster,  # at least one worker per core
    cluster.connect() as client,
):
    written = write_logs(Path(directory))
    logs = sorted(Path(directory).iterdir())
    for done, _ in enumerate(client.map(count, logs, chunksize=1)):
        if done == 5:
            print(f"{cluster.kill('random')[0]} killed with its workers, in the middle of their tasks")

    counted = {key.removeprefix("visits"): int(number) for key, number in client.kv.list("visits/").items()}
    runs = int(client.kv.get("runs") or 0)

for page, number in sorted(counted.items()):
    print(f"{page:>9} {number:>8,}")
assert counted == written
assert runs > len(logs)
print(f"Workers died, so {len(logs)} days took {runs} runs; each of {sum(written.values()):,} visits was counted once.")
