"""The changes that the store's history has just evicted, which each replica keeps in memory for a while. Pure.

    history --evicted--> blocks, without their large values --> keys alone, packed --> forgotten

Large values or a burst of deletions can replace the whole history within milliseconds, which is less time than watchers
need to find a new leader. For most watchers, the retained keys prove that they have missed no change. The other
watchers are served from the retained small values, and from the values that the store still has. The trail is neither
replicated nor written to disk. Its size is bounded, and it is emptied after a minute without evictions.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.machines.kv.history import Block, ChangeHistory

VALUE_BYTES_MAX: Final = 4 << 10
SMALL_CHANGE_BYTES: Final = 512
"""A block is not searched for large values if the average size of its changes is at most this."""
CHANGE_BYTES: Final = 120
"""Memory that a change takes besides its key and values."""
BLOCKS_BYTES_MAX: Final = 12 << 20
KEYS_BYTES_MAX: Final = 12 << 20
KEEP: Final[Nanoseconds] = 60_000 * MS


class PackedKeys(NamedTuple):
    """The keys of the changes after revision `first`, up to revision `last`.

    `deleted` has one flag per key, which tells whether the change was a deletion. It is empty if no flag would be set.
    """

    first: int
    last: int
    keys: bytes
    deleted: bytes

    @classmethod
    def of(cls, block: Block) -> PackedKeys:
        # Copy, because the encoder's result has unused capacity.
        keys = bytes(memoryview(wire.encode(block.changes[::2])))
        values = block.changes[1::2]
        return cls(block.first, block.last, keys, b"" if all(values) else bytes(value == b"" for value in values))

    @property
    def size_bytes(self) -> int:
        return len(self.keys) + len(self.deleted) + CHANGE_BYTES

    def unpack(self) -> Block:
        keys = wire.decode(self.keys)
        changes: list[Any] = [None] * (2 * len(keys))
        changes[::2] = keys
        if self.deleted:
            changes[1::2] = [b"" if deleted else None for deleted in self.deleted]
        return Block(self.first, changes, [None] * len(keys))


class Trail:
    """Extends a history into the past with its evicted changes. At `expires_at`, `extend` forgets all of them."""

    def __init__(self, history: ChangeHistory) -> None:
        self.history = history
        self.evicted: list[tuple[Block, int]] = []
        history.evicted = self.evicted
        self._forget()

    def _forget(self) -> None:
        self.expires_at: Nanoseconds = NEVER
        self._blocks: deque[tuple[Block, int]] = deque()
        self._packed: deque[PackedKeys] = deque()
        self._blocks_bytes = self._packed_bytes = 0

    @property
    def first(self) -> int:
        """The revision after which all changed keys are known. Valid after `extend`."""
        if self._packed:
            return self._packed[0].first
        return self._blocks[0][0].first if self._blocks else self.history.first

    def extend(self, now: Nanoseconds) -> None:
        """Take over the blocks that the history has evicted."""
        if not self.evicted:
            if now >= self.expires_at:
                self._forget()
            return
        self.expires_at = now + KEEP
        for whole, whole_bytes in self.evicted:
            block, size_bytes = _without_large_values(whole, whole_bytes)
            size_bytes += CHANGE_BYTES * (len(block.replaced) + 2)
            self._blocks.append((block, size_bytes))
            self._blocks_bytes += size_bytes
        self.evicted.clear()
        while self._blocks_bytes > BLOCKS_BYTES_MAX:
            block, size_bytes = self._blocks.popleft()
            self._blocks_bytes -= size_bytes
            self._packed.append(PackedKeys.of(block))
            self._packed_bytes += self._packed[-1].size_bytes
        while self._packed_bytes > KEYS_BYTES_MAX:
            self._packed_bytes -= self._packed.popleft().size_bytes

    def blocks(self, after: int) -> Iterator[Block]:
        """Return the blocks of the trail and the history that have changes after revision `after`.

        Later evictions do not affect the result.
        """
        parts: list[Block | PackedKeys] = []
        if after < self.history.first:
            parts += [packed for packed in self._packed if packed.last > after]
            parts += [block for block, _ in (*self._blocks, *self.evicted) if block.last > after]
        parts += self.history.blocks(after)
        return (part if isinstance(part, Block) else part.unpack() for part in parts)


def _without_large_values(block: Block, size_bytes: int) -> tuple[Block, int]:
    if size_bytes <= SMALL_CHANGE_BYTES * len(block.replaced):
        return block, size_bytes
    changes = block.changes.copy()
    changes[1::2] = _small(changes[1::2])
    replaced = _small(block.replaced)
    return Block(block.first, changes, replaced), sum(map(len, filter(None, changes + replaced)))


def _small(values: list[bytes | None]) -> list[bytes | None]:
    return [None if value is None or len(value) > VALUE_BYTES_MAX else value for value in values]
