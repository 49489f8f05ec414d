"""The feeds of watches on etcd. Each reads a gRPC stream in a thread or a task of its own.

A reader never touches the stream, so a read that times out or is cancelled loses nothing. A feed stays one answer ahead
of its reader, opens another stream at the next node when one breaks, and ends when its watch is closed or dropped.
It ends with Compacted once etcd turns out to have been restored; see `history`.
"""

import math
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import grpc

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd.attempts import CLOSED, StaleToken
from zcluster.adapters.etcd.connection import Connection, WatchStream
from zcluster.adapters.etcd.progress import WatchProgress
from zcluster.client.kv.watch import Reader
from zcluster.client.steps import Sleep, Steps
from zcluster.errors import Closed, Compacted, Error, InvalidInput, NotSupported, Timeout
from zcluster.host.platform.clock import monotonic

REOPEN_S: Final = 0.25
REVISION_S: Final = 10.0


class Restored(Exception):
    """etcd lacks the revision that a watch has reached, or has other changes up to it."""


class Feed:
    """Follows one watch, to which it refers weakly. `wanted` is set when the reader is ready for the next answer."""

    def __init__(self, watch: Reader, connection: Connection) -> None:
        self.wanted = connection.new_event()
        self._watch = weakref.ref(watch)
        self._progress = WatchProgress(watch.prefix, watch.revision, watch.previous)
        self._connection = connection
        self._restores = connection.history.seen.restores
        self._has_followed = False  # a stream has been open, so the next one resumes
        self._wants_fingerprint = True
        self._stopped = False
        self._stream: WatchStream | None = None
        connection.spawn(self._run(), "zcluster-etcd-watch", on_cancel=lambda: self._deliver(Closed(CLOSED)))

    def stop(self) -> None:
        """End the feed and cancel its stream. Any thread may call this."""
        self._connection.call_soon(self._stop)

    def _stop(self) -> None:
        self._stopped = True
        self.wanted.set()
        if self._stream is not None:
            self._stream.cancel()

    def _run(self) -> Steps[None]:
        self._connection.feeds.add(self)
        try:
            while not self._stopped:
                try:
                    yield from self._follow()
                except StaleToken:
                    self._connection.log_in_again()
                except Timeout:  # no node was reached
                    pass
                if not self._stopped:
                    yield Sleep(REOPEN_S)
        except Compacted:
            self._deliver((yield from self._compacted()))
        except Restored:
            self._deliver((yield from self._restored()))
        except Exception as error:
            self._deliver(error)
        finally:
            self._connection.feeds.discard(self)

    def _compacted(self) -> Steps[Compacted]:
        """Return a Compacted error, with etcd's present revision if that can be read."""
        try:
            return Compacted((yield from self._connection.exchange(calls.revision(), REVISION_S)))
        except Error:
            return Compacted()

    def _restored(self) -> Steps[Compacted]:
        error = yield from self._compacted()
        return Compacted(
            error.revision,
            f"etcd does not have the changes up to revision {self._progress.revision} that this watch builds on, as "
            f"after a restore from an older copy: read the keys again, then watch from revision {error.revision}",
        )

    def _follow(self) -> Steps[None]:
        """Read one stream to its end."""
        node, stream = yield from self._connection.open_watch(self._progress.open_request())
        self._stream = stream
        try:
            while not self._stopped and (answer := (yield lambda *_: stream.read())) is not None:
                if not answer.canceled:
                    yield from self._check_history(answer)
                if changes := self._take(answer):
                    yield Sleep(math.inf, self.wanted)
                    self.wanted.clear()
                    self._deliver(changes)
        except grpc.RpcError as error:
            if not self._stopped:
                self._connection.call_failed(node, error)
        finally:
            stream.cancel()

    def _check_history(self, answer: Any) -> Steps[None]:
        """Check, before an answer is taken, that etcd's history still is the one that this watch has followed.

        Raises:
            Restored: It is another.
            Timeout: etcd has not told in time.
        """
        history, reached = self._connection.history, self._progress.revision
        is_behind = answer.header.revision < reached  # this node may only lag, so a linearizable read decides
        if is_behind and (yield from self._connection.exchange(calls.revision(), REVISION_S)) < reached:
            raise Restored
        if answer.created and self._has_followed and not (yield from self._has_same_keys()):
            history.note_restore(self._restores)
        if history.seen.restores != self._restores:
            raise Restored
        self._has_followed = True
        if answer.events:
            history.note_revision(self._restores, answer.events[-1].kv.mod_revision)
        elif not answer.created and self._wants_fingerprint:  # only now, because most watches end within a second
            yield from self._take_fingerprint()

    def _has_same_keys(self) -> Steps[bool]:
        """Compare etcd's keys with the fingerprint. Without the revision or the right to read them, trust etcd."""
        with suppress(Compacted, InvalidInput):
            if reached := self._progress.revision:  # 0 would mean the latest revision
                return (yield from self._connection.exchange(self._progress.fingerprint.matches(reached), REVISION_S))
        return True

    def _take_fingerprint(self) -> Steps[None]:
        if reached := self._progress.revision:
            with suppress(Compacted):  # the watch soon reaches a later revision
                with suppress(InvalidInput):  # etcd ends the watch if the user's rights are gone
                    yield from self._connection.exchange(self._progress.fingerprint.take(reached), REVISION_S)
                self._wants_fingerprint = False

    def _take(self, answer: Any) -> list[Any]:
        """Return an answer's changes. If it has none, pass the revision that was reached on to the watch."""
        changes = self._progress.take(answer, monotonic())
        if not changes and (watch := self._watch()) is not None:
            watch.revision = self._progress.revision
        return changes

    def _deliver(self, answer: list[Any] | Exception) -> None:
        if (watch := self._watch()) is not None and not watch.closed:
            watch.revision = self._progress.revision
            watch.receive(answer)


class LazyFeed:
    """The `client.kv.watch.Feed` of etcd. It opens the stream at the first request, when the revision is known."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._feed: Feed | None = None
        self._stop: Callable[[], object] | None = None

    def request(self, reader: Reader) -> None:
        """Ask for the next answer, which arrives at `reader.receive`. The first request starts the feed."""
        if self._feed is None:
            self._feed = Feed(reader, self._connection)
            self._stop = weakref.finalize(reader, self._feed.stop)
        self._feed.wanted.set()

    def end(self, reader: Reader) -> None:
        if self._stop is not None:
            self._stop()

    def explain(self, reader: Reader, error: NotSupported) -> NotSupported:
        return error
