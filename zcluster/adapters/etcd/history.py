"""Notice that etcd has gone back to an older copy of its data, as after `snapshot restore`.

A restored cluster can have the same id and the same Raft term as before, and it hands out the lost revisions again.
There are two signs:

    History       a linearizable answer has a lower revision than one that arrived before its request was sent
    Fingerprint   the revision has caught up, but at the revision where a watch resumes its keys are not as they were
"""

import threading
from typing import Any, Final, NamedTuple

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.attempts import LOCAL, READ
from zcluster.base.checksum import crc32

SAMPLE_KEYS: Final = 100
_WITH_REVISION: Final = (m.RANGE, m.PUT, m.DELETE, m.TXN)


class Seen(NamedTuple):
    """The number of restores that were noticed, and the highest revision since the last one."""

    restores: int = 0
    revision: int = 0


class History:
    """The knowledge of one backend. Safe for many threads."""

    def __init__(self) -> None:
        self.seen = Seen()
        self._lock = threading.Lock()

    def cluster_id(self) -> str:
        return str(self.seen.restores or "")

    def note_answer(self, before: Seen, request: calls.Request, answer: Any) -> None:
        """Compare an answer with what had been seen `before` its request was sent."""
        if request.kind == LOCAL or request.method not in _WITH_REVISION:
            return
        if request.method is m.TXN and not (request.message.success or request.message.failure):
            return  # a node answers this by itself, although it may lag
        if answer.header.revision < before.revision:
            self.note_restore(before.restores)
        else:
            self.note_revision(before.restores, answer.header.revision)

    def note_revision(self, restores: int, revision: int) -> None:
        """Note that etcd has reached a revision, unless further restores were noticed since this count."""
        if revision > self.seen.revision:
            with self._lock:
                if restores == self.seen.restores:
                    self.seen = Seen(restores, max(revision, self.seen.revision))

    def note_restore(self, restores: int) -> None:
        """Count a restore, unless another caller has done so since this count."""
        with self._lock:
            if restores == self.seen.restores:
                self.seen = Seen(restores + 1)


class Put(NamedTuple):
    """One version of a key."""

    key: bytes
    revision: int
    checksum: int

    @classmethod
    def of(cls, pair: Any) -> Put:
        return cls(pair.key, pair.mod_revision, crc32(pair.value))


class Fingerprint:
    """The little that a watch remembers of its keys. It takes one read; the changes then keep it up to date.

    Attributes:
        count: The number of the keys, or None before that read.
    """

    def __init__(self, prefix: str, revision: int) -> None:
        self.count: int | None = None
        self._prefix = prefix
        self._changed_at = revision  # no key has a higher revision
        self._sample: int | None = None  # a hash of the first keys and their revisions, until the next change
        self._last_put: Put | None = None

    def take(self, revision: int) -> calls.Calls[None]:
        """Read the keys at the revision that the watch has reached."""
        answer = yield self._read_sample(revision)
        self.count, self._sample = answer.count, _hash(answer.kvs)

    def note_change(self, pair: Any, is_deletion: bool) -> None:
        self._changed_at = pair.mod_revision
        self._sample = None
        if self.count is not None:
            self.count += -1 if is_deletion else pair.create_revision == pair.mod_revision
        if not is_deletion:
            self._last_put = Put.of(pair)
        elif self._last_put is not None and self._last_put.key == pair.key:
            self._last_put = None

    def matches(self, revision: int) -> calls.Calls[bool]:
        """Return whether etcd's keys, at the revision that the watch has reached, are as the watch has seen them."""
        answer = yield self._read_sample(revision)
        if self.count not in (None, answer.count) or self._sample not in (None, _hash(answer.kvs)):
            return False
        if any(pair.mod_revision > self._changed_at for pair in answer.kvs):
            return False
        if self._last_put is None:
            return True
        answer = yield calls.Request(m.RANGE, m.RangeRequest(key=self._last_put.key, revision=revision), READ)
        return [Put.of(pair) for pair in answer.kvs] == [self._last_put]

    def _read_sample(self, revision: int) -> calls.Request:
        first, end = calls.prefix_range(self._prefix)
        message = m.RangeRequest(key=first, range_end=end, limit=SAMPLE_KEYS, revision=revision, keys_only=True)
        return calls.Request(m.RANGE, message, READ)


def _hash(pairs: Any) -> int:
    return hash(tuple((pair.key, pair.mod_revision) for pair in pairs))
