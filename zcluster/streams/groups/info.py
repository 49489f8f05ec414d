"""The description of a group, for programs, the command line, the dashboard and the metrics."""

from collections.abc import Iterator
from typing import NamedTuple

from zcluster.machines.streams.records import StreamInfo
from zcluster.streams.groups.layout import GroupState, Position
from zcluster.streams.groups.partition import DIED, MEMBER_LOST


class PartitionInfo(NamedTuple):
    """One partition of a group.

    Attributes:
        offset: All of the partition's records below this offset are committed.
        member: The name of the member that holds it, or None.
    """

    number: int
    offset: int
    member: str | None


class Blocked(NamedTuple):
    """A record that has used up its attempts. Its partition waits until it is committed or goes to the dead letters.

    Attributes:
        attempts: How often it has failed. 0 means that the record is not at fault: its consumer has met NotSupported,
            keeps returning without a commit, or has stopped the partition (see `Group.resume`).
        error: The reason for its last failure.
    """

    partition: int
    offset: int
    attempts: int
    error: str


def explain_block(record: Blocked) -> str:
    """Return why a partition waits, as a clause that ends with the error."""
    if not record.attempts:
        return f"it waits at offset {record.offset}: {record.error}"
    return f"the record at offset {record.offset} fails: {record.error}"


class GroupInfo(NamedTuple):
    """The description of a consumer group.

    Attributes:
        lag: The number of records that the group has not committed, including replayed letters. If `compacted`,
            at most those that are left.
        offset: The group has committed all records below this offset.
        members: The names of the live members: each one's program and process id.
        compacted: The stream has dropped records that the group has not read. See `Group.skip_lost`.
    """

    name: str
    stream: str
    lag: int
    offset: int
    members: list[str]
    partitions: list[PartitionInfo]
    blocked: list[Blocked]
    compacted: bool


def describe(state: GroupState, stream: StreamInfo) -> GroupInfo:
    """Describe a group. One that does not exist on this stream has no partitions, and all records ahead of it."""
    if not state.belongs_to(stream.id):
        return GroupInfo(state.keys.group, stream.name, stream.end - stream.first, stream.first, [], [], [], False)
    names: dict[int | None, str] = {member_id: member.name for member_id, member in state.members.items()}
    blocked = [
        _blocked(number, position, has_holder=state.holders[number] is not None)
        for number, position in enumerate(state.positions)
    ]
    blocked += (stop for source in state.sources for stop in stops(source))
    offsets = [
        position.unconfirmed[0] if position.doubted and position.unconfirmed else offset
        for position, offset in zip(state.positions, state.offsets, strict=True)
    ]
    done = state.done - state.doubted
    return GroupInfo(
        name=state.keys.group,
        stream=stream.name,
        lag=max(0, stream.end - max(done, stream.first)) + state.replay_lag,  # `stream` may be the older reading
        offset=min(offsets),
        members=sorted(names.values()),
        partitions=[
            PartitionInfo(number, offset, names.get(state.holders[number])) for number, offset in enumerate(offsets)
        ],
        blocked=[record for record in blocked if record is not None],
        compacted=min(state.offsets) < stream.first,
    )


def stops(state: GroupState) -> Iterator[Blocked]:
    """Describe the partitions that are stopped, or will be once a member takes them."""
    for number, position in enumerate(state.positions):
        if position.doubted and position.unconfirmed and (position.error or state.holders[number] is None):
            first, last = position.unconfirmed
            if state.keys.owner is not None:
                first, last = -1 - first, -1 - last
            text = (
                f"offsets {first} to {last} of partition {number} may be handled only in part. Check them, and see "
                "`zcluster help streams resume`; a transaction with through=batch[-1] would not stop there. "
                f"The cause: {position.error or MEMBER_LOST}"
            )
            yield Blocked(number, first, 0, text)


def _blocked(number: int, position: Position, *, has_holder: bool) -> Blocked | None:
    """Describe the record at a partition's position if it holds the partition up; otherwise return None.

    A try that a live member is still making does not count.
    """
    if position.doubted:
        return None
    if position.unsupported:
        return Blocked(number, position.offset, 0, position.unsupported)
    undecided = position.running and has_holder
    if position.tries - undecided < 1 or position.attempts - undecided < position.limit:
        return None
    error = DIED if position.running and not has_holder else position.error
    return Blocked(number, position.offset, position.attempts - undecided, error)
