"""Notice that a group's offsets stand for other records, because its stream went back to an older copy.

That can happen only where the streams are in another system than the keys. There each position holds the time of the
newest record that its partition has fetched. A record that replaces a lost one is appended later, and so is newer.
"""

from contextlib import suppress

from zcluster.client.steps import Steps
from zcluster.errors import Compacted
from zcluster.machines.streams.records import Page, milliseconds_of, time_of
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups.layout import GroupState, Keys, Witness
from zcluster.streams.groups.partition import Partition


def newest_ms(backend: StreamBackend, page: Page) -> int:
    """Return the time that a position should hold once it has fetched this page, or 0 if it needs none."""
    if not backend.is_restored_apart or not page.records:
        return 0
    return milliseconds_of(max(record.time for record in page.records))


def begin(backend: StreamBackend, partition: Partition, state: GroupState) -> None:
    """Give a partition that was just taken its cursor, and the witnesses that it has to check."""
    partition.history_id = backend.history_id(state.keys.stream)
    partition.skip_to(state.offsets[partition.number], state.witness)
    if not backend.is_restored_apart:  # the group may have been moved here from a system that is
        partition.seen_ms = 0
        partition.unchecked.clear()
        return
    partition.unchecked.add(Witness(partition.position.offset, partition.position.seen_ms))
    if state.settings.witness is not None:
        partition.unchecked.add(state.settings.witness)
        if partition.cursor <= state.settings.witness.offset:
            partition.seen_ms = max(partition.seen_ms, state.settings.witness.seen_ms)


def check(backend: StreamBackend, state: GroupState, partitions: list[Partition], timeout: float) -> Steps[None]:
    """Check the witnesses of these partitions.

    Raises:
        Compacted: The stream has other records than the group has committed.
    """
    for witness in sorted({witness for partition in partitions for witness in partition.unchecked}, reverse=True):
        yield from _check_witness(backend, state.keys, state.settings.stream_id, witness, timeout)
        for partition in partitions:
            partition.unchecked.discard(witness)


def _check_witness(backend: StreamBackend, keys: Keys, stream_id: int, witness: Witness, timeout: float) -> Steps[None]:
    """Raise Compacted if the record below the witness's offset is lost or replaced. Name the offset to go on from."""
    if not witness.seen_ms:
        return
    with suppress(Compacted):  # the offset is beyond the end
        if (yield from backend.time_before(keys.stream, witness.offset, stream_id, timeout)) <= witness.seen_ms:
            return
    try:
        page = yield from backend.fetch(keys.stream, time_of(witness.seen_ms + 1), stream_id, 0, timeout)
        replaced_from = page.start
    except Compacted as error:  # all records that are left are new
        replaced_from = error.first
    stream = yield from backend.info(keys.stream, timeout)
    raise Compacted(
        text=f"{keys} has reached offset {witness.offset}, but the stream has lost its newest records, as in a "
        f"restore from an older copy. To go on with the records since then, call group.seek({replaced_from})",
        first=stream.first,
        end=stream.end,
    )
