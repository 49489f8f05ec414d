"""The notices that wake an idle member.

    a record at its offset    StreamBackend.notify_of_record --> IdleNotices --+
    a change of its keys      a watch of the store ------------> IdleNotices --+--> wake-up --> its `Sleep` ends
    a stop, a seek, the loss of its lease -------------------------------------+

A notice carries no data. It sets a flag and then the wake-up, and the member clears the wake-up before it reads the
flags, so none is lost. An error is a notice too: the member's next request raises it, or shows that it has passed.
"""

from collections.abc import Iterable
from typing import Any, Protocol

from zcluster.client.kv.backend import BaseBackend
from zcluster.client.kv.watch import Feed, Reader


class AnyWakeup(Protocol):
    """A `ThreadWakeup` or a `LoopWakeup`, for one sleeper. Unlike an event, it is safe to set in a signal handler."""

    def set(self) -> None:
        """End the current or the next sleep. For any thread."""

    def clear(self) -> None: ...


class _FirstChange(Reader):
    """A watch that only wakes the member at its first answer."""

    def __init__(self, feed: Feed, prefix: str, revision: int, wakeup: AnyWakeup) -> None:
        super().__init__(feed, prefix, revision)
        self.has_answer = False
        self._wakeup = wakeup
        self._ask()

    def receive(self, answer: Any) -> None:
        if not self.closed:
            self.has_answer = True
            self._wakeup.set()


class IdleNotices:
    """The notices of one sleep.

    Attributes:
        has_record: The stream may have a new record.
    """

    def __init__(self, wakeup: AnyWakeup) -> None:
        self.has_record = False
        self._wakeup = wakeup
        self._watches: list[_FirstChange] = []

    def receive(self, answer: None) -> None:
        """Take the notice of a record."""
        self.has_record = True
        self._wakeup.set()

    def watch(self, store: BaseBackend, prefixes: Iterable[str], revision: int) -> None:
        """Also wake for changes of these keys after `revision`.

        Raises:
            Closed: The client has been closed.
        """
        self._watches += (_FirstChange(store.new_feed(), prefix, revision, self._wakeup) for prefix in prefixes)

    @property
    def keys_have_changed(self) -> bool:
        return any(watch.has_answer for watch in self._watches)

    def close(self) -> None:
        """End the watches. The wait for a record ends when this object is dropped."""
        for watch in self._watches:
            watch.close()
