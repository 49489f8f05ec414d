"""Recipes (`client.steps`) that act on a whole group, whether or not the caller is one of its members.

Each reads the group's keys before it describes the stream. Stream ids never come back, so a group whose id differs from
the later description certainly belongs to a deleted stream.
"""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal

from msgspec.structs import replace

from zcluster.client.lookup import random_number
from zcluster.client.steps import CALL_S, EitherKV, Steps
from zcluster.errors import Compacted, Conflict, Error, InvalidInput, WrongType
from zcluster.host.platform import Life
from zcluster.machines.streams.records import StreamInfo, compacted
from zcluster.streams.arguments import checked_number
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import origins
from zcluster.streams.groups.blame import Host
from zcluster.streams.groups.info import GroupInfo, describe, stops
from zcluster.streams.groups.layout import (
    ROOT,
    GroupState,
    Keys,
    Position,
    Settings,
    Witness,
    encode,
    group_states,
    split,
    stream_prefix,
)

SeekTarget = int | datetime | Literal["start", "end"]
DELETED_AT_ONCE: Final = 100
"""Keys in one transaction, on any backend. The lowest limit is etcd's 128 operations."""


def _list(prefix: str) -> Steps[dict[str, bytes]]:
    return dict((yield lambda kv, seconds: kv.list(prefix, timeout=seconds)))


def read_state(keys: Keys) -> Steps[GroupState]:
    return GroupState(keys, (yield from _list(keys.prefix)))


def open_group(backend: StreamBackend, keys: Keys, partitions: int | None) -> Steps[GroupState]:
    """Create the stream and the group if needed, and give the group this number of partitions.

    Raises:
        Conflict: If the number differs and the group has members or a stopped partition.
    """
    while True:
        state = yield from read_state(keys)
        stream = yield from _existing_stream(backend, keys)
        if not state.belongs_to(stream.id):
            yield from _create(backend, state, stream, partitions or 1)
        elif partitions in (None, state.settings.partitions):
            return state
        else:
            _check_stopped(state, f"change its partitions from {state.settings.partitions} to {partitions}")
            for stop in (stop for source in state.sources for stop in stops(source)):
                raise Conflict(f"{keys} cannot change its partitions while one is stopped: {stop.error}")
            yield from _replace(backend, state, state.repartitioned(partitions or 1, random_number()))


def _existing_stream(backend: StreamBackend, keys: Keys) -> Steps[StreamInfo]:
    """Describe the group's stream, creating it first if it does not exist."""
    stream = yield from backend.info(keys.stream, CALL_S)
    return stream if stream.exists else (yield from backend.configure(keys.stream, {}, CALL_S))


def _create(backend: StreamBackend, state: GroupState, stream: StreamInfo, partitions: int) -> Steps[None]:
    """Try to create a group at the stream's first record. The caller reads the keys again to see the outcome."""
    settings = _starting_at(stream, stream.first, partitions)
    if (yield from _replace(backend, state, settings)):
        # Until this write, `until_consumed` did not wait for the group, so the stream's start may have moved.
        later = yield from backend.info(stream.name, CALL_S)
        if later.id == stream.id and later.first > stream.first:
            created = GroupState(state.keys, {**state.values, state.keys.settings: encode(settings)})
            yield from _replace(backend, created, _starting_at(later, later.first, partitions))


def _starting_at(stream: StreamInfo, offset: int, partitions: int) -> Settings:
    """Return settings of a new generation, in which all partitions start at `offset`."""
    return Settings(stream.id, random_number(), partitions, start=offset, done=offset)


def _replace(backend: StreamBackend, state: GroupState, settings: Settings) -> Steps[bool]:
    """Store new settings, unless they have changed or a member has joined since `state` was read."""
    keys = state.keys

    def write(kv: EitherKV, seconds: float) -> object:
        transaction = _if_unchanged(kv, state)
        transaction.put(keys.settings, encode(settings))
        backend.release(transaction, keys.stream, keys.group)
        for number in range(settings.partitions):
            backend.hold(transaction, keys.stream, settings.stream_id, keys.group, number, settings.start)
        return transaction.commit(seconds)

    return bool((yield write))


def _if_unchanged(kv: EitherKV, state: GroupState) -> Any:
    """Start a transaction that fails if the settings have changed or a member has joined since `state` was read."""
    transaction = kv.transaction()
    for key in (state.keys.settings, state.keys.joined):
        transaction.compare(key, state.values.get(key))
    return transaction


def _check_stopped(state: GroupState, action: str) -> None:
    """Raise Conflict if the group has members. `action` is what they prevent, for the message."""
    if state.members:
        names = ", ".join(sorted({member.name for member in state.members.values()}))
        raise Conflict(
            f"{state.keys} has members: {names}. Close them before you {action}; a member that was killed counts "
            "until its ttl has passed"
        )


def remove_dead_members(host: Host, keys: Keys) -> Steps[None]:
    """Delete the keys of the members whose processes are proven dead, as the end of their leases would later."""
    state = yield from read_state(keys)
    if keys.replay in state.values:
        yield from remove_dead_members(host, keys.replays)
    dead = {id_ for id_, member in state.members.items() if host.life_of_process(member.consumer) is Life.DEAD}
    if not dead or keys.settings not in state.values:
        return

    def delete_unchanged(key: str, kv: EitherKV, seconds: float) -> object:
        transaction = kv.transaction()
        transaction.compare(key, state.values[key])
        transaction.delete(key)
        return transaction.commit(seconds)

    held = [keys.holder(number) for number, holder in enumerate(state.holders) if holder in dead]
    for key in (*held, *map(keys.member, dead)):
        yield partial(delete_unchanged, key)


def release_for(keys: Keys, consumer: str) -> Steps[None]:
    """Give up the partitions of a member that was killed on purpose, so that its death counts against no record."""
    state = yield from read_state(keys)
    if keys.replay in state.values:
        yield from release_for(keys.replays, consumer)

    def release(number: int, kv: EitherKV, seconds: float) -> object:
        position, transaction = state.positions[number], kv.transaction()
        for key in (keys.settings, keys.position(number)):
            transaction.compare(key, state.values[key])
        released = replace(position, held=False, running=False, tries=position.tries - position.running)
        transaction.put(keys.position(number), encode(released))
        transaction.delete(keys.holder(number))
        return transaction.commit(seconds)

    for number, position in enumerate(state.positions if keys.settings in state.values else ()):
        if position.held and position.holder is not None and position.holder.consumer == consumer:
            yield partial(release, number)


def seek(backend: StreamBackend, keys: Keys, target: SeekTarget, partitions: int | None) -> Steps[int]:
    """Move all partitions to one offset, and return it. A missing group is created with `partitions`.

    Raises:
        Compacted: If the stream does not have that offset.
    """
    while True:
        state = yield from read_state(keys)
        stream = yield from _existing_stream(backend, keys)
        if isinstance(target, datetime):
            offset = (yield from backend.fetch(keys.stream, target, stream.id, 0, CALL_S)).start
        elif isinstance(target, str):
            offset = stream.first if target == "start" else stream.end
        elif stream.first <= target <= stream.end:
            offset = target
        else:
            raise compacted(keys.stream, target, stream.first, stream.end)
        count = state.settings.partitions if state.belongs_to(stream.id) else partitions or 1
        seen_ms = yield from backend.time_before(keys.stream, offset, stream.id, CALL_S)
        settings = replace(_starting_at(stream, offset, count), witness=Witness(offset, seen_ms) if seen_ms else None)
        if (yield from _replace(backend, state, settings)):
            return offset


def _move(backend: StreamBackend, state: GroupState, number: int, to: Position, kv: EitherKV, seconds: float) -> object:
    """Replace a partition's position, unless it or the settings have changed since `state` was read."""
    keys = state.keys
    transaction = kv.transaction()
    for key in (keys.settings, keys.position(number)):
        transaction.compare(key, state.values.get(key))
    transaction.put(keys.position(number), encode(to))
    backend.hold(transaction, keys.stream, state.settings.stream_id, keys.group, number, to.offset)
    return transaction.commit(seconds)


def resume(backend: StreamBackend, keys: Keys, partition: int, repeat: bool) -> Steps[int]:
    """Let a stopped partition go on, before or after its doubted records. Return their number, or 0 if it runs."""
    checked_number(partition, "partition")
    if not isinstance(repeat, bool):
        raise WrongType(f"repeat must be True or False, not {repeat!r}")
    while True:
        sources = (yield from read_state(keys)).sources
        stopped = [state for state in sources for stop in stops(state) if stop.partition == partition]
        if not stopped:
            return 0
        old = stopped[0].positions[partition]
        assert old.unconfirmed is not None and old.doubted is not None
        position = Position(old.generation, old.offset, old.done, seen_ms=old.seen_ms)
        if repeat:  # as suspects, so that the same failure does not stop the partition again
            first, last = old.unconfirmed
            position = replace(position, offset=first, done=old.done - old.doubted, suspect_until=last + 1)
        if (yield partial(_move, backend, stopped[0], partition, position)):
            return old.doubted


def skip_lost(backend: StreamBackend, keys: Keys) -> Steps[int]:
    """Move the partitions that are behind the stream's start up to it. Return the number of records that they lost."""
    while True:
        state = yield from read_state(keys)
        stream = yield from backend.info(keys.stream, CALL_S)
        if not state.belongs_to(stream.id) or min(state.offsets) >= stream.first:
            return 0
        with suppress(Compacted):  # the stream's start has moved again
            lost = stream.first - state.done + (yield from _count_committed(backend, state, stream))
            if (yield from _move_to_start(backend, state, stream.first, lost)):
                return lost


def _count_committed(backend: StreamBackend, state: GroupState, stream: StreamInfo) -> Steps[int]:
    """Count the committed records that the stream still has. Only reading them shows their partitions."""
    offset, stop, count = stream.first, min(state.highest, stream.end), 0
    while offset < stop:
        records = (yield from backend.fetch(stream.name, offset, stream.id, 0, CALL_S)).records[: stop - offset]
        waiting = zip(split(records, state.settings), state.offsets, strict=True)
        count += len(records) - sum(record.offset >= position for own, position in waiting for record in own)
        offset += len(records)
    return count


def _move_to_start(backend: StreamBackend, state: GroupState, first: int, lost: int) -> Steps[bool]:
    """Move the partitions one by one. The last one counts the lost records, so an interrupted call can be repeated."""
    behind = [number for number, offset in enumerate(state.offsets) if offset < first]
    for number in behind:
        old = state.positions[number]
        done = old.done + (lost if number == behind[-1] else 0)
        if not (yield partial(_move, backend, state, number, Position(old.generation, first, done))):
            return False
    return True


def delete(backend: StreamBackend, keys: Keys) -> Steps[bool]:
    """Delete a group, and return whether it existed.

    Raises:
        Conflict: If it has members.
    """
    while True:
        state = yield from read_state(keys)
        existed = state.belongs_to((yield from backend.info(keys.stream, CALL_S)).id)
        if existed:
            _check_stopped(state, "delete it")
        if (yield from _erase(backend, state)):
            return existed


def delete_orphans(backend: StreamBackend, stream: str) -> Steps[None]:
    """Delete the keys of the groups and origins of a deleted stream. A failure is harmless: they count as missing."""
    with suppress(Error):
        if states := group_states((yield from _list(stream_prefix(stream)))):
            stream_id = (yield from backend.info(stream, CALL_S)).id
            for state in states:
                if not state.belongs_to(stream_id):
                    yield from _erase(backend, state)
        yield from origins.prune(backend, stream)


def _erase(backend: StreamBackend, state: GroupState) -> Steps[bool]:
    """Delete the settings, which ends the group, and then its other keys unless it has been created again."""
    keys = state.keys

    def end(kv: EitherKV, seconds: float) -> object:
        transaction = _if_unchanged(kv, state)
        transaction.delete(keys.settings)
        backend.release(transaction, keys.stream, keys.group)
        return transaction.commit(seconds)

    def clean(leftovers: list[str], kv: EitherKV, seconds: float) -> object:
        transaction = kv.transaction()
        transaction.compare(keys.settings, None)
        for key in leftovers:
            transaction.delete(key)
        return transaction.commit(seconds)

    if not (yield end):
        return False
    if keys.replays.settings in state.values:
        yield from backend.delete(keys.replays.stream, CALL_S)
    leftovers = list(state.values)
    for start in range(0, len(leftovers), DELETED_AT_ONCE):
        yield partial(clean, leftovers[start : start + DELETED_AT_ONCE])
    return True


def group_info(backend: StreamBackend, keys: Keys) -> Steps[GroupInfo]:
    state = yield from read_state(keys)
    return describe(state, (yield from backend.info(keys.stream, CALL_S)))


def stream_groups(backend: StreamBackend, stream: str) -> Steps[list[GroupInfo]]:
    """Describe the groups of one stream, in the order of their names."""
    values = yield from _list(stream_prefix(stream))
    return _describe_all(values, [(yield from backend.info(stream, CALL_S))])[stream]


def all_groups(streams: Iterable[StreamInfo]) -> Steps[dict[str, list[GroupInfo]]]:
    """Describe the groups of these streams with one listing. The result has an entry for each stream's name."""
    return _describe_all((yield from _list(ROOT)), streams)


def _describe_all(values: dict[str, bytes], streams: Iterable[StreamInfo]) -> dict[str, list[GroupInfo]]:
    by_name = {stream.name: stream for stream in streams}
    groups: dict[str, list[GroupInfo]] = {name: [] for name in by_name}
    for state in group_states(values):
        stream = by_name.get(state.keys.stream)
        with suppress(InvalidInput):  # a foreign value must not hide the other groups; this group's calls report it
            if stream is not None and state.belongs_to(stream.id):
                groups[stream.name].append(describe(state, stream))
    return groups
