"""Giving a group its dead letters again.

    the stream of dead letters --`replay_dead`--> the group's replay stream --`replaying`--> its members

Each transaction appends some letters to the replay stream, marks them as replayed (`origins`), and raises the group's
count of them (`layout.Replay`). So a letter is replayed once, wherever the call is interrupted and however many run at
the same time. No other group reads that stream, and it drops what the group has committed.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.client.steps import CALL_S, Steps
from zcluster.errors import Compacted, Conflict, InvalidInput
from zcluster.machines.streams.records import NewRecords, Record
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import admin, origins
from zcluster.streams.groups.layout import GroupState, Keys, Replay, encode
from zcluster.streams.groups.origins import Origin, Origins, Run
from zcluster.streams.handle import StreamClient

MOVED_BYTES_MAX: Final = 256 << 10
"""The size of the letters in one transaction, unless a single one is larger."""


class Replayed(NamedTuple):
    """The result of `Group.replay_dead`.

    Attributes:
        letters: The number of dead letters that the group gets again.
        unknown: By the name of their stream, the number of letters that were left because their group is unknown.
    """

    letters: int
    unknown: dict[str, int]


class Replayer:
    """One call of `Group.replay_dead`. `progress` gets the number of letters that have been moved so far."""

    def __init__(self, client: StreamClient, keys: Keys, progress: Callable[[int], object] | None) -> None:
        self._client = client
        self._backend: StreamBackend = client.stream_backend
        self._keys = keys
        self._progress = progress
        self._count = 0
        self._page: list[Record] = []

    def run(self, source: str | None, configured: str | None) -> Steps[Replayed]:
        """Replay the letters that exist now.

        Args:
            source: The only stream to take letters from, including those of unknown origin.
            configured: The `dead_letters` of the caller's handle, which the group may not have used yet.

        Raises:
            Conflict: If the group does not exist.
            InvalidInput: `source` does not exist.
            NotSupported: The streams are in another system than the keys.
            LimitReached: There is no room for the replay stream or for its letters.
        """
        self._backend.require_transactions()
        state = yield from self._read_group()
        names = sorted({*state.letter_streams, configured or ""} - {""})
        if source is not None:
            if source == self._keys.stream or not (yield from self._backend.info(source, CALL_S)).exists:
                raise InvalidInput(f"{source!r} is not a stream of dead letters; `zcluster streams` lists the streams")
            names = [source]
        unknown = {}
        for name in names:
            yield from self._replay_stream(name, takes_unknown=source is not None)
            runs = yield from self._remove_replayed(name)
            count = sum(run.stop - run.start for run in runs if run.origin == origins.UNKNOWN)
            if count:
                unknown[name] = count
        return Replayed(self._count, unknown)

    def _read_group(self) -> Steps[GroupState]:
        state = yield from admin.read_state(self._keys)
        if not state.belongs_to((yield from self._backend.info(self._keys.stream, CALL_S)).id):
            raise Conflict(f"{self._keys} does not exist; `zcluster streams` lists the groups")
        return state

    def _replay_stream(self, name: str, *, takes_unknown: bool) -> Steps[None]:
        """Move this group's letters from one stream of dead letters, up to its present end, to the replay stream."""
        wanted = {Origin(self._keys.stream, self._keys.group)}
        if takes_unknown:
            wanted.add(origins.UNKNOWN)
        stream = yield from self._backend.info(name, CALL_S)  # a letter that fails again lies beyond this end
        while True:
            state = yield from self._read_group()  # first, so that its keys fence any replay that is later than `found`
            found = yield from origins.read_origins(self._backend, name)
            runs = [run for run in found.runs() if run.origin in wanted and run.start < stream.end]
            if found.stream.id != stream.id or not runs:
                return
            runs = [run._replace(stop=min(run.stop, stream.end)) for run in runs]
            self._page = []
            with suppress(Compacted):  # the stream was trimmed meanwhile
                yield from self._replay_runs(state, found, runs)

    def _replay_runs(self, state: GroupState, found: Origins, runs: list[Run]) -> Steps[None]:
        """Move the letters of these runs, until a transaction fails because a key has changed."""
        yield from self._backend.configure(self._keys.replays.stream, {"until_consumed": True}, CALL_S)
        yield from admin.open_group(self._backend, self._keys.replays, None)
        end = (yield from self._backend.info(self._keys.replays.stream, CALL_S)).end
        fence = {key: state.values.get(key) for key in (self._keys.settings, self._keys.replay)}
        for run in runs:
            while run.start < run.stop:
                letters = yield from self._read_letters(found, run)
                end += len(letters)
                marker = encode(Replay(end, is_pending=True))
                transaction = self._client.kv.transaction()
                for key, value in fence.items():
                    transaction.compare(key, value)
                transaction.put(self._keys.replay, marker)
                changes = found.mark_replayed(transaction, run, run.start + len(letters))
                records = NewRecords([letter.key for letter in letters], [letter.value for letter in letters])
                self._backend.append_all_in(transaction, self._keys.replays.stream, records, None)
                if not (yield from _commit(transaction)):
                    return
                found.values.update(changes)
                fence[self._keys.replay] = marker
                run = run._replace(start=run.start + len(letters))
                self._count += len(letters)
                if self._progress is not None:
                    self._progress(self._count)

    def _read_letters(self, found: Origins, run: Run) -> Steps[list[Record]]:
        """Return the first letters of a run, as many as one transaction takes."""
        if not self._page or run.start > self._page[-1].offset:
            page = yield from self._backend.fetch(found.stream.name, run.start, found.stream.id, 0, CALL_S)
            self._page = page.records
        first = self._page[0].offset
        letters: list[Record] = []
        size_bytes = 0
        for letter in self._page[run.start - first : run.stop - first]:
            size_bytes += len(letter.value) + len(letter.key or "")
            if letters and size_bytes > MOVED_BYTES_MAX:
                break
            letters.append(letter)
        return letters

    def _remove_replayed(self, name: str) -> Steps[list[Run]]:
        """Trim a stream up to the first letter that is not replayed, or that one of its own groups has not read.

        Returns:
            Its runs before that.
        """
        found = yield from origins.read_origins(self._backend, name)
        stream, runs = found.stream, found.runs()
        needed = [run.start for run in runs if not run.origin.is_replayed]
        needed += [group.offset for group in (yield from admin.stream_groups(self._backend, name))]
        before = min([*needed, stream.end])
        if before > stream.first:
            yield from self._backend.trim(name, before, stream.id, CALL_S)
            yield from origins.prune(self._backend, name)
        return runs


def _commit(transaction: Any) -> Steps[bool]:
    return bool((yield lambda kv, seconds: transaction.commit(seconds)))
