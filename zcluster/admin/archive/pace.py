"""How much the archiver asks of its target beyond the uploads. Requests to S3 cost money, and reads take longer.

In 30 days, an archive in S3 makes about this many requests:

                                        PUT         LIST      GET         DELETE
    idle                                43,000      86,000    88,000      0
    always writing, up to 0.8 MB/s      1,040,000   120,000   1,700,000   520,000
"""

from typing import Final, NamedTuple

from zcluster.admin.archive.target import Target
from zcluster.base.backoff import backoff

RETRY_MS: Final = 1000
SHORT_OUTAGE_RETRY_MS: Final = 8000


class Pace(NamedTuple):
    """The limits for one kind of target.

    Attributes:
        audit_ms: the time between two audits, for each thousand objects of the history.
        read_bytes, read_objects: what is read back in that time, on average.
        final_bytes: what is read back before the archiver finishes.
        retry_ms_max: the longest pause between two attempts at a failing target.
    """

    audit_ms: int
    read_bytes: int
    read_objects: int
    final_bytes: int
    retry_ms_max: int

    def retry_ms(self, failures: int, outage_ms: int) -> int:
        """Return the pause after so many failures in a row. It exceeds 8 s only as a tenth of a long outage.

        >>> [S3.retry_ms(*outage) for outage in [(1, 0), (3, 3000), (9, 50_000), (30, 300_000), (99, 9_000_000)]]
        [1000, 4000, 8000, 30000, 60000]
        """
        return backoff(RETRY_MS, failures - 1, min(self.retry_ms_max, max(SHORT_OUTAGE_RETRY_MS, outage_ms // 10)))


S3: Final = Pace(audit_ms=60_000, read_bytes=1 << 20, read_objects=16, final_bytes=8 << 20, retry_ms_max=60_000)
DIRECTORY: Final = Pace(audit_ms=10_000, read_bytes=4 << 20, read_objects=64, final_bytes=128 << 20, retry_ms_max=2000)


def pace_of(target: Target) -> Pace:
    return S3 if "://" in target.address else DIRECTORY
