"""`ClusterUnderTest`: a private cluster that knows what the clients of a test did, and judges it."""

from __future__ import annotations

import os
import time
import weakref
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from zcluster.admin.local import LocalCluster
from zcluster.errors import InvalidInput
from zcluster.system import run_files
from zcluster.testing.recording import Recording, history

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.checker.history import Operation
    from zcluster.checker.verdict import Verdict
    from zcluster.testing.during import During


class ClusterUnderTest(LocalCluster):
    """A `LocalCluster` with what a test needs besides: `during`, `assert_linearizable`, `history`."""

    def __init__(self, **settings: Any) -> None:
        """`settings`: those of LocalCluster."""
        self._clients: weakref.WeakSet[Client] = weakref.WeakSet()
        self._tests = 0
        super().__init__(**settings)
        self.nodes_at_first = len(self.nodes)
        self.begin_test()

    @property
    def _histories(self) -> Path:
        """Where other processes record what they do."""
        return self.directory / "history"

    def begin_test(self) -> None:
        """Forget what clients did so far."""
        self._tests += 1
        self.began_ns = time.monotonic_ns()
        self.began_at = datetime.now().isoformat(timespec="milliseconds")  # as the logs have it
        directory = self._histories / f"{os.getpid()}-{self._tests}"
        directory.mkdir(parents=True, exist_ok=True)
        if self._tests == 1:
            self.recording = Recording(directory, os.getpid())
        else:
            self.recording.begin_anew(directory)

    def connect(self) -> Client:
        """A client whose key-value store is recorded: in any thread and event loop, also in a task or a process that it
        is sent to. Closed at the end of the test."""
        from zcluster.testing.clients import RecordedClient

        self.control.take_over()
        client = RecordedClient(self.spec, self.recording)
        self._clients.add(client)
        return client

    def close_clients(self) -> None:
        for client in list(self._clients):
            client.close()
        self._clients.clear()

    def close(self) -> None:
        if os.getpid() != self._creator_pid or self.closed:
            return
        self.close_clients()
        super().close()
        run_files.remove_tree(self._histories)  # of a `data_dir`; else all is gone by now

    # -- faults -------------------------------------------------------------------------------------------------------
    def during(
        self,
        *,
        kill: str | None = None,
        pause: str | None = None,
        isolate: str | None = None,
        slow: str | None = None,
        flaky: str | None = None,
        every: float | str | None = None,
        lasts: float | str | None = None,
        ms: float = 50.0,
        loss: float = 0.1,
    ) -> During:
        """A fault while a `with` block runs. When the block has ended, so has the fault, and the cluster is healthy.

        Args:
            kill, pause, isolate, slow, flaky: one of them, with whom it meets: a node, "leader", "followers", "random".
            every: the fault comes again so often: "500ms", "2s", or seconds. The leader is whoever leads by then. None:
                one fault, from before the block to its end.
            lasts: each of them; by default half of `every`.
            ms: of `slow`, each way. loss: of `flaky`, a share.
        Raises: InvalidInput, and what keeps the first fault from being done; at the end Degraded, if the cluster does
            not become healthy.
        """
        from zcluster.testing.during import During

        given = {"kill": kill, "pause": pause, "isolate": isolate, "slow": slow, "flaky": flaky}
        chosen = [(kind, selector) for kind, selector in given.items() if selector is not None]
        if len(chosen) != 1:
            raise InvalidInput(f'during: name one fault, of {", ".join(given)}; for example kill="leader"')
        ((kind, selector),) = chosen
        amount = {"slow": ms, "flaky": loss}.get(kind, 0.0)
        return During(self, kind, selector, _seconds("every", every), _seconds("lasts", lasts), amount)

    # -- what clients did ---------------------------------------------------------------------------------------------
    def history(self, *, stale_reads: bool = False) -> list[Operation]:
        """What the clients of this test did so far, as `zcluster.checker.verdict.check_history` takes it.

        Args:
            stale_reads: see `assert_linearizable`.
        """
        return history(self.recording.entries(), stale_reads=stale_reads)

    def save_history(self, path: str | os.PathLike[str]) -> None:
        """For `zcluster check FILE --draw PICTURE.html`."""
        from zcluster.checker.history import write_history

        with open(Path(path), "w", encoding="utf-8") as stream:
            write_history(stream, self.history())

    def assert_linearizable(self, *, stale_reads: bool = False, timeout: float = 60.0) -> Verdict:
        """Fail unless one order of all that this test's clients did explains every answer they got.

        Args:
            stale_reads: reads with consistency "eventual" or `bounded` may be as old as they promise. By default they
                are judged as all others: a program that acts upon what it reads mostly needs the newest value.
            timeout: seconds for the search; what is not decided by then fails, too.
        Raises: AssertionError, which shows the operations that fit into no order. Also if no operation succeeded.
        """
        __tracebackhide__ = True
        from zcluster.checker.verdict import check_record
        from zcluster.testing.report import complaint

        operations = self.history(stale_reads=stale_reads)
        verdict = check_record(operations, timeout)
        if verdict.result != "linearizable":
            raise AssertionError(complaint(verdict, operations, timeout))
        return verdict


def _seconds(name: str, span: float | str | None) -> float | None:
    from zcluster.cli.arguments import parse_duration

    if not isinstance(span, str):
        return span
    try:
        return parse_duration(span)
    except ValueError as error:
        raise InvalidInput(f"{name}: {error}") from None
