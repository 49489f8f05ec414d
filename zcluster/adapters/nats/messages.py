"""The layout of streams and records in JetStream, and the parts of its JSON API that the adapter uses.

    stream "orders"     the JetStream stream `zcluster-orders`. A name that NATS does not allow is replaced by a digest
    its description     JSON with the stream's real name and its id
    its subjects        `zcluster.streams.zcluster-orders.any`; and the same with the id in place of `any`, for appends
                        that must not reach a later stream of that name
    after each append   the server publishes the headers below `zcluster.appended.zcluster-orders`, which wakes readers
    its max_bytes       retention if the stream discards old messages. If it refuses new ones instead, the stream has no
                        such retention, and this is the reservation that its account requires
    a record's key      the header `Zcluster-Key`, percent-encoded

Source: https://docs.nats.io/reference/reference-protocols/nats_api_reference
"""

import hashlib
import re
from datetime import datetime
from enum import IntEnum
from typing import Any, Final
from urllib.parse import quote, unquote

import msgspec

from zcluster.machines.streams.records import NO_STREAM, Record, RetentionChange, StreamInfo, milliseconds_of, time_of

ALL_SUBJECTS: Final = "zcluster.streams.>"
NANOSECONDS: Final = 1_000_000_000
AGE_S_MAX: Final = 9e9
"""JetStream counts nanoseconds in 63 bits."""
NO_LIMIT: Final = -1
RESERVATION_BYTES_MAX: Final = 256 << 20
RESERVATION_BYTES_MIN: Final = 1 << 20
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,200}")
_KEY: Final = "Zcluster-Key"
_KEY_LINE: Final = re.compile(rf"\r\n{_KEY}: *=(\S*)\r\n".encode())


class Code(IntEnum):
    """JetStream's codes of the errors that the adapter handles."""

    NO_PLACEMENT = 10005
    NO_MESSAGE = 10037
    MESSAGE_TOO_LARGE = 10054
    NAME_IN_USE = 10058
    NO_STREAM = 10059
    WRONG_LAST_SEQUENCE = 10071
    NOT_CLUSTERED = 10074
    HEADERS_TOO_LARGE = 10097
    MAX_BYTES_REQUIRED = 10113
    DUPLICATE_IN_PROCESS = 10158
    TOO_MANY_REQUESTS = 10167


NO_LEADER: Final = frozenset({10004, 10008, 10009, 10118})
TRY_AGAIN: Final[dict[int | None, str]] = {
    **dict.fromkeys(NO_LEADER, "JetStream has no leader, or the stream's servers are down"),
    Code.DUPLICATE_IN_PROCESS: "the record is still being replicated",
    Code.TOO_MANY_REQUESTS: "it has too many requests",
}
"""The codes of passing conditions, and what they mean."""
LIMITS: Final = frozenset({10002, 10005, 10023, 10027, 10047, 10077, 10113, 10122})
"""The codes for too little storage, too few servers and too many streams."""


class Failure(msgspec.Struct):
    err_code: int = 0
    description: str = ""


class Reply(msgspec.Struct):
    error: Failure | None = None

    @property
    def code(self) -> int | None:
        return None if self.error is None else self.error.err_code

    @property
    def lacks_servers(self) -> bool:
        """Whether too few servers run for a new stream. Only its text tells this error from one for full servers."""
        return self.error is not None and self.code == Code.NO_PLACEMENT and "storage" not in self.error.description


class Acknowledgement(Reply):
    seq: int = 0


class Message(msgspec.Struct):
    seq: int
    time: datetime
    hdrs: bytes = b""
    data: bytes = b""

    def record(self) -> Record:
        match = _KEY_LINE.search(self.hdrs)
        return Record(self.seq - 1, match and unquote(match[1]), self.data, time_of(milliseconds_of(self.time)))


class MessageReply(Reply):
    message: Message | None = None


class Identity(msgspec.Struct):
    name: str
    id: int


class State(msgspec.Struct, frozen=True):
    messages: int = 0
    bytes: int = 0
    first_seq: int = 0
    last_seq: int = 0
    last_ts: datetime | None = None


class Placement(msgspec.Struct):
    leader: str = ""


class Description(Reply):
    """A stream. `config` stays a dictionary, so that an update keeps the settings that the adapter does not know."""

    config: dict[str, Any] = {}
    state: State = State()
    cluster: Placement | None = None

    @property
    def leaderless(self) -> bool:
        """Whether a follower has answered, whose state may be out of date."""
        return self.config.get("num_replicas", 1) > 1 and not (self.cluster and self.cluster.leader)

    def info(self) -> StreamInfo | None:
        """Return the description as a `StreamInfo`, or None if zcluster did not create the stream."""
        try:
            identity = msgspec.json.decode(self.config.get("description", ""), type=Identity)
        except msgspec.DecodeError:
            return None
        max_bytes = self.config["max_bytes"]
        return StreamInfo(
            identity.name,
            identity.id,
            first=self.state.first_seq - 1 if self.state.messages else self.state.last_seq,
            end=self.state.last_seq,
            size_bytes=self.state.bytes,
            max_age=self.config["max_age"] / NANOSECONDS or None,
            max_bytes=None if max_bytes == NO_LIMIT or self.config.get("discard") == "new" else max_bytes,
        )


class Listing(Reply):
    total: int = 0
    streams: list[Description] | None = None
    missing: list[str] | None = None


class Limits(msgspec.Struct, frozen=True):
    """A number below 1 means no limit."""

    max_storage: int = NO_LIMIT
    storage_max_stream_bytes: int = NO_LIMIT
    max_bytes_required: bool = False


class Tier(msgspec.Struct):
    limits: Limits = Limits()


class Account(Reply):
    limits: Limits = Limits()
    tiers: dict[str, Tier] = {}

    @property
    def requires_max_bytes(self) -> bool:
        return self.limits.max_bytes_required or any(tier.limits.max_bytes_required for tier in self.tiers.values())

    def reservation_bytes(self, replicas: int) -> int:
        """Choose the size of a stream that must have one, so that the account has room for several more."""
        limits = self.tiers.get(f"R{replicas}", self).limits
        sizes = (RESERVATION_BYTES_MAX, limits.storage_max_stream_bytes, limits.max_storage // (10 * replicas))
        return min(size for size in sizes if size > 0)


def nats_name(name: str) -> str:
    if _PLAIN_NAME.fullmatch(name):
        return f"zcluster-{name}"
    return f"zcluster_{hashlib.sha256(name.encode()).hexdigest()}"


def subject(name: str, stream_id: int) -> str:
    return f"zcluster.streams.{nats_name(name)}.{'any' if stream_id == NO_STREAM else stream_id}"


def subjects(name: str) -> str:
    return f"zcluster.streams.{nats_name(name)}.>"


def appended_subjects(name: str) -> str:
    return f"zcluster.appended.{nats_name(name)}.>"


def identity(name: str, stream_id: int) -> dict[str, Any]:
    """Return the part of a configuration that holds the stream's name and id."""
    return {
        "name": nats_name(name),
        "description": msgspec.json.encode(Identity(name, stream_id)).decode(),
        "subjects": [subject(name, NO_STREAM), subject(name, stream_id)],
    }


def new_config(name: str, stream_id: int, replicas: int) -> dict[str, Any]:
    return {
        **identity(name, stream_id),
        "storage": "file",
        "num_replicas": replicas,
        "republish": {"src": subjects(name), "dest": appended_subjects(name), "headers_only": True},
    }


def with_retention(config: dict[str, Any], change: RetentionChange) -> dict[str, Any]:
    changed = dict(config)
    if "max_age" in change:
        changed["max_age"] = round(min(change["max_age"] or 0, AGE_S_MAX) * NANOSECONDS)
        if changed["max_age"] != config.get("max_age"):
            changed["duplicate_window"] = 0  # the server chooses the longest that its limits and `max_age` allow
    if "max_bytes" in change:
        changed |= {"max_bytes": change["max_bytes"] or NO_LIMIT, "discard": "old"}
    return changed


def with_reservation(config: dict[str, Any], size_bytes: int) -> dict[str, Any]:
    """Return a configuration with a size limit at which new messages are refused, and no old ones discarded."""
    return config | {"max_bytes": size_bytes, "discard": "new"}


def append_headers(message_id: str, key: str | None, expect: int | None) -> dict[str, str]:
    """JetStream stores a message that is sent again with the same id only once, within its duplicate window."""
    headers = {"Nats-Msg-Id": message_id}
    if key is not None:
        headers[_KEY] = f"={quote(key)}"  # the sign keeps an empty key from being dropped
    if expect is not None:
        headers["Nats-Expected-Last-Sequence"] = str(expect)
    return headers


def size_on_wire(headers: dict[str, str], value: bytes) -> int:
    """Return the size that the server compares with its `max_payload`."""
    return len("NATS/1.0\r\n\r\n") + sum(len(f"{name}: {text}\r\n") for name, text in headers.items()) + len(value)
