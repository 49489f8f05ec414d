"""Track the revision at which a watch on etcd resumes after a lost connection. Pure: `now` is handed in.

Changes are not enough: a watch of quiet keys would resume at a revision that was compacted long ago. etcd also sends
*progress notifications*, "nothing for you up to revision R". The periodic ones are exact, but come every ten minutes by
default. So a watch asks for more. Older versions of etcd let a requested one overtake changes that are still queued
(etcd-io/etcd#15220), so it counts only after a later one has arrived, some time after it and with no change in between.
"""

from typing import Any, Final

from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.attempts import StaleToken, needs_login, refusal
from zcluster.adapters.etcd.calls import key_text, prefix_range
from zcluster.adapters.etcd.history import Fingerprint
from zcluster.errors import Compacted, Unknown

ASK_S: Final = 1.0
ASKS_PER_S_MAX: Final = 100
CONFIRM_S: Final = 0.75
"""A requested notification counts after this time without a change."""
PROGRESS_REQUEST: Final = m.WatchRequest(progress_request=m.WatchProgressRequest())


def ask_interval(watches: int) -> float:
    """Seconds between the progress requests of one watch, given the number of watches on its connection."""
    return max(ASK_S, watches / ASKS_PER_S_MAX)


class WatchProgress:
    """The state of one watch across its streams. `revision`: all changes up to this one were received."""

    def __init__(self, prefix: str, revision: int, previous: bool) -> None:
        self.revision = revision
        self.fingerprint = Fingerprint(prefix, revision)
        self._prefix = prefix
        self._previous = previous
        self._delivered = revision  # changes up to this one would be repetitions
        self._unconfirmed: tuple[int, float] | None = None  # a requested notification's revision, and when it came
        self._was_refused = False

    def open_request(self) -> Any:
        """Return the first request of a new stream."""
        self._unconfirmed = None
        first, end = prefix_range(self._prefix)
        create = m.WatchCreateRequest(
            key=first, range_end=end, start_revision=self.revision + 1, progress_notify=True, prev_kv=self._previous
        )
        return m.WatchRequest(create_request=create)

    def take(self, answer: Any, now: float) -> list[Any]:
        """Return an answer's changes, flat, as `client.kv.watch.Reader` takes them.

        Raises:
            StaleToken: The caller must log in, and open another stream.
            Error: Any other error ends the watch.
        """
        if answer.canceled:
            error = Compacted() if answer.compact_revision else refusal(answer.cancel_reason)
            if needs_login(error, self._was_refused):
                self._was_refused = True
                raise StaleToken(answer.cancel_reason)
            raise error or Unknown(f"etcd ended the watch: {answer.cancel_reason}")
        self._was_refused = False
        if answer.events:
            return self._take_changes(answer.events)
        if answer.created:  # its revision is the store's, which the watch may not have reached
            return []
        if answer.watch_id != m.ALL_WATCHES:
            self.revision = max(self.revision, answer.header.revision)
        elif self._unconfirmed is None:
            self._unconfirmed = answer.header.revision, now
        elif now - self._unconfirmed[1] >= CONFIRM_S:
            self.revision = max(self.revision, self._unconfirmed[0])
            self._unconfirmed = answer.header.revision, now
        return []

    def _take_changes(self, events: Any) -> list[Any]:
        changes: list[Any] = []
        for event in events:
            pair, is_deletion = event.kv, event.type == m.EVENT_DELETE
            if pair.mod_revision <= self._delivered:  # a node that lags may go back in time (etcd-io/etcd#15271)
                continue
            self.fingerprint.note_change(pair, is_deletion)
            changes += (pair.mod_revision, key_text(pair.key), None if is_deletion else pair.value)
            if self._previous:
                is_new = not is_deletion and pair.create_revision == pair.mod_revision
                if not is_new and not event.HasField("prev_kv"):  # etcd leaves out a previous value that is compacted
                    raise Compacted()
                changes.append(None if is_new else event.prev_kv.value)
        self._unconfirmed = None
        self.revision = self._delivered = max(self._delivered, events[-1].kv.mod_revision)
        return changes
