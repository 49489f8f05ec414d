"""The place where the loops of one job runner show each other their queues; see `neighbours`. Safe for any thread."""

import threading
from collections.abc import Callable

from zcluster.jobs.runner.neighbours import Neighbours, QueueView


class Board:
    """The latest view of each queue. A loop is woken when another queue changes in a way that concerns it.

    Attributes:
        changes: the number of views that were published.
    """

    def __init__(self) -> None:
        self.changes = 0
        self._lock = threading.Lock()
        self._wakers: dict[str, Callable[[], None]] = {}
        self._views: dict[str, QueueView] = {}
        self._have_all_joined = False

    def join(self, queue: str, wake: Callable[[], None]) -> None:
        """Add a queue. The neighbours of all others are incomplete until it has a view."""
        with self._lock:
            self._wakers[queue] = wake

    def leave(self, queue: str) -> None:
        with self._lock:
            del self._wakers[queue]
            self._views.pop(queue, None)
            self._wake_waiting(queue)

    def all_have_joined(self) -> None:
        """Note that the store was searched for further queues."""
        with self._lock:
            if not self._have_all_joined:
                self._have_all_joined = True
                self._wake_waiting()

    def neighbours(self, queue: str) -> Neighbours:
        """Return the views of all queues but this one."""
        with self._lock:
            views = {name: view for name, view in self._views.items() if name != queue}
            return Neighbours(views, self._have_all_joined and len(views) == len(self._wakers) - 1)

    def maybe_publish(self, queue: str, view: QueueView) -> bool:
        """Replace the view of a queue, and return whether it has changed."""
        with self._lock:
            old = self._views.get(queue)
            if view == old:
                return False
            self._views[queue] = view
            self.changes += 1
            if old is None or old.is_paused != view.is_paused:
                for wake in self._wakers.values():
                    wake()
            else:
                self._wake_waiting(queue)
            return True

    def _wake_waiting(self, except_queue: str = "") -> None:
        for queue, view in self._views.items():
            if queue != except_queue and view.is_waiting:
                self._wakers[queue]()
