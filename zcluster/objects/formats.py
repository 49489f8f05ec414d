"""The stored forms of an object: the records of its stream, the head of its snapshot, and its pickled values."""

import pickle
from typing import Any, Final

import msgspec

from zcluster.coordination import values
from zcluster.errors import Unpicklable
from zcluster.objects.digest import ATOMS, Walk, digest_of

FORMAT: Final = 2
"""The format of new calls. Format 1 skips the fields that it does not know, so both can share an object."""


class Check(msgspec.Struct, frozen=True, array_like=True):
    """The checksum of the state after all records below `offset`."""

    offset: int
    checksum: bytes


class Call(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """A call of a method. It is void unless `version` is the object's version at its offset.

    Attributes:
        id: Lets the caller recognize its own record.
        arguments: The pickled pair of positional and keyword arguments.
        check: The caller's latest check, unless another record has carried it.
        origin: Identifies the cluster from which the caller's copy was loaded. See `Storage.origin`.
        format: In format 1, the checksum of some types depended on the version of Python (`Walk.has_fixed_form`).
        fixed_check: Takes the place of `check` for a state with those types, so that format 1 does not compare it.
    """

    version: int
    id: int
    method: str
    arguments: bytes
    check: Check | None = None
    origin: int = 0
    format: int = 1
    fixed_check: Check | None = None


class Upgrade(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The end of all lower versions. Newer code goes on from a snapshot just after this record."""

    version: int


class Repair(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The end of all existing copies. They go on from a snapshot after this record.

    Attributes:
        skip: The offsets of calls that the snapshot leaves out.
    """

    skip: list[int]


class Progress(msgspec.Struct):
    """The place of a state in its stream. All copies agree on it.

    Attributes:
        offset: The next record to apply.
        cost: The sum of the applied records' sizes, with a fixed charge for each. It paces the snapshots.
        check_at: The offset at which copies next compute a checksum.
    """

    offset: int = 0
    cost: int = 0
    check_at: int = 0


class Head(msgspec.Struct, frozen=True):
    """The description of the current snapshot.

    Attributes:
        class_name, attributes: The class that stored it, and the attributes of a new instance of that class.
        generation: Counts the object's snapshots.
        writer: A random number that keeps apart the chunks of programs that store this generation at once.
        untrimmed: The wall-clock time and offset of recent snapshots, below which the stream will be trimmed.
    """

    stream_id: int
    version: int
    class_name: str
    attributes: list[str]
    progress: Progress
    generation: int
    writer: int
    chunks: int
    size_bytes: int
    untrimmed: list[tuple[float, int]]


encode_record: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Call | Upgrade | Repair).decode


def decode_record(record: bytes) -> Call | Upgrade | Repair | None:
    """Return None for a record that was not written by a handle."""
    try:
        entry: Call | Upgrade | Repair = _decode(record)
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
    return entry


def dump_arguments(method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Pickle a call's arguments.

    Raises:
        Unpicklable: A value cannot be pickled or unpickled. Also raised if they would not come back as they are.
    """
    if ATOMS.issuperset(map(type, args)) and ATOMS.issuperset(map(type, kwargs.values())):
        return pickle.dumps((args, kwargs), pickle.HIGHEST_PROTOCOL)
    return _dump_checked((args, kwargs), f"an argument of {method}", None)


def dump_state(state: object, what: str) -> bytes:
    """Pickle a state without its class, for a snapshot or to check that the state survives pickling.

    Raises:
        Unpicklable: A value cannot be pickled or unpickled. Also raised if it would not come back as it is.
    """
    return _dump_checked(state, what, type(state))


def _dump_checked(value: object, what: str, without: type | None) -> bytes:
    data = values.stamped(values.dump(value, what, without=without))
    try:
        loaded = values.load(data, without)
    except Exception as error:
        raise Unpicklable(f"{what} can be pickled, but not loaded again: {error!r}") from error
    walk = Walk(type(value))
    if walk.digest(value) != digest_of(loaded):
        raise Unpicklable(f"{what} changes when it is pickled and loaded; check its __getstate__ or __reduce__")
    if walk.has_sentinel:
        raise Unpicklable(f"{what} holds a bare object(), which is another object in each copy; use None or an Enum")
    return data
