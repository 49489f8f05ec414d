"""The result of `client.map_reduce`."""

import pickle
from collections.abc import Iterator
from typing import Any, Final, Self

from zcluster.base.text.formatting import plural
from zcluster.errors import Closed
from zcluster.mapreduce.codec import Classes, Codec
from zcluster.mapreduce.files import Extent
from zcluster.mapreduce.groups import unpack
from zcluster.mapreduce.scratch import Scratch

IN_MEMORY_BYTES_MAX: Final = 1 << 20
"""A result of this size is read at once, so that it holds no files and no guard process."""


class MapReduceResult[K, V]:
    """The (key, value) pairs of a finished `map_reduce`, in no particular order.

    Iterate over it as often as you like, also after the client is closed; `len` counts the keys. A large result is read
    from files as you go. They are removed by `close`, at the end of a `with` block, or with the last reference.
    """

    def __init__(self, count: int, classes: Classes, blocks: list[bytes]) -> None:
        self._count = count
        self._codec = Codec()
        self._codec.learn(classes)
        self._blocks = blocks
        self._extents: list[Extent] = []
        self._scratch: Scratch | None = None
        self._closed = False

    @classmethod
    def _from_files(cls, count: int, classes: Classes, extents: list[Extent], scratch: Scratch) -> Self:
        """Return a result that owns the scratch directory with these files."""
        if sum(extent.end for extent in extents) <= IN_MEMORY_BYTES_MAX:
            result = cls(count, classes, [block for extent in extents for block in extent.blocks()])
            scratch.remove()
        else:
            result = cls(count, classes, [])
            result._extents, result._scratch = extents, scratch
        return result

    def _read_blocks(self) -> Iterator[bytes]:
        self._check_open()
        for source in (self._blocks, *map(Extent.blocks, self._extents)):
            for block in source:
                yield block
                self._check_open()

    def _check_open(self) -> None:
        if self._closed:
            raise Closed("this result of map_reduce is closed; read it before close() or the end of its `with` block")

    def __iter__(self) -> Iterator[tuple[K, V]]:
        for block in self._read_blocks():
            keys, values = pickle.loads(block)
            yield from zip(keys, unpack(values), strict=True)

    def __len__(self) -> int:
        return self._count

    def close(self) -> None:
        """Remove the result's files. An output directory stays. Idempotent."""
        self._closed = True
        self._blocks = []
        if self._scratch is not None:
            self._scratch.remove()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle all pairs, because the files end with this process."""
        return type(self), (self._count, self._codec.classes, list(self._read_blocks()))

    def __repr__(self) -> str:
        return f"<MapReduceResult of {plural(self._count, 'key')}{' (closed)' if self._closed else ''}>"
