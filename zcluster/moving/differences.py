"""The differences between a backup and its copy in a shared backend, and the messages about them. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from zcluster.base.text.formatting import plural
from zcluster.jobs.model import records
from zcluster.machines.streams.records import RetentionChange
from zcluster.moving.contents import Contents, SavedStream
from zcluster.streams.groups import layout

AGE_S_MIN: Final = 0.1
"""The shortest `max_age` that NATS takes."""


def retention_in_nats(stream: SavedStream, size_bytes: int) -> RetentionChange:
    """Return the closest retention that removes none of a stream's records, which take `size_bytes` in NATS."""
    head = stream.head
    retention = RetentionChange(max_age=None, max_bytes=None)
    if head.until_consumed:  # without that condition, its limits would remove records that no group has read
        return retention
    if head.max_age_ms:
        retention["max_age"] = max(AGE_S_MIN, head.max_age_ms / 1000)
    if head.max_bytes and head.max_bytes < size_bytes:
        retention["max_bytes"] = size_bytes + max(0, head.max_bytes - stream.size_bytes)
    elif head.max_bytes:
        retention["max_bytes"] = head.max_bytes
    return retention


def of_keys(contents: Contents, old_revision: int, new_revision: int) -> Iterator[str]:
    """Name what changes for the keys in etcd."""
    yield (
        f"Revisions and fencing tokens are etcd's, now {new_revision:,}; the backup ends at {old_revision:,}. Reset "
        "the fencing tokens, ETags and watch positions that your programs have saved."
    )
    if count := sum(bool(pair.ttl_s) for pair in contents.pairs):
        yield (
            f"For {plural(count, 'key')}, the time left has become the ttl, rounded up to whole seconds. "
            "To get the original one again, pass it to renew()."
        )
    yield "A restart or an election of etcd starts every ttl again, so a key can outlive its ttl by far."
    yield "A transaction has at most 128 operations and 1.5 MiB, unless etcd's flags allow more."
    yield from of_leases(contents.leased_keys)


def of_leases(leased_keys: Sequence[str]) -> Iterator[str]:
    if leased_keys:
        example = min(leased_keys, key=lambda key: key.startswith("zcluster/"))
        yield (
            f"Leases have ended, so locks are free. That leaves out {plural(len(leased_keys), 'key')}, "
            f"such as {example!r:.200}."
        )
    if any(key.startswith((records.ROOT, layout.ROOT)) for key in leased_keys):
        yield "Job runners or consumers were running during the backup. What they have done since will be done again."


def of_streams(contents: Contents, retentions: Mapping[str, RetentionChange]) -> Iterator[str]:
    """Name what changes for the streams in NATS. `retentions` lacks the streams that it refuses."""
    if contents.streams:
        yield "Records keep their offsets, but have the time of the restore, from which max_age counts."
        yield "NATS has no append in a transaction, no append_all of several records, and no replay of dead letters."
    for stream in contents.streams:
        head = stream.head
        max_bytes = retentions.get(head.name, {}).get("max_bytes")
        if head.until_consumed and not head.name.startswith(layout.REPLAYS_ROOT):
            yield f"Stream {head.name!r} now keeps all records, because NATS has no until_consumed. Trim or limit it."
        elif max_bytes == head.max_bytes:
            yield f"Stream {head.name!r} holds fewer records within its max_bytes, because NATS counts their headers."
        elif max_bytes:
            yield (
                f"The max_bytes of stream {head.name!r} has risen from {head.max_bytes:,} to {max_bytes:,}, because "
                "NATS counts the records' headers."
            )
