"""The steps of a restore into etcd and NATS.

    check the target and its limits -> mark etcd -> create the streams -> copy and verify the records
    -> copy and verify the keys -> set the retention -> mark the restore as finished

Keys and retention come last, so that little expires before the data can be used. After an interruption, a restore goes
on only if the target holds exactly what it had copied.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from zcluster.adapters import ADAPTERS, needs
from zcluster.base.text.formatting import plural, size_text
from zcluster.errors import Conflict, Error, InvalidInput, LimitReached, NotSupported
from zcluster.moving import differences
from zcluster.moving.contents import Contents, Progress
from zcluster.moving.mark import Mark
from zcluster.storage.backup_file import Manifest

if TYPE_CHECKING:
    from zcluster.moving.keys import KeyCopy
    from zcluster.moving.streams import StreamCopy


class EtcdMove:
    """The move of one backup to etcd and NATS; see `restoring.Move`. `stack` closes its connections."""

    def __init__(
        self,
        stack: ExitStack,
        manifest: Manifest,
        contents: Contents,
        addresses: tuple[str, str | None],
        timeout: float,
        progress: Progress,
    ) -> None:
        kv, streams = addresses
        if contents.streams and streams is None:
            raise InvalidInput(
                f"the backup has {plural(len(contents.streams), 'stream')}, such as {contents.streams[0].head.name!r}, "
                f"which etcd cannot hold; add --streams {ADAPTERS['nats'].example} (in Python, streams=)"
            )
        self.key_count = len(contents.pairs)
        self.streams = contents.streams
        self._manifest = manifest
        self._contents = contents
        self._mark = Mark(manifest.blake2b, int(time.time()))
        self._is_marked = False
        with needs(ADAPTERS["etcd"]):
            from zcluster.moving.keys import KeyCopy
        self._keys = stack.enter_context(closing(KeyCopy(kv, contents.pairs, timeout, progress)))
        self._nats: StreamCopy | None = None
        if streams is not None:
            with needs(ADAPTERS["nats"]):
                from zcluster.moving.streams import StreamCopy
            self._nats = stack.enter_context(closing(StreamCopy(streams, contents.streams, timeout, progress)))

    def refusals(self) -> Iterator[Error]:
        keys = self._keys
        keys.connect()
        yield from _refusal(keys.check_names)
        denials = _refusal(keys.check_reading)
        yield from denials or _refusal(self._check_present_keys)
        if lack_of_room := _refusal(keys.check_quota, self._mark):
            yield from lack_of_room  # a probe beyond the quota would raise etcd's alarm, which stops all writes
        elif not denials:
            yield from _refusal(keys.check_writing) or _refusal(keys.check_sizes, self._mark)
        if self._nats is not None:
            yield from _refusal(self._check_present_streams, self._nats)
            for stream in self.streams:
                yield from _refusal(self._nats.check_limits, stream)

    def _check_present_keys(self) -> None:
        if earlier := self._keys.earlier_mark(self._mark.backup):
            self._mark = earlier
            self._is_marked = True
        self._keys.verify(self._mark)

    def _check_present_streams(self, nats: StreamCopy) -> None:
        if self._is_marked:
            nats.verify(whole=self._mark.is_finished or self._mark.keys > 0)
        else:
            nats.require_empty()

    def run(self) -> None:
        if self._mark.is_finished:
            return
        if not self._is_marked:
            _begin(self._mark, self._keys, self._nats)
            self._is_marked = True
        try:
            _finish(self._mark, self._keys, self._nats)
        except Conflict:
            raise
        except Error as error:
            error.args = (f"{error}. The restore has not finished; run it again to go on",)
            raise

    def changes(self) -> Iterator[str]:
        yield from differences.of_keys(self._contents, self._manifest.revision, self._keys.revision())
        if self._keys.is_quota_unknown:
            yield "etcd did not tell its quota. Check that it has room left: etcdctl endpoint status"
        if not self._keys.sees_all_keys:
            yield "This user may read only a part of etcd. Keys beyond that part were not looked at."
        if self._nats is not None:
            yield from differences.of_streams(self._contents, self._nats.retentions)
            if self._nats.room_bytes and not self._is_marked:
                yield (
                    f"The streams take {size_text(self._nats.room_bytes)} for each replica. NATS tells whether it has "
                    "that room only when the restore reserves it."
                )


def _refusal(check: Callable[..., None], *arguments: Any) -> list[Error]:
    """Run a check, and return its refusal if there is one. A failure of a server is raised."""
    try:
        check(*arguments)
    except (Conflict, InvalidInput, LimitReached, NotSupported) as error:
        return [error]
    return []


def _begin(mark: Mark, keys: KeyCopy, streams: StreamCopy | None) -> None:
    """Mark an empty target, and reserve room for the streams. If NATS refuses, leave the target empty."""
    keys.advance(None, mark)
    if streams is not None:
        try:
            streams.create()
        except LimitReached, InvalidInput:
            streams.undo_create()
            keys.advance(mark, None)
            raise


def _finish(mark: Mark, keys: KeyCopy, streams: StreamCopy | None) -> None:
    if streams is not None and not mark.keys:
        streams.create()
        streams.copy()
        streams.verify(whole=True)
    mark = keys.copy(mark)
    keys.verify(mark)
    if streams is not None:
        streams.set_retentions()
    keys.advance(mark, replace(mark, is_finished=True))
