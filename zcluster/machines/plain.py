"""Turn a plain object into a replicated machine, with sessions and exactly-once.

    class Tickets:
        def __init__(self): self.given = 0
        def apply(self, op): self.given += 1; return self.given      # one operation; may change the state
        def query(self, op): return self.given                       # one read-only operation
        def dump(self): return self.given                            # the whole state as plain data ..
        def load(self, state): self.given = state                    # .. and back

    machine = PlainMachine(Tickets)

An operation is a list of str, bytes, int, bool or None. A result is anything that MessagePack can hold, except a list
of an int and a str, which means an error. The object must be deterministic: no clock, no randomness, no iteration over
a set. For bad input it must return a result instead of raising.

Unlike `ClusterMachine`, this machine copies the whole state for a capture. The snapshot format is:

    chunk 0    [version, index, log time in ms, registrations, bytes of the state]
    then       slices of the encoded state, as bytes; then lists of session rows (`Sessions.load`); then nil
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Protocol

from zcluster.base.owned_files import OwnedFile
from zcluster.base.wire import VERSION, decode, encode
from zcluster.errors import FormatTooNew
from zcluster.machines.host import SessionMachine
from zcluster.machines.service import CHUNK_BYTES
from zcluster.machines.sessions import Session, Sessions, session_rows

SESSIONS_MAX: Final = 10_000


class Plain(Protocol):
    """The object to replicate. The module's docstring has an example."""

    def apply(self, op: list[Any], /) -> Any: ...

    def query(self, op: list[Any], /) -> Any: ...

    def dump(self) -> Any: ...

    def load(self, state: Any, /) -> None: ...


class PlainMachine(SessionMachine):
    """A `zcluster.machines.api.Machine` around a plain object.

    Args:
        new: Creates an empty object. It is called at the start and for each restore.
        sessions_max: The number of client sessions to remember.
    """

    def __init__(self, new: Callable[[], Plain], sessions_max: int = SESSIONS_MAX) -> None:
        super().__init__(lambda ops: [self._plain.apply(op) for op in ops], sessions_max)
        self._new = new
        self._plain = new()

    def query(self, ops: list[Any]) -> bytes:
        """See Machine.query."""
        return encode([self._plain.query(op) for op in ops])

    def maintain(self) -> bool:
        """See Machine.maintain."""
        return False

    def state_hash(self) -> str:
        """See Machine.state_hash."""
        digest = hashlib.blake2b(encode((self.sessions.now_ms, self._plain.dump())), digest_size=16)
        self.sessions.hash_into(digest)
        return digest.hexdigest()

    def capture(self) -> PlainSnapshot:
        """See Machine.capture; the state is copied."""
        sessions = self.sessions
        header = [self.version, self.index, sessions.now_ms, sessions.registrations]
        return PlainSnapshot(header, encode(self._plain.dump()), sessions.capture())

    def restore(self, chunks: Iterator[bytes]) -> None:
        """See Machine.restore. After an error the state is unchanged."""
        contents = map(decode, chunks)
        version, index, now_ms, registrations, size_bytes = next(contents)
        if version > VERSION:
            raise FormatTooNew(f"the snapshot has version {version}, this zcluster reads up to {VERSION}; upgrade it")
        state, sessions, ended = bytearray(), Sessions(self.sessions.sessions_max), False
        for content in contents:
            if type(content) is bytes:
                state += content
            elif content is None:
                ended = True
            else:
                sessions.load(content)
        if not ended or len(state) != size_bytes:
            raise ValueError("snapshot is damaged: its end is missing")
        plain = self._new()
        plain.load(decode(state))
        sessions.now_ms, sessions.registrations = now_ms, registrations
        self.index, self._plain, self.sessions = index, plain, sessions
        self._begin(version)


class PlainSnapshot:
    """A copy of the state."""

    files: Sequence[OwnedFile] = ()

    def __init__(self, header: list[int], state: bytes, sessions: list[tuple[int, Session]]) -> None:
        self._header = header
        self._state = state
        self._sessions = sessions

    def chunks(self) -> Iterator[bytes]:
        """See Snapshot.chunks."""
        state = self._state
        yield encode([*self._header, len(state)])
        for begin in range(0, len(state), CHUNK_BYTES):
            yield encode(state[begin : begin + CHUNK_BYTES])
        for rows in session_rows(self._sessions):
            yield encode(rows)
        yield encode(None)

    def digest(self) -> Iterator[str | None]:
        """See Snapshot.digest."""
        digest = hashlib.blake2b(digest_size=16)
        for chunk in self.chunks():
            digest.update(chunk)
            yield None
        yield digest.hexdigest()
