"""The definitions and contexts that a client has sent to the router, so that each is sent only once. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import Call

if TYPE_CHECKING:
    from zcluster.tasks.shipping.definitions import PreparedCall


class SentDefinitions:
    """The keys and sizes of everything that the router keeps for this client.

    Beyond KEYS_MAX or BYTES_MAX, the least recently used entries are forgotten, unless an unfinished call or a kept
    context needs them. The program is never forgotten, because that would end its runners.
    """

    KEYS_MAX: Final = 4096
    BYTES_MAX: Final = 64 << 20

    def __init__(self) -> None:
        self.program: p.Definition | None = None
        self._sizes: OrderedDict[bytes, int] = OrderedDict()  # least recently used first
        self._needs: dict[bytes, tuple[bytes, ...]] = {}  # context -> the keys that it refers to
        self._bytes = 0
        self._keys_max = self.KEYS_MAX
        self._bytes_max = self.BYTES_MAX

    def __contains__(self, key: object) -> bool:
        return key in self._sizes

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._sizes)

    def use(self, prepared: PreparedCall, definitions: list[p.Definition], contexts: list[p.Context]) -> None:
        """Mark a call's function and context as used, and append to the two lists whatever the router lacks."""
        context, function, sizes = prepared.context.wire, prepared.function, self._sizes
        if context.key in sizes:
            sizes.move_to_end(context.key)
        else:
            for definition in prepared.context.definitions:
                self.add(definition, definitions)
                if definition.key == context.program:
                    self.program = definition
            sizes[context.key] = len(context.blob)
            self._bytes += len(context.blob)
            self._needs[context.key] = (context.program, *context.needs)
            contexts.append(context)
        if function.key in sizes:
            sizes.move_to_end(function.key)
        else:
            self.add(function, definitions)

    def add(self, definition: p.Definition, definitions: list[p.Definition]) -> None:
        """Record a definition as sent and append it to `definitions`, unless the router has it already."""
        if definition.key not in self._sizes:
            self._sizes[definition.key] = len(definition.blob)
            self._bytes += len(definition.blob)
            definitions.append(definition)

    def remove(self, key: bytes) -> None:
        self._bytes -= self._sizes.pop(key)
        self._needs.pop(key, None)

    def is_over_limit(self) -> bool:
        return len(self._sizes) > self._keys_max or self._bytes > self._bytes_max

    def forget(self, calls: Iterable[Call]) -> list[bytes]:
        """Forget old entries that `calls` do not need, and return their keys.

        At most half of KEYS_MAX and of BYTES_MAX stays in use. If the calls need more than that, the limit is raised to
        twice the amount that they need.
        """
        kept: set[bytes] = set() if self.program is None else {self.program.key}
        for prepared in {id(call.prepared): call.prepared for call in calls}.values():
            kept.update((prepared.function.key, prepared.context.wire.key))
        for key in list(kept):
            kept.update(self._needs.get(key, ()))
        used_bytes = sum(self._sizes.get(key, 0) for key in kept)
        for key in reversed(self._sizes):
            family = {key, *self._needs.get(key, ())} - kept
            used_bytes += sum(self._sizes.get(member, 0) for member in family)
            if len(kept) + len(family) > self.KEYS_MAX // 2 or used_bytes > self.BYTES_MAX // 2:
                break
            kept |= family
        forgotten = [key for key in self._sizes if key not in kept]
        for key in forgotten:
            self.remove(key)
        self._keys_max = max(self.KEYS_MAX, 2 * len(self._sizes))
        self._bytes_max = max(self.BYTES_MAX, 2 * self._bytes)
        return forgotten
