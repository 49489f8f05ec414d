"""Fetch owned files from peers by name, deciding which piece to request next and from which peer. Pure.

    want(file) --> FileRequest(offset) --+-- INTACT, bytes --> next piece ... --> `fetched` --> stored(file)
                                         +-- ABSENT, DAMAGED or silence --> the same piece, from the next peer
                                                  +-- no peer is left --> `failed`, and try again later

Repairs and checkpoint transfers both get their files this way. A file has the same bytes on every replica, so its
pieces may come from different peers. Each file has one request under way, and several files are fetched at once.

The sockets are in `connections`. The module `repairs` answers requests and writes the files.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Final

import msgspec

from zcluster.base.owned_files import NewFile, OwnedFile
from zcluster.base.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.machines.service import Natural

PIECE_BYTES: Final = 1 << 20
FETCHING_BYTES_MAX: Final = 16 << 20
FETCHING_MAX: Final = 16
"""Bounds on the files that are being fetched or written, because these files are held in memory."""
ANSWER_WITHIN: Final[Nanoseconds] = 1500 * MS
RETRY_AFTER: Final[Nanoseconds] = 1000 * MS
RETRY_LOST_AFTER: Final[Nanoseconds] = 10_000 * MS

INTACT, ABSENT, DAMAGED = 0, 1, 2
"""The verdicts on a peer's copy. ABSENT means that the peer's state lacks the file, or the peer is busy or silent."""


class FileRequest(msgspec.Struct, frozen=True, array_like=True):
    """Asks for `size` bytes of a file's content."""

    file: OwnedFile
    offset: Natural
    size: Natural

    @property
    def is_valid(self) -> bool:
        return 0 < self.size <= min(PIECE_BYTES, self.file.size_bytes - self.offset)


class FileReply(msgspec.Struct, frozen=True, array_like=True):
    """The header of the reply to a `FileRequest`. The file's bytes follow in a separate part of the message."""

    request: FileRequest
    verdict: int


class _Fetch:
    """A file that is being fetched.

    For the current piece, `untried` holds the peers that have not been asked yet, and `verdicts` holds the answers of
    the peers that were asked.
    """

    __slots__ = ("due", "parts", "peer", "request", "untried", "verdicts")

    def __init__(self, request: FileRequest) -> None:
        self.request = request
        self.parts: list[bytes] = []
        self.peer: ReplicaId = NO_REPLICA
        self.due: Nanoseconds = NEVER
        self.untried: list[ReplicaId] = []
        self.verdicts: set[int] = set()


class Fetcher:
    """The files that this replica lacks, and the requests for them.

    Args:
        send: Sends a request to a peer. The request may be lost.
        peers: Returns the other replicas.
        fetched: Called with a complete file that is not verified yet. The callee must later call `stored` or `retry`.
        failed: Called with a file and the peers' verdicts whenever no peer could supply a piece of the file.

    Attributes:
        source: The peer to ask first.
        wanted: The files that are neither stored nor forgotten.
    """

    def __init__(
        self,
        send: Callable[[ReplicaId, FileRequest], None],
        peers: Callable[[], Sequence[ReplicaId]],
        fetched: Callable[[NewFile], None],
        failed: Callable[[OwnedFile, Collection[int]], None],
        piece_bytes: int = PIECE_BYTES,
    ) -> None:
        self.source: ReplicaId = NO_REPLICA
        self.wanted: dict[OwnedFile, None] = {}
        self._send = send
        self._peers = peers
        self._fetched = fetched
        self._failed = failed
        self._piece_bytes = piece_bytes
        self._queue: deque[OwnedFile] = deque()
        self._resting: dict[OwnedFile, Nanoseconds] = {}  # the time of each file's next attempt
        self._wake_at: Nanoseconds = NEVER
        self._arriving: dict[OwnedFile, _Fetch] = {}
        self._in_memory: dict[OwnedFile, None] = {}  # arriving, or being written

    def want(self, file: OwnedFile, *, urgent: bool = False) -> None:
        """Fetch a file until it is stored or forgotten. An urgent file goes to the front of the queue."""
        if urgent and file not in self._in_memory:
            self._queue.appendleft(file)
        elif file not in self.wanted:
            self._queue.append(file)
        self.wanted[file] = None

    def forget(self, file: OwnedFile) -> None:
        """Stop fetching a file."""
        self.wanted.pop(file, None)
        if self._arriving.pop(file, None) is not None:
            del self._in_memory[file]

    def stored(self, file: OwnedFile) -> None:
        """Record that a fetched file is written."""
        del self._in_memory[file]
        self.wanted.pop(file, None)

    def retry(self, file: OwnedFile, at: Nanoseconds) -> None:
        """Drop the pieces of a file that have arrived, and start fetching it again at the time `at`."""
        self._arriving.pop(file, None)
        del self._in_memory[file]
        self._resting[file], self._wake_at = at, min(self._wake_at, at)

    def next_deadline(self) -> Nanoseconds:
        if not self.wanted:
            return NEVER
        if self._queue and self._has_room():
            return 0
        return min([self._wake_at, *(one.due for one in self._arriving.values())])

    def turn(self, now: Nanoseconds) -> None:
        """Move on from peers that have timed out, and start fetching the next queued files."""
        for fetch in [one for one in self._arriving.values() if now >= one.due]:
            fetch.verdicts.add(ABSENT)
            self._ask_next_peer(fetch, now)
        if now >= self._wake_at:
            self._queue += [file for file, at in self._resting.items() if at <= now]
            self._resting = {file: at for file, at in self._resting.items() if at > now}
            self._wake_at = min(self._resting.values(), default=NEVER)
        begun: set[OwnedFile] = set()
        while self._queue and self._has_room():
            file = self._queue.popleft()
            if file in self.wanted and file not in self._in_memory and file not in begun:
                begun.add(file)
                self._in_memory[file] = None
                self._arriving[file] = fetch = _Fetch(self._request(file, 0))
                self._begin_piece(fetch, now)

    def answered(self, peer: ReplicaId, reply: FileReply, data: bytes, now: Nanoseconds) -> bool:
        """Take a peer's answer. Return whether it brought a piece that was awaited."""
        request = reply.request
        file, fetch = request.file, self._arriving.get(request.file)
        if fetch is None or fetch.request != request:
            return False
        if reply.verdict != INTACT or len(data) != request.size:
            if peer == fetch.peer:
                fetch.verdicts.add(DAMAGED if reply.verdict == DAMAGED else ABSENT)
                self._ask_next_peer(fetch, now)
            return False
        self.source = peer
        fetch.parts.append(data)
        if request.offset + request.size < file.size_bytes:
            fetch.request = self._request(file, request.offset + request.size)
            self._begin_piece(fetch, now)
        else:
            del self._arriving[file]
            self._fetched(NewFile(file, fetch.parts))
        return True

    def _has_room(self) -> bool:
        size_bytes = sum(file.size_bytes for file in self._in_memory)
        return len(self._in_memory) < FETCHING_MAX and size_bytes < FETCHING_BYTES_MAX

    def _request(self, file: OwnedFile, offset: int) -> FileRequest:
        return FileRequest(file, offset, min(self._piece_bytes, file.size_bytes - offset))

    def _begin_piece(self, fetch: _Fetch, now: Nanoseconds) -> None:
        fetch.untried = sorted(self._peers(), key=lambda peer: peer != self.source)
        fetch.verdicts.clear()
        self._ask_next_peer(fetch, now)

    def _ask_next_peer(self, fetch: _Fetch, now: Nanoseconds) -> None:
        """Request the current piece from the next peer. If none is left, retry the file later and call `failed`."""
        if fetch.untried:
            fetch.peer, fetch.due = fetch.untried.pop(0), now + ANSWER_WITHIN
            self._send(fetch.peer, fetch.request)
            return
        self.retry(fetch.request.file, now + (RETRY_AFTER if ABSENT in fetch.verdicts else RETRY_LOST_AFTER))
        self._failed(fetch.request.file, fetch.verdicts)
