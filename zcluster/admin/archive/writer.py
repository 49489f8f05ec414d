"""Writes the logs and the head of one history, and makes sure that no other cluster does.

    the ledger notes the new tip  ->  the log is created  ->  the head names it

A kill or a lost answer between these steps is harmless: `resume` adopts a log that the ledger vouches for. It also
replaces a lost head by the ledger's copy.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.admin.archive.format import (
    Chain,
    Head,
    Log,
    LogDraft,
    decode_head,
    decode_log,
    encode_head,
    head_name,
    log_digest,
    log_name,
)
from zcluster.admin.archive.inventory import Known
from zcluster.admin.archive.ledger import Anchor, Ledger, Tip
from zcluster.admin.archive.reading import base_names, log_indices
from zcluster.admin.archive.target import Target
from zcluster.base.types import Entry
from zcluster.errors import StorageError

ATTEMPTS_KEPT: Final = 64


class OtherHistory(Exception):
    """The history cannot be continued. The message says why."""


class Emptied(OtherHistory):
    """Nothing of the history is left. Its name stays unused, since its objects may come back."""


class NextLog(NamedTuple):
    """A log to be stored, and the anchor at its end."""

    draft: LogDraft
    anchor: Anchor


class HistoryWriter:
    """After any error, the state of the target is unknown: call `resume` before anything else.

    Attributes:
        head: as the target has it. It has no chain before the first `start_chain`.
        on_stored: is told of the logs that the head has just named.
    """

    def __init__(self, target: Target, ledger: Ledger, save: Callable[[Ledger], None], cluster: str) -> None:
        self.target = target
        self.ledger = ledger
        self.head = Head(history=ledger.history, cluster=cluster, continues=ledger.continues)
        self.on_stored: Callable[[list[Known]], None] = lambda logs: None
        self._save = save
        self._stored: bytes | None = None

    @property
    def chain(self) -> Chain:
        return self.head.chains[-1]

    @property
    def anchor(self) -> Anchor:
        return self.ledger.tips[0].anchor

    def save_ledger(self) -> None:
        self._save(self.ledger)

    def note_damage(self, reason: str) -> None:
        """Remember that a new base is needed."""
        self.ledger.damage = self.ledger.damage or reason
        self.save_ledger()

    def resume(self) -> str:
        """Find the end of the history in the target.

        Returns:
            The damage that was found, or an empty text.

        Raises:
            OtherHistory: It ends elsewhere than this directory has left it, or its head is lost without a copy.
            Emptied: Nothing of it is left.
        """
        history, copy = self.ledger.history, self.ledger.head
        name = head_name(history)
        self._stored = self._read(name)
        if self._stored is None and not log_indices(self.target, history):
            is_unused = copy is not None and not copy.chains  # a base that was under way may have arrived since
            if is_unused or not base_names(self.target, history):
                self._start_afresh()
                return ""
        damage = ""
        try:
            if self._stored is None:
                raise ValueError("it is missing")
            head = decode_head(name, self._stored)
        except ValueError as error:
            if copy is None or not copy.chains:
                raise OtherHistory(f"its head is lost: {error}") from None
            head, damage = copy, f"{self.target.address}/{name} was lost: {error}"
        chain, tips = self._find_end(head.chains[-1], is_doubtful=bool(damage))
        self.head = self.ledger.head = head
        if damage:
            self.note_damage(damage)
        if damage or chain != self.chain:
            self.publish(with_last_chain(head, chain))
        self.ledger.tips = tips
        return damage

    def _start_afresh(self) -> None:
        ledger = self.ledger
        was_used = ledger.head.chains if ledger.head else ledger.added_at
        if was_used:
            raise Emptied(f"{self.target.address} was emptied")
        self.head = ledger.head = Head(history=ledger.history, cluster=self.head.cluster, continues=ledger.continues)

    def _find_end(self, chain: Chain, *, is_doubtful: bool) -> tuple[Chain, list[Tip]]:
        """Return a chain with the intact logs that follow it, and the tips from there on. Delete unreachable logs."""
        history, tips = self.ledger.history, self.ledger.tips
        while (data := self._read(name := log_name(history, chain.last_index + 1))) is not None:
            try:
                log = decode_log(name, data)
            except ValueError:
                is_doubtful = True
                break
            chain = chain.extended(log.entries, log_digest(data))
        own = [tip for tip in tips if (tip.anchor.last, tip.digest) == (chain.last_index, chain.digest)]
        attempts = [tip for tip in tips if tip.anchor.last > chain.last_index]
        logs = log_indices(self.target, history) if own and (attempts or is_doubtful) else []
        if not own or max(logs, default=0) > max(tip.anchor.last for tip in (*own, *attempts)):
            raise OtherHistory("another copy of the cluster has continued it")
        for first in reversed(logs):
            if first > chain.last_index:
                self.target.delete(log_name(history, first))
        return chain, [own[-1], *attempts]

    def start_chain(self, anchor: Anchor) -> None:
        """Go on after `anchor`, at the start of the history or after a gap."""
        chain = Chain(first_index=anchor.last + 1, last_index=anchor.last)
        self._announce(Tip(anchor))
        self.publish(replace(self.head, chains=(*self.head.chains, chain)))
        self.ledger.tips = [Tip(anchor)]

    def append(self, entries: list[Entry], anchor: Anchor, until_ms: int) -> None:
        """Store the next entries, which end at `anchor`, as one log. `until_ms`: see `Chain`, if it is known."""
        self.store([self.prepare(entries, anchor)], until_ms)

    def prepare(self, entries: list[Entry], anchor: Anchor) -> NextLog:
        """Encode and hash a log. Any thread may call this."""
        return NextLog(LogDraft(Log(history=self.ledger.history, entries=entries, previous="")), anchor)

    def store(self, logs: Sequence[NextLog], until_ms: int = 0) -> None:
        """Create the next logs in order, and then name them all in the head."""
        self.check_head()
        chain, contents, tips, known = self.chain, {}, [], []
        for draft, anchor in logs:
            name, data = log_name(self.ledger.history, chain.last_index + 1), draft.encode(chain.digest)
            chain = chain.extended(draft.entries, log_digest(data))
            contents[name] = data
            tips.append(Tip(anchor, chain.digest))
            known.append(Known(name, len(data), chain.last_index, chain.digest))
        self._announce(*tips)
        for name, data in contents.items():
            if not self.target.create(name, data) and self._read(name) != data:  # a repeated request finds its own log
                raise StorageError(f"{self.target.address}: {name} exists already")
        self.publish(with_last_chain(self.head, replace(chain, until_ms=until_ms or chain.until_ms)))
        self.ledger.tips = tips[-1:]
        self.on_stored(known)

    def publish(self, head: Head) -> None:
        self.check_head()
        data = encode_head(head)
        self.target.replace(head_name(head.history), data)
        self.head = self.ledger.head = head
        self._stored = data

    def probe(self) -> None:
        """Store the head once more, to find out cheaply whether a target that has failed takes objects again."""
        name, data = head_name(self.ledger.history), encode_head(self.head)
        if self._read(name) == data:
            self.target.replace(name, data)

    def _announce(self, *new: Tip) -> None:
        tips = self.ledger.tips
        tips += new
        del tips[1:-ATTEMPTS_KEPT]
        self.save_ledger()

    def check_head(self) -> None:
        name = head_name(self.ledger.history)
        if self._read(name) != self._stored:
            raise StorageError(f"{self.target.address}: {name} was changed or removed by someone else")

    def _read(self, name: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return b"".join(self.target.read(name))
        return None


def with_last_chain(head: Head, chain: Chain) -> Head:
    return replace(head, chains=(*head.chains[:-1], chain))
