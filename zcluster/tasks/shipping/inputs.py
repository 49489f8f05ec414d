"""Join the pickled arguments of a call with the encoded results of the futures among them, its *inputs*.

    arguments, with gaps (`pickling.futures`) --.
    the result of each input, as it arrived   --+--join--> one pickle, which loads as the complete arguments
    the classes that those results refer to   --'

Nothing is unpickled on the way, and data in a shared file stays there: the pickle holds only the file's path. To the
router, the worker and `calls.run_call`, the result is a payload like any other.
"""

import pickle
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from zcluster import errors
from zcluster.tasks.protocol import INLINE_BYTES_MAX, Buffers
from zcluster.tasks.shared_files import ClientFiles, InFile, map_path
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.pickling import classes, cloudpickle_internals
from zcluster.tasks.shipping.pickling.futures import providing

_GAP: Final = bytearray()
"""Stands for a buffer while pickling, since an out-of-band buffer leaves only its position in the pickle."""


Encoded = tuple[bytes, Buffers]
"""A value as `payload.dump` returns it. The buffers may stand for a shared file."""


def join(
    arguments: Encoded, results: Iterable[Encoded], by_value: payload.DumpByValue, files: ClientFiles | None
) -> Encoded:
    """Return the payload and buffers of the complete arguments. The buffers keep the shared files alive.

    Args:
        by_value: pickles the program's classes for its runners.
        files: where to put the payload if it is large.

    Raises:
        Exception: any error of pickling a class.
    """
    parts: list[bytes] = []
    in_files: list[InFile] = []
    referred: dict[str, None] = {}
    carried: dict[str, None] = {}
    sources: list[Any] = []
    for data, buffers in (arguments, *results):
        head = data
        if buffers is None:
            sources.append(data)
        elif isinstance(buffers, InFile) and buffers.ensure_file():
            head = buffers.head(INLINE_BYTES_MAX)
            in_files.append(buffers)
            sources.append((buffers.path, buffers.sizes))
        else:
            own = buffers.read() if isinstance(buffers, InFile) else buffers
            head = bytes(own[0][:INLINE_BYTES_MAX])
            parts += own
            sources.append([pickle.PickleBuffer(_GAP) for _ in own])
        listed = classes.listed_in(head)
        if listed is not None:
            referred.update(dict.fromkeys(listed.referred))
            carried.update(dict.fromkeys(listed.carried))
    joined = _Joined(_dump_classes(referred, by_value), list(carried), sources)
    data = pickle.dumps(joined, 5, buffer_callback=lambda _: False)
    if not parts and not in_files and len(data) < INLINE_BYTES_MAX:
        return data, None
    if files is None:
        return b"", [data, *map(bytes, parts)]
    data, lent = files.lend([data, *parts])
    lent.inputs = in_files
    return data, lent


def _dump_classes(numbers: Collection[str], by_value: payload.DumpByValue) -> bytes | None:
    """Pickle the classes that this process knows under these numbers. Return None if there are none."""
    if not numbers:
        return None
    known = cloudpickle_internals.numbered_classes()
    needed = [cls for cls in map(known.get, numbers) if cls is not None]
    if not needed:
        return None
    return by_value(needed, None, False)


class _Joined:
    """Unpickles as the result of `_load_joined`, which gets these arguments."""

    def __init__(self, *arguments: Any) -> None:
        self._arguments = arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_joined, self._arguments


def _load_joined(needed: bytes | None, carried: Sequence[str], sources: list[Any]) -> Any:
    """Unpickle the results, and then the arguments around them.

    Args:
        needed: a pickle of the program's classes that the results refer to by number.
        carried: the numbers of the classes that tasks have made, which the results contain by value.
    """
    alive = None  # keeps the classes alive until the results refer to them
    if needed is not None:
        alive = pickle.loads(needed)
    known = cloudpickle_internals.numbered_classes() if carried else {}
    foreign = [number for number in carried if number not in known or known[number] not in classes.received]
    results = [_load(source) for source in sources[1:]]
    del alive
    for number in foreign:  # the program has never seen these, so a result must not refer to them by number
        cls = known.get(number)
        if cls is not None:
            classes.received.pop(cls, None)
    with providing(results):
        return _load(sources[0])


def _load(source: bytes | tuple[str, list[int]] | list[Any]) -> Any:
    """Unpickle a value from its bytes, from a list of buffers, or from a shared file's path and sizes."""
    if isinstance(source, bytes):
        return pickle.loads(source)
    if isinstance(source, list):
        return payload.load(b"", source)
    try:
        parts = map_path(*source)
    except FileNotFoundError as error:
        raise errors.WorkerDied(f"an input of the task is gone from shared memory: {error}") from None
    return payload.load(b"", parts)
