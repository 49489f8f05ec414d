"""Follows a cluster's log and keeps its archive up to date, one `step` at a time.

    note the time T  ->  a read barrier gives index I  ->  fetch up to I  ->  upload  ->  the head: complete until T

Only a few logs' worth of entries wait in memory. The replicas keep the rest, within a bound (`node.log_export`), so
the archiver can be killed at any step. If entries are gone, or their log is lost (`healing`), a new chain and a new
base follow the gap. If the cluster's log contradicts the archived one, or the target is emptied, a new history
begins.

If the old content of an emptied target comes back, a restore chooses between the two histories by itself. An archive
that is switched off and on again gets the writes made in between, if the log still has them.
"""

from typing import Final

from msgspec.structs import replace

from zcluster.admin.archive import repair
from zcluster.admin.archive.bases import BaseKeeper
from zcluster.admin.archive.format import LOG_BYTES, Loss, Setup
from zcluster.admin.archive.healing import Healer
from zcluster.admin.archive.host import Host
from zcluster.admin.archive.ledger import Anchor, Ledger, has_digest
from zcluster.admin.archive.pace import pace_of
from zcluster.admin.archive.source import Position, Source
from zcluster.admin.archive.target import Target
from zcluster.admin.archive.uploads import HASHING_THREADS, Uploads
from zcluster.admin.archive.writer import Emptied, HistoryWriter, OtherHistory, with_last_chain
from zcluster.admin.archive.writes import is_write
from zcluster.base.types import KIND_FRAMES, Entry
from zcluster.consensus.log import size_bytes
from zcluster.errors import Error
from zcluster.system.archive_progress import ArchiveProgress, BaseRequest
from zcluster.version import __version__  # not lazily: a stop would kill git, and so imitate an upgrade

UPLOAD_MS: Final = 5000
IDLE_MS: Final = 60_000
"""After this long without a write, the head's time is renewed only at this interval."""
PAUSE_MS: Final = 1000
SHORT_PAUSE_MS: Final = 100
PAUSE_MS_MIN: Final = 10
STEP_BYTES: Final = 2 << 20
"""Under load, the pause shrinks until a step fetches about this much, which a replica still has in memory."""
FETCH_BYTES: Final = 8 << 20
SETUPS_MAX: Final = 100
REQUEST_FAILURES: Final = 2
"""A command that waits for a base is told to give up after this many failures in a row."""


class Archiver:
    """Writes one cluster's archive. `progress` is the last report of an earlier archiver, or an empty one.

    Attributes:
        is_finished: after `finish`, everything is archived.
    """

    def __init__(self, host: Host, source: Source, target: Target, keep_ms: int, progress: ArchiveProgress) -> None:
        self.is_finished = False
        self._host = host
        self._source = source
        self._target = target
        self._keep_ms = keep_ms
        self._progress = progress
        self._is_finishing = False
        self._failures = self._leaderless_steps = 0
        self._failed_at = self._retry_at = 0
        self._request = BaseRequest()
        self._hashing, self._storing = host.new_executor(HASHING_THREADS), host.new_executor(1)
        self._stepped_at = host.monotonic_ms()
        self._setups: list[Setup] = []  # the changes that the head lacks
        self._pending: list[Entry] = []
        self._pending_bytes = 0
        self._fetched = Anchor()
        self._checked_term = 0
        ledger = host.load_ledger()
        if ledger is None:
            self._begin_history("this directory has not written to the target before")
        elif ledger.owner != host.owner:
            self._begin_history("the cluster's directory was copied or moved")
        else:
            self._use(ledger)

    @property
    def failures(self) -> int:
        """The number of attempts that have failed in a row, for lack of the target or of a leader."""
        return max(self._failures, self._leaderless_steps, self._bases.failures, self._healer.failures)

    def finish(self) -> None:
        """Upload without delay from now on."""
        self._is_finishing = True
        self._retry_now()
        self._healer.finish()

    def _retry_now(self) -> None:
        self._failures = self._leaderless_steps = self._retry_at = 0
        self._bases.retry_now()

    def step(self) -> int:
        """Do what is due, and return the milliseconds until the next step."""
        now = self._host.monotonic_ms()
        elapsed_ms = now - self._stepped_at
        self._ledger.running_ms += elapsed_ms
        self._stepped_at = now
        try:
            return self._advance(elapsed_ms)
        except Emptied as damage:
            self._host.record("archive_damaged", reason=str(damage))
            continues = (*self._ledger.continues, self._ledger.history)
            self._begin_history(str(damage))
            self._ledger.damage, self._ledger.continues = str(damage), continues
            self._report(replace(self._progress, error=f"the archive is damaged ({damage}); a new base is under way"))
            return SHORT_PAUSE_MS
        except OtherHistory as reason:
            self._begin_history(f"{self._ledger.history} cannot be continued: {reason}")
            return SHORT_PAUSE_MS
        except (Error, OSError) as error:
            self._is_resumed = False
            self._back_off()
            self._report(replace(self._progress, error=str(error)))
            return PAUSE_MS

    def _back_off(self) -> None:
        now = self._host.monotonic_ms()
        if not self._failures:
            self._failed_at = now
        self._failures += 1
        if not self._is_finishing:
            self._retry_at = now + pace_of(self._target).retry_ms(self._failures, now - self._failed_at)

    def _advance(self, elapsed_ms: int) -> int:
        self._note_setup()
        self._note_request()
        if self._host.monotonic_ms() < self._retry_at:
            return PAUSE_MS
        if not self._is_resumed:
            self._resume()
        asked_ms = self._host.wall_ms()
        position = self._source.position()
        if position.term and not self._writer.head.chains:
            self._start_chain(position)
        fetched_bytes, is_complete = 0, False
        if self._writer.head.chains:
            if self._is_same_log(position):
                self._keep_bases(position)
                fetched_bytes = self._catch_up(position)
                is_complete = position.term > 0 and self._fetched.last >= position.index
            self._upload(asked_ms if is_complete else 0)
            self._healer.step()
            self._bases.drop_lost()
            self._report_archived()
        if (self._failures or self._leaderless_steps) and is_complete:  # the target or the leader is back
            self._bases.retry_after_outage()
        self._failures = 0
        self._leaderless_steps = 0 if position.term else self._leaderless_steps + 1
        if self._is_finishing and is_complete and position.is_settled:
            self.is_finished = self._bases.is_safe() and self._healer.is_confirmed
        is_busy = self._is_finishing or self._bases.is_busy or self._healer.is_busy or not is_complete
        longest_ms = SHORT_PAUSE_MS if position.term and is_busy else PAUSE_MS
        if fetched_bytes < STEP_BYTES:
            return min(longest_ms, max(SHORT_PAUSE_MS, elapsed_ms * STEP_BYTES // (fetched_bytes + 1)))
        return min(longest_ms, max(PAUSE_MS_MIN, elapsed_ms * STEP_BYTES // fetched_bytes))

    # -- histories and chains -----------------------------------------------------------------------------------------
    def _begin_history(self, reason: str) -> None:
        host = self._host
        self._use(Ledger(owner=host.owner, history=host.new_history(), started_ms=host.wall_ms()))
        host.record("archive_history", history=self._ledger.history, reason=reason)

    def _use(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._writer = HistoryWriter(self._target, ledger, self._host.save_ledger, self._host.cluster)
        self._begin_jobs()
        self._is_resumed = False
        self._uploaded_at = ledger.running_ms - UPLOAD_MS
        self._written_at = self._saved_at = ledger.running_ms
        if self._progress.history != ledger.history:
            self._report_nothing_archived()

    def _begin_jobs(self) -> None:
        """Forget the jobs under way, whose objects may be gone."""
        self._bases = BaseKeeper(self._host, self._writer, self._keep_ms)
        self._bases.request, self._bases.served = self._request, self._progress.served_request or 0
        self._healer = Healer(self._host, self._writer, self._bases)
        self._writer.on_stored = self._healer.note_written
        if self._is_finishing:
            self._healer.finish()

    def _resume(self) -> None:
        if self._failures:
            self._writer.probe()
        if damage := self._writer.resume():
            self._host.record("archive_damaged", reason=damage)
            self._healer.ask()
        if self._writer.head.chains:
            self._rewind()
        else:
            self._begin_jobs()
            if self._ledger.damage:
                loss = Loss(index=0, found_ms=self._host.wall_ms(), reason=self._ledger.damage)
                self._writer.head = repair.with_loss(self._writer.head, loss)
            self._report_nothing_archived()
        self._uploaded_at = self._ledger.running_ms - IDLE_MS
        self._checked_term = 0
        self._is_resumed = True

    def _rewind(self) -> None:
        """Fetch from the archive's end on."""
        self._pending = []
        self._pending_bytes = 0
        self._fetched = self._writer.anchor
        self._source.hold_from = self._fetched.first

    def _is_same_log(self, position: Position) -> bool:
        """Return whether the cluster's log is proved to continue what was fetched. Each leader proves it once."""
        if position.term and position.term == self._checked_term:
            return True
        if position.term and position.index < self._fetched.last:
            raise OtherHistory("the cluster has lost entries")
        for index, digest in enumerate(self._fetched.digests, self._fetched.first):
            entries = self._source.fetch(index, 1)
            if entries is None and position.term:
                self._skip_gap(position)
            if not entries:
                return False
            if not has_digest(entries[0], digest):
                raise OtherHistory(f"the cluster now has another entry {index}")
        self._checked_term = position.term
        return True

    def _skip_gap(self, position: Position) -> None:
        self._flush()
        after = self._writer.chain.last_index
        if position.index <= after:  # nothing is missing
            self._checked_term = position.term
        elif self._start_chain(position):
            self._host.record("archive_gap", after=after, index=position.index)

    def _start_chain(self, position: Position) -> bool:
        """Start a chain at the end of the cluster's log. Return False if no node gives that end just now."""
        last: list[Entry] = []
        for index in range(position.index, 0, -1):
            entries = self._source.fetch(index, 1)
            if entries is None:
                break
            if not entries:
                return False
            last.insert(0, entries[0])
            if entries[0].kind == KIND_FRAMES:
                break
        self._writer.start_chain(Anchor(position.index + 1 - len(last)).extended(last))
        self._rewind()
        self._checked_term = position.term
        return True

    # -- logs ---------------------------------------------------------------------------------------------------------
    def _catch_up(self, position: Position) -> int:
        """Fetch up to the position, uploading each log that is full. Return the bytes fetched."""
        fetched_bytes, is_gone = 0, False
        report_at = self._host.monotonic_ms() + PAUSE_MS
        uploads = Uploads(self._writer, self._hashing, self._storing)
        try:
            while self._fetched.last < position.index:
                entries = self._source.fetch(self._fetched.last + 1, FETCH_BYTES, position.index)
                if not entries:
                    is_gone = entries is None
                    break
                fetched_bytes += self._take(entries, uploads)
                self._source.hold_from = self._writer.anchor.first
                if self._host.monotonic_ms() >= report_at:
                    report_at = self._host.monotonic_ms() + PAUSE_MS
                    self._report_archived()
        finally:
            uploads.wait()
        self._source.hold_from = self._writer.anchor.first
        if is_gone and position.term:
            self._skip_gap(position)
        return fetched_bytes

    def _take(self, entries: list[Entry], uploads: Uploads) -> int:
        """Add entries to the pending ones, and hand over each log that is full. Return their size."""
        if last_write := next(filter(is_write, reversed(entries)), None):
            self._ledger.write_index = last_write.index
            self._written_at = self._ledger.running_ms
        start = 0
        for stop, entry in enumerate(entries, 1):
            self._pending.append(entry)
            self._pending_bytes += size_bytes(entry)
            if self._pending_bytes >= LOG_BYTES:
                self._fetched, start = self._fetched.extended(entries[start:stop]), stop
                uploads.add(self._pending, self._fetched)
                self._pending, self._pending_bytes = [], 0
        self._fetched = self._fetched.extended(entries[start:])
        return sum(map(size_bytes, entries))

    def _upload(self, until_ms: int) -> None:
        """Upload what is due. `until_ms`, unless 0, is a time up to which every acknowledged write was fetched."""
        writer, now = self._writer, self._ledger.running_ms
        self._upload_setups()
        is_urgent = self._is_finishing or any(base.index > writer.chain.last_index for base in writer.head.bases)
        interval_ms = UPLOAD_MS if now - self._written_at < IDLE_MS else IDLE_MS
        if not is_urgent and now - self._uploaded_at < interval_ms:
            return
        if self._pending and (is_urgent or self._ledger.write_index > writer.chain.last_index):
            self._flush(until_ms)
        elif until_ms:
            writer.publish(with_last_chain(writer.head, replace(writer.chain, until_ms=until_ms)))
        else:
            return
        self._uploaded_at = now

    def _flush(self, until_ms: int = 0) -> None:
        if self._pending:
            self._writer.append(self._pending, self._fetched, until_ms)
            self._rewind()

    # -- bases, settings and deployments ------------------------------------------------------------------------------
    def _keep_bases(self, position: Position) -> None:
        if self._ledger.running_ms - self._saved_at >= IDLE_MS:
            self._saved_at = self._ledger.running_ms
            self._writer.save_ledger()
        if position.term and not (self._is_finishing and self._bases.is_safe()):
            self._bases.step(f"{__version__} {position.version}")

    def _note_request(self) -> None:
        request = self._host.base_request()
        if request.number > max(self._request.number, self._progress.served_request or 0):
            self._request = self._bases.request = request
            self._retry_now()
            self._healer.ask(reads_all=bool(request.damage))

    def _note_setup(self) -> None:
        setup = self._host.setup()
        if not self._setups or not _is_same_setup(self._setups[-1], setup):
            self._setups = [*self._setups[-SETUPS_MAX:], setup]

    def _upload_setups(self) -> None:
        head = self._writer.head
        setups = head.setups
        for setup in self._setups:
            if not setups or not (setup in setups or _is_same_setup(setups[-1], setup)):
                setups += (setup,)
        if setups != head.setups:
            self._writer.publish(replace(head, setups=setups))
        self._setups = []

    # -- progress -----------------------------------------------------------------------------------------------------
    def _report_archived(self) -> None:
        head, bases = self._writer.head, self._bases
        chain = head.chains[-1]
        error = bases.error or self._healer.error
        if bases.damage:
            error = f"the archive is damaged ({bases.damage}); {error or 'a new base is under way'}"
        progress = replace(self._progress, error=error, gaps=repair.count_gaps(head))
        if bases.is_restorable():
            index = chain.last_index if self._ledger.write_index > chain.last_index else self._fetched.last
            progress = replace(progress, index=index, complete_ms=max(chain.until_ms, chain.last_ms))
            newest = bases.serving()[-1]
            if newest.index <= chain.last_index and not (bases.damage or self._healer.is_asked):
                progress = replace(progress, served_request=bases.served, base_index=newest.index)
        elif bases.damage:
            progress = replace(progress, index=0, complete_ms=0)
        self._report(progress)

    def _report_nothing_archived(self) -> None:
        history, started_ms = self._ledger.history, self._ledger.started_ms
        self._report(replace(self._progress, history=history, started_ms=started_ms, index=0, complete_ms=0, gaps=0))

    def _report(self, progress: ArchiveProgress) -> None:
        if max(self._failures, self._bases.failures, self._healer.failures) >= REQUEST_FAILURES:
            progress = replace(progress, failed_request=self._request.number)
        if progress.error and not self._progress.error:
            self._host.record("archive_failed", reason=progress.error)
        elif self._progress.error and not progress.error:
            self._host.record("archive_resumed")
        if progress != self._progress:
            self._progress = progress
            self._host.report(progress)


def _is_same_setup(one: Setup, other: Setup) -> bool:
    return (one.settings, one.deployments) == (other.settings, other.deployments)
