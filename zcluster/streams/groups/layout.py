"""The keys of a group, and what their values mean. All values are JSON.

    zcluster/streams/STREAM/GROUP/settings       Settings; replaced by a seek and by a new number of partitions
                                  position/N     Position of partition N
                                  holder/N       Holder of partition N, bound to that member's lease
                                  member/ID      Presence of a member, bound to its lease
                                  slow/ID        the member's latest SlowBatch, bound to its lease
                                  absent/ID      empty; the member has stopped asking. Bound to its lease
                                  returned/N     the latest Holder that has stalled in partition N and run again
                                  joined         the id of the member that joined last
                                  letters/NAME   empty; the group has sent dead letters to the stream of this name
                                  single         the id of the deploy whose members hand out single records
                                  through        the id of the latest deploy whose function has committed with `through`
                                  doubt/N        a Doubt that 0.12.0 has stored about partition N
                                  replay         Replay, once dead letters have been given back to the group
                                  replays/...    the keys above, for the group's progress in its replay stream

A position counts only if it has the generation of the settings, so one write moves all partitions. Comparing `joined`
proves that a stopped group has stayed stopped.
"""

import hashlib
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Final, NamedTuple, TypeVar
from urllib.parse import quote, unquote

import msgspec

from zcluster.base.checksum import crc32
from zcluster.errors import InvalidInput
from zcluster.machines.streams.operations import NAME_BYTES_MAX
from zcluster.machines.streams.records import Record

T = TypeVar("T")
ROOT: Final = "zcluster/streams/"
REPLAYS_ROOT: Final = "zcluster/replays/"


class Witness(NamedTuple):
    """The record just below `offset` is not newer than `seen_ms`, or else it was replaced. 0: unknown."""

    offset: int
    seen_ms: int


class Settings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a group's state that is common to its partitions.

    Attributes:
        stream_id: The group ends with this stream. Another stream of the same name has no groups at first.
        generation: A random number that changes with every change of the settings.
        start: The offset of each partition that has no position of this generation.
        done: The records that were committed or skipped before this generation, counted from offset 0.
        earlier: The offsets of the partitions before their number changed. Records below them are committed.
        witness: Vouches for these offsets; see `restores`.
    """

    stream_id: int
    generation: int
    partitions: int
    start: int
    done: int
    earlier: tuple[tuple[int, ...], ...] = ()
    witness: Witness | None = None


class Holder(msgspec.Struct, frozen=True, omit_defaults=True):
    """The member that holds a partition.

    Attributes:
        member: The id of its lease.
        serial: Differs each time that this member takes a partition.
        consumer: See `blame.Host`. Empty if it is unknown.
    """

    member: int
    serial: int
    consumer: str = ""


class Position(msgspec.Struct, frozen=True, omit_defaults=True):
    """The progress of one partition.

    Attributes:
        offset: All of the partition's records below this offset are committed.
        done: The number of records that the partition has committed in this generation.
        held: A member has taken the partition and not given it up. Without a holder key, its lease has ended.
        suspect_until: The records below this offset were in a batch that failed.
        tries: How often the record at `offset` was handed out alone.
        running: The last of these tries has no known outcome yet.
        limit: The `attempts` of the member that made the last try.
        error: The reason for the last failure.
        holder: The member that took the partition last.
        stalled: An earlier holder whose lease ended while it lived. If it dies before it runs again, that counts.
        fetched: The holder has fetched the records below this offset.
        turn: The group's count of batches when this partition had its last one.
        setbacks: How often the next records were not committed without that counting as an attempt.
        timed_out: One of these was a timeout, so further timeouts count.
        retry_ms: The time of day at which the pause after the last failure ends.
        unconfirmed: The first and last offset of a committed batch whose deployed function has not returned yet.
        doubted: How many of its records count as lag until then, because the commit may have covered only some. With an
            `error`, the partition is stopped. None beside `unconfirmed` was stored by 0.12.0.
        seen_ms: The time of the newest record that was fetched, or 0; see `restores`.
        unsupported: The reason for the last setback, if the consumer needs something that the backend lacks.
        cuts: Under `retry="split"`, the offsets at which the next batches of suspects end.
        middle: The cut to add if the holder dies, while it has several suspects in hand. Otherwise 0.

    The fields from `holder` on are optional: the stored positions of earlier releases lack them.
    """

    generation: int
    offset: int
    done: int = 0
    held: bool = False
    suspect_until: int = 0
    tries: int = 0
    running: bool = False
    limit: int = 0
    error: str = ""
    holder: Holder | None = None
    stalled: Holder | None = None
    fetched: int = 0
    turn: int = 0
    setbacks: int = 0
    timed_out: bool = False
    retry_ms: int = 0
    unconfirmed: tuple[int, int] | None = None
    seen_ms: int = 0
    unsupported: str = ""
    cuts: tuple[int, ...] = ()
    middle: int = 0
    doubted: int | None = None

    def confirmed(self) -> Position:
        return msgspec.structs.replace(self, unconfirmed=None, doubted=None)

    @property
    def is_stopped(self) -> bool:
        return bool(self.doubted and self.error)

    @property
    def attempts(self) -> int:
        """The attempts of the record at `offset`, including the one in a batch that failed."""
        return self.tries + (self.offset < self.suspect_until)


class Presence(msgspec.Struct, frozen=True):
    """A live member. It raises `requests` each time that it asks the others for partitions.

    `consumer` is as in a Holder, and `joined_ms` is a time of day. Earlier releases have stored keys without them.
    """

    name: str
    requests: int = 0
    consumer: str = ""
    joined_ms: int = 0


class SlowBatch(msgspec.Struct, frozen=True):
    """A member's notice that one batch keeps it from its other partitions, which other members may therefore take.

    The notice counts while the keys of the batch's partition have these values. Any outcome of the batch changes one of
    them, so the notice is never withdrawn, and is harmless if it arrives late.
    """

    partition: int
    holder: bytes
    position: bytes | None

    def fence(self, keys: Keys) -> dict[str, bytes | None]:
        """Return the keys and the values that they must still have for this notice to count."""
        return {keys.holder(self.partition): self.holder, keys.position(self.partition): self.position}


class Doubt(msgspec.Struct, frozen=True):
    """Batches between two offsets that a consumer of 0.12.0 has committed, but may not have handled in full."""

    deploy_id: str
    first: int
    last: int
    reason: str
    batches: int = 1


class Replay(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of a group's replay stream; see `replay`.

    Attributes:
        end: The end of that stream.
        is_pending: The group may not have committed all of its records.
    """

    end: int = 0
    is_pending: bool = False


encode: Final = msgspec.json.Encoder().encode


def stream_prefix(stream: str) -> str:
    """The prefix of the keys of all groups of a stream."""
    return f"{ROOT}{quote(stream, safe='')}/"


class Keys:
    """The names of one group's keys.

    >>> Keys("shop/orders", "billing").position(2)
    'zcluster/streams/shop%2Forders/billing/position/2'
    """

    def __init__(self, stream: str, group: str, owner: Keys | None = None) -> None:
        """`owner` is the group whose replay stream this is."""
        self.stream = stream
        self.group = group
        self.owner = owner
        self.prefix = f"{stream_prefix(stream)}{quote(group, safe='')}/"
        if owner is not None:
            self.prefix = owner.prefix + "replays/"
        self.settings = self.prefix + "settings"
        self.joined = self.prefix + "joined"
        self.replay = self.prefix + "replay"
        self.single = self.prefix + "single"
        self.through = self.prefix + "through"

    @cached_property
    def replays(self) -> Keys:
        """The keys with which this group reads its replay stream."""
        name = f"{REPLAYS_ROOT}{self.prefix.removeprefix(ROOT).removesuffix('/')}"
        if len(name) > NAME_BYTES_MAX:
            name = REPLAYS_ROOT + hashlib.sha256(name.encode()).hexdigest()
        return Keys(name, self.group, self)

    def letters(self, stream: str) -> str:
        return f"{self.prefix}letters/{quote(stream, safe='')}"

    def position(self, partition: int) -> str:
        return f"{self.prefix}position/{partition}"

    def holder(self, partition: int) -> str:
        return f"{self.prefix}holder/{partition}"

    def returned(self, partition: int) -> str:
        return f"{self.prefix}returned/{partition}"

    def member(self, member_id: int) -> str:
        return f"{self.prefix}member/{member_id}"

    def slow(self, member_id: int) -> str:
        return f"{self.prefix}slow/{member_id}"

    def absent(self, member_id: int) -> str:
        return f"{self.prefix}absent/{member_id}"

    def __str__(self) -> str:
        if self.owner is not None:
            return f"the replay of {self.owner}"
        return f"group {self.group!r} of stream {self.stream!r}"


class GroupState:
    """One group's keys, read at one revision. Reading an attribute raises InvalidInput if a key holds a foreign value.

    Attributes:
        values: The values as they are stored, for comparisons.
    """

    def __init__(self, keys: Keys, values: Mapping[str, bytes]) -> None:
        self.keys = keys
        self.values = values

    def _decode(self, key: str, kind: type[T]) -> T | None:
        if (value := self.values.get(key)) is None:
            return None
        try:
            return msgspec.json.decode(value, type=kind)
        except msgspec.DecodeError as error:
            raise InvalidInput(
                f"the key {key!r} does not hold the state of {self.keys} ({error}); restore its value, or delete the "
                f"keys with the prefix {self.keys.prefix!r} to start the group again"
            ) from None

    def _numbered(self, name: str, kind: type[T]) -> dict[int, T]:
        """Decode the values of the keys `name/NUMBER`. Each member does this often, so it decodes them in bulk."""
        prefix = f"{self.keys.prefix}{name}/"
        below = self._sorted_keys[bisect_left(self._sorted_keys, prefix) : bisect_left(self._sorted_keys, prefix + ":")]
        ends = [key[len(prefix) :] for key in below]
        with suppress(ValueError):
            values = msgspec.json.Decoder(kind).decode_lines(b"\n".join([self.values[key] for key in below]))
            return dict(zip(map(int, ends), values, strict=True))
        # A key or a value is foreign.
        return {int(end): value for end in ends if end.isdecimal() and (value := self._decode(prefix + end, kind))}

    @cached_property
    def _sorted_keys(self) -> list[str]:
        return sorted(self.values)

    def belongs_to(self, stream_id: int) -> bool:
        """Whether the group exists, and on this stream rather than on a deleted one of the same name."""
        return self.keys.settings in self.values and self.settings.stream_id == stream_id

    @cached_property
    def settings(self) -> Settings:
        settings = self._decode(self.keys.settings, Settings)
        assert settings is not None, "check belongs_to first"
        return settings

    @cached_property
    def members(self) -> dict[int, Presence]:
        return self._numbered("member", Presence)

    @cached_property
    def letter_streams(self) -> list[str]:
        """The streams to which the group has sent dead letters."""
        prefix = self.keys.letters("")
        return [unquote(key.removeprefix(prefix)) for key in self.values if key.startswith(prefix)]

    @cached_property
    def replay(self) -> Replay:
        return self._decode(self.keys.replay, Replay) or Replay()

    @cached_property
    def replays(self) -> GroupState:
        """The group's state in its replay stream."""
        return GroupState(self.keys.replays, self.values)

    @property
    def replay_lag(self) -> int:
        """The number of replayed letters that the group has not committed."""
        if not self.replay.is_pending or self.keys.replays.settings not in self.values:
            return 0
        return max(0, self.replay.end - self.replays.done + self.replays.doubted)

    def has_single_records(self, deploy_id: str) -> bool:
        """Whether the members of this deploy hand out one record at a time."""
        return self._decode(self.keys.single, str) == deploy_id

    def doubt_warnings(self, deploy_id: str) -> list[str]:
        """Describe the doubts that 0.12.0 has stored during this deploy."""
        return [
            f"{source.keys} committed offsets {doubt.first} to {doubt.last} of partition {number} {doubt.reason}. "
            "These records do not come again; check that each was handled"
            for source in self.sources
            for number, doubt in source._numbered("doubt", Doubt).items()
            if doubt.deploy_id == deploy_id
        ]

    @cached_property
    def slow_batches(self) -> dict[int, SlowBatch]:
        """The slow batches that members are still working on, by member."""
        batches = self._numbered("slow", SlowBatch)
        return {member_id: batch for member_id, batch in batches.items() if self.matches(batch.fence(self.keys))}

    def matches(self, fence: Mapping[str, bytes | None]) -> bool:
        """Return whether each key of `fence` had that value when this state was read. None means absent."""
        return all(self.values.get(key) == value for key, value in fence.items())

    @cached_property
    def holders(self) -> list[int | None]:
        """The id of each partition's member."""
        holders = self._numbered("holder", Holder)
        return [holders[number].member if number in holders else None for number in range(self.settings.partitions)]

    @cached_property
    def positions(self) -> list[Position]:
        initial = Position(self.settings.generation, self.settings.start)
        stored = map(self._numbered("position", Position).get, range(self.settings.partitions))
        return [position if position and position.generation == initial.generation else initial for position in stored]

    @cached_property
    def done(self) -> int:
        """The number of records that are committed or were skipped. The others, and `doubted`, are the lag."""
        return self.settings.done + sum(position.done for position in self.positions)

    @property
    def doubted(self) -> int:
        """The number of records in `done` that may not have been handled."""
        return sum(position.doubted or 0 for position in self.positions)

    @property
    def sources(self) -> list[GroupState]:
        """This state, and that in the replay stream if the group has one."""
        return [state for state in (self, self.replays) if state.keys.settings in self.values]

    @cached_property
    def offsets(self) -> list[int]:
        """The offset from which each partition must read.

        A partition's position may trail behind records that are not its own. If the count shows that every record below
        the highest position is committed, none of them needs to be read again.
        """
        offsets = [position.offset for position in self.positions]
        return [self.highest] * len(offsets) if self.done == self.highest else offsets

    @cached_property
    def highest(self) -> int:
        """The offset from which no record is committed."""
        return max(map(max, ([position.offset for position in self.positions], *self.settings.earlier)))

    @cached_property
    def witness(self) -> Witness:
        """The witness of the highest offset that has one."""
        witnesses = [Witness(position.offset, position.seen_ms) for position in self.positions if position.seen_ms]
        return max([self.settings.witness or Witness(0, 0), *witnesses])

    def repartitioned(self, partitions: int, generation: int) -> Settings:
        """Return settings with another number of partitions, under which exactly the same records are committed."""
        start = min(self.offsets)
        earlier = tuple(offsets for offsets in (*self.settings.earlier, tuple(self.offsets)) if max(offsets) > start)
        witness = self.witness if self.witness.seen_ms else None
        return Settings(self.settings.stream_id, generation, partitions, start, self.done, earlier, witness)


def group_states(values: Mapping[str, bytes]) -> list[GroupState]:
    """Sort a listing of keys below `ROOT` by group, in the order of the streams' and groups' names."""
    groups: dict[tuple[str, str], dict[str, bytes]] = {}
    for key, value in values.items():
        match key.removeprefix(ROOT).split("/"):
            case [stream, group, _, *_]:
                groups.setdefault((unquote(stream), unquote(group)), {})[key] = value
    return [GroupState(Keys(*names), groups[names]) for names in sorted(groups)]


def split(records: list[Record], settings: Settings) -> list[list[Record]]:
    """Sort records by partition, and drop those that were committed under an earlier number of partitions.

    A record's partition is the CRC-32 of its key, or else its offset, modulo the number of partitions. Members must
    agree on this, so it is part of the stored format.
    """
    if settings.partitions == 1 and not settings.earlier:
        return [records]
    spread: Iterable[tuple[Record, int]] = [
        (record, record.offset if record.key is None else crc32(record.key.encode())) for record in records
    ]
    for offsets in settings.earlier:
        spread = [(record, number) for record, number in spread if record.offset >= offsets[number % len(offsets)]]
    partitions: list[list[Record]] = [[] for _ in range(settings.partitions)]
    for record, number in spread:
        partitions[number % settings.partitions].append(record)
    return partitions
