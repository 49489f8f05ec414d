"""Deleting the data and the signals of jobs whose record is gone, as steps. See `retention` for how they arise."""

from collections.abc import Container
from functools import partial
from typing import Any, Final

from zcluster.client.steps import EitherKV, Steps
from zcluster.errors import Busy, TooLarge
from zcluster.jobs.calls.overview import listing, read
from zcluster.jobs.model import records, retention
from zcluster.jobs.model.records import QueueKeys

PAGE: Final = 2_000
BATCH: Final = 25


def delete_all(keys: QueueKeys, alive: Container[str]) -> Steps[bool]:
    """Delete the leftovers of a queue, and return whether there were any. The REFs in `alive` are not looked up."""
    has_found = False
    after = None
    while page := (yield from listing(keys.signals, after, PAGE)):
        refs = list(dict.fromkeys(key[len(keys.signals) :].partition("/")[0] for key in page))
        gone = []
        for ref in refs:
            if ref not in alive and (yield from _is_gone(keys, ref)):
                gone.append(ref)
        yield from delete(keys, gone)
        has_found = has_found or bool(gone)
        after = max(*page, keys.signal(refs[-1], "\U0010ffff"))  # after all signals of the last job
    return has_found


def _is_gone(keys: QueueKeys, ref: str) -> Steps[bool]:
    """Return whether a job no longer exists. An unreadable record counts as the job."""
    job_id = records.id_of(ref)
    value = yield from read(keys.jobs + job_id)
    if value is None:
        return True
    record = records.JOB.try_read(value)
    return record is not None and records.reference(job_id, record.created) != ref


def delete(keys: QueueKeys, refs: list[str]) -> Steps[None]:
    """Delete the leftovers of jobs: BATCH of them in one transaction, or else a prefix at a time."""
    for start in range(0, len(refs), BATCH):
        prefixes = [prefix for ref in refs[start : start + BATCH] for prefix in retention.leftover_prefixes(keys, ref)]
        try:
            yield partial(_delete_together, prefixes)
        except Busy, TooLarge:
            for prefix in prefixes:
                yield partial(_delete_alone, prefix)


def _delete_together(prefixes: list[str], kv: EitherKV, timeout: float) -> Any:
    transaction = kv.transaction()
    for prefix in prefixes:
        transaction.delete_prefix(prefix)
    return transaction.commit(timeout)


def _delete_alone(prefix: str, kv: EitherKV, timeout: float) -> Any:
    return kv.delete_prefix(prefix, timeout=timeout)
