"""Decides when a history is audited, and turns what an audit finds into known gaps and a new base.

    an audit finds damage  ->  the ledger notes it, so the status fails  ->  the head drops it  ->  a base is added
    an audit finds lost objects intact  ->  the head names them again

An audit runs in the background, beside the jobs of `bases`. Its findings are applied in the thread of the logs.

A lost `head.json` is written again. Healing deletes nothing, and a loss can delay retention. Before `down` reports
success, the archiver audits what the latest state needs for at most 2 s, and always reads the start of its base.
"""

from concurrent.futures import Future
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.admin.archive import repair
from zcluster.admin.archive.audit import Allowance, Audit, Findings
from zcluster.admin.archive.bases import BaseKeeper
from zcluster.admin.archive.host import Host
from zcluster.admin.archive.inventory import Known
from zcluster.admin.archive.pace import pace_of
from zcluster.admin.archive.writer import HistoryWriter
from zcluster.errors import Error

PAGE_OBJECTS: Final = 1000
"""S3 lists this many objects in one request."""
UNREADABLE_AUDITS: Final = 2
"""If so many audits in a row cannot read what the latest state needs, one new base is tried."""
PROBE_MS: Final = 3_600_000
"""At this interval, an audit reads the start of the newest base, whatever its allowance."""


class _Running(NamedTuple):
    audit: Audit
    findings: Future[Findings]
    written: list[Known]
    started_at: int


class Healer:
    """Watches one history.

    Attributes:
        error: why the last audit could not check the latest state, or empty.
        failures: the number of such audits in a row.
        is_confirmed: after `finish`, an audit has found all that the latest state needs.
        is_asked: the audit that `ask` wants has yet to end.
    """

    def __init__(self, host: Host, writer: HistoryWriter, bases: BaseKeeper) -> None:
        self.error = ""
        self.failures = 0
        self.is_confirmed = self.is_asked = False
        self._host = host
        self._writer = writer
        self._ledger = writer.ledger
        self._bases = bases
        self._pace = pace_of(writer.target)
        self._running: _Running | None = None
        self._due_at = self._failed_at = self._probe_at = 0
        self._pages = 1
        self._reads_all = self._is_finishing = False

    @property
    def is_busy(self) -> bool:
        return self._running is not None

    def ask(self, *, reads_all: bool = False) -> None:
        """Begin an audit at the next step."""
        self.abandon()
        self.is_asked, self.is_confirmed = True, False
        self._reads_all |= reads_all
        self._due_at = self.failures = 0

    def finish(self) -> None:
        self._is_finishing = True
        self.ask()

    def abandon(self) -> None:
        if self._running is not None:
            self._running.audit.is_abandoned = True
            self._running = None

    def note_written(self, logs: list[Known]) -> None:
        self._host.add_to_inventory(logs)
        if self._running is not None:
            self._running.written.extend(logs)

    def step(self) -> None:
        """Conclude the audit that has ended, and start the one that is due."""
        if self._running is not None and self._running.findings.done():
            self._conclude(self._running)
            self._running = None
        if self._running is not None or self.is_confirmed or self._ledger.running_ms < self._due_at:
            return
        trusted = self._bases.trusted()
        if not trusted or (self._is_finishing and not self._bases.is_safe()):
            return
        self._writer.check_head()
        audit = Audit(
            self._host, self._writer.target, replace(self._writer.head, bases=trusted), self._ledger.running_ms
        )
        if self._is_finishing:
            job = partial(audit.latest, self._pace.final_bytes)
        else:
            probes = self.is_asked or self.failures > 0 or self._ledger.running_ms >= self._probe_at
            if probes:
                self._probe_at = self._ledger.running_ms + PROBE_MS
            job = partial(audit.whole, self._allowance(), probes=probes, rechecks=self.is_asked)
        self._running = _Running(audit, self._host.start(job), [], self._ledger.running_ms)

    def _allowance(self) -> Allowance | None:
        if self._reads_all:
            return None
        if self._ledger.running_ms < self._ledger.reads_at:
            return Allowance()
        return Allowance(self._pace.read_bytes * self._pages, self._pace.read_objects * self._pages)

    def _conclude(self, running: _Running) -> None:
        """Apply an audit's findings. If the target fails meanwhile, this is repeated."""
        try:
            findings = running.findings.result()
        except (Error, OSError) as error:
            self._fail(str(error))
            return
        for base, reason in findings.bases.items():
            self._bases.distrust(base, reason)
        for hole in findings.holes:
            self._cut(hole)
        has_grown = self._take_back(findings)  # last, since a hole describes the chains as the audit saw them
        if findings.inventory is not None:
            self._host.replace_inventory([*findings.inventory, *running.written])
        pace, now = self._pace, self._ledger.running_ms
        self._pages = 1 + findings.objects // PAGE_OBJECTS
        if not self._reads_all:  # a large object uses up the allowance of later audits
            owed_ms = pace.audit_ms * findings.read_bytes // pace.read_bytes
            self._ledger.reads_at = max(self._ledger.reads_at, now + owed_ms)
        if findings.unreadable:
            self._fail(findings.unreadable)
            if self.failures == UNREADABLE_AUDITS:
                self._writer.note_damage(findings.unreadable)
            return
        self.error, self.failures = "", 0
        if has_grown:  # restores may now need logs that no audit has looked at
            return
        self.is_asked = self._reads_all = False
        self.is_confirmed = self._is_finishing and not findings.holes and not findings.bases
        self._due_at = now if self._is_finishing else running.started_at + pace.audit_ms * self._pages

    def _fail(self, error: str) -> None:
        now = self._ledger.running_ms
        if not self.failures:
            self._failed_at = now
        self.error = error
        self.failures += 1
        self._due_at = now + self._pace.retry_ms(self.failures, now - self._failed_at) * self._pages

    def _take_back(self, findings: Findings) -> bool:
        """Name the objects that are intact again. Return whether that has changed the head."""
        before = self._writer.head
        for base in findings.returned:
            self._bases.take_back(base)
        for patch in reversed(findings.patches):  # each leaves the start of its first chain as it is
            if (head := repair.with_logs(self._writer.head, patch)) != self._writer.head:
                self._writer.publish(head)
        return self._writer.head != before

    def _cut(self, hole: repair.Hole) -> None:
        head = repair.without(self._writer.head, hole)
        if head == self._writer.head:  # retention has dropped these logs
            return
        if all(base.index < hole.last_index for base in self._bases.serving()):
            self._writer.note_damage(hole.reason)
        loss = repair.loss_of(self._writer.head, hole, self._host.wall_ms())
        self._writer.publish(repair.with_loss(head, loss))
        self._host.record("archive_damaged", reason=hole.reason)
