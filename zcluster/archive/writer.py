"""Writes the logs and the head of one history, and makes sure that nobody else does.

    the ledger notes the new tip  ->  the log is created  ->  the head names it

A kill or a lost answer between these steps is harmless: `resume` adopts a log that the ledger vouches for.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from zcluster.archive.format import (
    Chain,
    Head,
    Log,
    decode_head,
    decode_log,
    encode_head,
    encode_log,
    head_name,
    log_digest,
    log_name,
)
from zcluster.archive.ledger import Anchor, Ledger, Tip
from zcluster.archive.target import Target
from zcluster.base.types import Entry
from zcluster.errors import StorageError

ATTEMPTS_KEPT: Final = 64


class OtherHistory(Exception):
    """The history cannot be continued. The message says why."""


class HistoryWriter:
    """After any error, the state of the target is unknown: call `resume` before anything else.

    Attributes:
        head: as the target has it. It has no chain before the first `start_chain`.
    """

    def __init__(self, target: Target, ledger: Ledger, save: Callable[[Ledger], None], cluster: str) -> None:
        self.target = target
        self.ledger = ledger
        self.head = Head(history=ledger.history, cluster=cluster)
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

    def resume(self) -> None:
        """Find the end of the history in the target. An emptied target starts afresh.

        Raises:
            OtherHistory: It ends elsewhere than this directory has left it, or it is damaged there.
        """
        history = self.ledger.history
        self._stored = self._read(head_name(history))
        if self._stored is None:
            if self.target.children(f"{history}/log") or self.target.children(f"{history}/base"):
                raise OtherHistory("its head is missing")
            self.head = Head(history=history, cluster=self.head.cluster)
            return
        try:
            head = decode_head(head_name(history), self._stored)
            chain = self._with_unnamed_logs(head.chains[-1])
        except ValueError as error:
            raise OtherHistory(f"its head or last log is damaged: {error}") from None
        tips = self.ledger.tips
        own = [tip for tip in tips if (tip.anchor.last, tip.digest) == (chain.last_index, chain.digest)]
        if not own:
            raise OtherHistory("another copy of the cluster has continued it")
        self.ledger.tips = [own[-1], *(tip for tip in tips if tip.anchor.last > chain.last_index)]
        self.head = head
        if chain != self.chain:
            self.publish(with_last_chain(head, chain))

    def _with_unnamed_logs(self, chain: Chain) -> Chain:
        while True:
            name = log_name(self.ledger.history, chain.last_index + 1)
            data = self._read(name)
            if data is None:
                return chain
            chain = chain.extended(decode_log(name, data).entries, log_digest(data))

    def start_chain(self, anchor: Anchor) -> None:
        """Go on behind `anchor`, at the start of the history or after a gap."""
        chain = Chain(first_index=anchor.last + 1, last_index=anchor.last)
        self._announce(Tip(anchor))
        self.publish(replace(self.head, chains=(*self.head.chains, chain)))
        self.ledger.tips = [Tip(anchor)]

    def append(self, entries: list[Entry], anchor: Anchor, until_ms: int) -> None:
        """Store the next entries, which end at `anchor`, as one log. `until_ms`: see `Chain`, if it is known."""
        self._check_head()
        history = self.ledger.history
        data = encode_log(Log(history=history, previous=self.chain.digest, entries=entries))
        tip = Tip(anchor, log_digest(data))
        self._announce(tip)
        name = log_name(history, entries[0].index)
        if not self.target.create(name, data) and self._read(name) != data:  # a repeated request finds its own log
            raise StorageError(f"{self.target.address}: {name} exists already")
        chain = self.chain.extended(entries, tip.digest)
        self.publish(with_last_chain(self.head, replace(chain, until_ms=until_ms or chain.until_ms)))
        self.ledger.tips = [tip]

    def publish(self, head: Head) -> None:
        self._check_head()
        data = encode_head(head)
        self.target.replace(head_name(head.history), data)
        self.head = head
        self._stored = data

    def _announce(self, tip: Tip) -> None:
        tips = self.ledger.tips
        tips.append(tip)
        del tips[1:-ATTEMPTS_KEPT]
        self.save_ledger()

    def _check_head(self) -> None:
        name = head_name(self.ledger.history)
        if self._read(name) != self._stored:
            raise StorageError(f"{self.target.address}: {name} was changed or removed by someone else")

    def _read(self, name: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return b"".join(self.target.read(name))
        return None


def with_last_chain(head: Head, chain: Chain) -> Head:
    return replace(head, chains=(*head.chains[:-1], chain))
