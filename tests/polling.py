"""Waiting for a state that no event announces.

Most races have one form: the test waits for one event, and asserts another. Logs, events and the status are written by
other threads and processes, so assert them with `eventually`:

    future.result()
    for attempt in eventually():
        with attempt:
            assert caplog.messages == ["the router was replaced"]
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

PAUSE_MIN_S = 0.003
PAUSE_MAX_S = 0.1
PAUSE_PER_CPU_SECOND = 5


class Polling:
    """The time limit and the pace of a loop that repeats a check.

        polling = Polling()
        while (status := cluster.status())["state"] != "healthy":
            polling.pause(status)

    A loop without pauses would take a processor away from the cluster that it waits for.
    """

    def __init__(self, timeout_s: float = 60.0) -> None:
        self._deadline = time.monotonic() + timeout_s
        self._cpu_s = time.thread_time()

    def pause(self, complaint: object = "the state did not come") -> None:
        """Sleep. After the time limit, fail with `complaint`."""
        assert not self.is_over(), complaint
        self.sleep()

    def is_over(self) -> bool:
        return time.monotonic() >= self._deadline

    def sleep(self) -> None:
        """The more the last check has cost, the longer the sleep."""
        cost_s = time.thread_time() - self._cpu_s
        time.sleep(min(max(cost_s * PAUSE_PER_CPU_SECOND, PAUSE_MIN_S), PAUSE_MAX_S))
        self._cpu_s = time.thread_time()


def until(condition: Callable[[], object], timeout_s: float = 60.0) -> None:
    """Wait until `condition()` is true."""
    polling = Polling(timeout_s)
    while not condition():
        polling.pause()


class Attempt:
    """One try of the assertions in a `with` block. It keeps their failure."""

    def __init__(self) -> None:
        self.failure: AssertionError | None = None

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if isinstance(error, AssertionError):
            self.failure = error
        return self.failure is not None


def eventually(timeout_s: float = 60.0) -> Iterator[Attempt]:
    """Repeat assertions until they hold. After the time limit, raise the last failure.

        future.result()
        for attempt in eventually():
            with attempt:
                assert caplog.messages == ["the router was replaced"]

    Logs, events and the status are written by other threads and processes, so they may lag behind the event that a
    test has waited for. Read them inside the loop, and do nothing else there. Any error but a failed assertion ends
    the test at once. A helper that asserts a command's exit code therefore belongs before the `with`.

    Where a call promises a state on its return, use a plain assertion.
    """
    polling = Polling(timeout_s)
    while True:
        attempt = Attempt()
        yield attempt
        if attempt.failure is None:
            return
        if polling.is_over():
            raise attempt.failure
        polling.sleep()
