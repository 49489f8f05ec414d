"""The names and bytes of an archive's objects. An archive holds histories, and each history is one linear log.

    CLUSTER_ID/RUN/base/INDEX-TIME.zb   a backup (`storage.backup_file`)
    CLUSTER_ID/RUN/log/FIRST_INDEX      | SHA-256 of the rest | `Log` as MessagePack |
    CLUSTER_ID/RUN/head.json            {"sha256": of the text of "head", "head": `Head`}

Bases and logs are created once and never changed. The head is replaced, and names what must exist: write an object
before the head names it, and delete it only after the head has dropped it. The format's number lies under the checksum,
so damage is never taken for a newer format. Times are milliseconds of the wall clock. This module does no I/O.
"""

import hashlib
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, Entry, Index
from zcluster.errors import FormatTooNew
from zcluster.machines.api import next_log_time
from zcluster.storage.backup_file import Manifest

ARCHIVE_FORMAT: Final = 1
LOG_BYTES: Final = 4 << 20
"""A log object takes no further entry once it has this size."""
CLUSTER_ID_PATTERN: Final = r"[0-9a-f]{32}"
RUN_PATTERN: Final = r"\d{8}-\d{6}-[0-9a-f]{8}"
"""A folder with any other name is foreign, and is never opened."""
_DIGEST_BYTES: Final = 32


class Log(msgspec.Struct, frozen=True, kw_only=True):
    """Consecutive committed entries. `previous` is the digest of the log before it, or empty at a chain's start."""

    format: int = ARCHIVE_FORMAT
    history: str
    entries: list[Entry]
    previous: str  # the last field, for `LogDraft`


class Base(msgspec.Struct, frozen=True, kw_only=True):
    """A backup of the state after entry `index`. The other fields are those of its manifest, too."""

    index: Index
    log_time_ms: int
    created_ms: int
    blake2b: str

    @classmethod
    def of(cls, manifest: Manifest) -> Base:
        return msgspec.convert(manifest, cls, from_attributes=True)

    @property
    def time_ms(self) -> int:
        """The earliest time that it can restore. A cluster has no log time before its first write."""
        return self.log_time_ms or self.created_ms


class Setback(msgspec.Struct, frozen=True, kw_only=True):
    """The clock was set back: the entry before `index` has the time `from_ms`, and that entry has `to_ms`."""

    index: Index
    from_ms: int
    to_ms: int


class Chain(msgspec.Struct, frozen=True, kw_only=True):
    """Logs that follow each other without a gap. A chain without logs has `last_index == first_index - 1`.

    Attributes:
        first_index: names its oldest log.
        last_ms: the time of its last entry.
        until_ms: the cluster is known to have made no further write up to this time.
        digest: of its newest log.
    """

    first_index: Index
    last_index: Index
    last_ms: int = 0
    until_ms: int = 0
    digest: str = ""
    setbacks: tuple[Setback, ...] = ()

    def extended(self, entries: Sequence[Entry], digest: str) -> Chain:
        """Return the chain with one more log."""
        assert entries[0].index == self.last_index + 1
        last_ms, until_ms, setbacks = self.last_ms, self.until_ms, self.setbacks
        for entry in entries:
            time_ms = time_after(last_ms, entry)
            if time_ms < last_ms:
                setbacks += (Setback(index=entry.index, from_ms=last_ms, to_ms=time_ms),)
                until_ms = 0
            last_ms = time_ms
        return replace(
            self, last_index=entries[-1].index, last_ms=last_ms, until_ms=until_ms, digest=digest, setbacks=setbacks
        )


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """What a cluster keeps outside its log, from `time_ms` on. The other fields are as in a backup's manifest."""

    time_ms: int
    settings: dict[str, Any]
    deployments: list[dict[str, Any]]


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """Damage that the archiver has found, and that the head has dropped. `index` is the first entry concerned.

    Attributes:
        base: the lost one, if the loss is of a base.
        last_index, setbacks: those of the lost logs, if it is of logs.
    """

    index: Index
    found_ms: int
    reason: str
    base: Base | None = None
    last_index: Index = 0
    setbacks: tuple[Setback, ...] = ()


class Expiry(msgspec.Struct, frozen=True, kw_only=True):
    """Retention has dropped the bases before `base`, and the logs that start before `first_index`."""

    base: Base
    first_index: Index


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """The table of contents of a history. Each tuple is in order, oldest first. Between two chains lies a gap.

    Attributes:
        history: CLUSTER_ID/RUN.
        cluster: the cluster's name.
        losses: those that have neither expired nor come back. A restore does not need them.
        expiry: what may be deleted. Lost objects are not named either, but must stay in case they are intact.
        continues: the earlier histories of the same log, which ended because the target was emptied.
    """

    format: int = ARCHIVE_FORMAT
    history: str
    cluster: str
    bases: tuple[Base, ...] = ()
    chains: tuple[Chain, ...] = ()
    setups: tuple[Setup, ...] = ()
    losses: tuple[Loss, ...] = ()
    expiry: Expiry | None = None
    continues: tuple[str, ...] = ()


class Listed(NamedTuple):
    """An object in a target's listing. `stamp` changes whenever the object is written to."""

    size_bytes: int
    stamp: str


class _SealedHead(msgspec.Struct):
    sha256: str
    head: msgspec.Raw


class _Versioned(msgspec.Struct):
    format: int


class _Stamp(msgspec.Struct, array_like=True, gc=False):
    """The start of a `wire.Payload`, which is decoded without copying the frames."""

    group: int
    wall_ms: int


_decode_stamp = msgspec.msgpack.Decoder(_Stamp).decode


def time_after(time_ms: int, entry: Entry) -> int:
    """Return the time of an entry, given that of the one before it. Only writes carry a time of their own."""
    if entry.kind != KIND_FRAMES:
        return time_ms
    stamp = _decode_stamp(entry.data)
    if stamp.group != wire.GROUP_FRAMES:
        return time_ms
    return next_log_time(time_ms, stamp.wall_ms, wire.VERSION)


def head_name(history: str) -> str:
    return f"{history}/head.json"


def base_name(history: str, base: Base) -> str:
    return f"{history}/base/{base.index:020}-{base.created_ms}.zb"


def log_name(history: str, first_index: Index) -> str:
    return f"{history}/log/{first_index:020}"


class LogDraft:
    """A log that is encoded and hashed up to its last field. Unlike whole logs, drafts can be made in parallel."""

    def __init__(self, log: Log) -> None:
        self.entries = log.entries
        body = msgspec.msgpack.encode(log)
        self._start = memoryview(body)[: -len(msgspec.msgpack.encode(log.previous))]
        self._hash = hashlib.sha256(self._start)

    def encode(self, previous: str) -> bytes:
        end, whole = msgspec.msgpack.encode(previous), self._hash.copy()
        whole.update(end)
        return b"".join([whole.digest(), self._start, end])


def encode_log(log: Log) -> bytes:
    return LogDraft(log).encode(log.previous)


def log_digest(data: bytes) -> str:
    """Return the digest by which the next log and the head refer to an encoded log."""
    return data[:_DIGEST_BYTES].hex()


def decode_log(name: str, data: bytes) -> Log:
    """Check and decode the object `name`.

    Raises:
        ValueError: It is damaged, or belongs under another name.
        FormatTooNew: A newer release has written it.
    """
    body = memoryview(data)[_DIGEST_BYTES:]
    _check_digest(body, log_digest(data))
    _check_format(name, msgspec.msgpack.decode(body, type=_Versioned))
    log = msgspec.msgpack.decode(body, type=Log)
    _check_name(name, log_name(log.history, log.entries[0].index))
    return log


def encode_head(head: Head) -> bytes:
    body = msgspec.json.encode(head)
    return msgspec.json.encode(_SealedHead(hashlib.sha256(body).hexdigest(), msgspec.Raw(body)))


def decode_head(name: str, data: bytes) -> Head:
    """Check and decode the object `name`. The errors are those of `decode_log`."""
    try:
        sealed = msgspec.json.decode(data, type=_SealedHead)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(f"it cannot be decoded ({error})") from None
    _check_digest(memoryview(sealed.head), sealed.sha256)
    _check_format(name, msgspec.json.decode(sealed.head, type=_Versioned))
    head = msgspec.json.decode(sealed.head, type=Head)
    _check_name(name, head_name(head.history))
    return head


def _check_digest(body: memoryview, expected: str) -> None:
    if hashlib.sha256(body).hexdigest() != expected:
        raise ValueError("it does not match its checksum")


def _check_name(name: str, own_name: str) -> None:
    if name != own_name:
        raise ValueError(f"it has the content of {own_name}")


def _check_format(name: str, found: _Versioned) -> None:
    if found.format > ARCHIVE_FORMAT:
        raise FormatTooNew(
            f"{name}: archive format {found.format}, but this zcluster supports only up to {ARCHIVE_FORMAT}; use the "
            "version that wrote it, or a newer one"
        )
