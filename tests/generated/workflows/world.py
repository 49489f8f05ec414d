"""What happens to a generated workflow from outside: messages, the ends of children, and a cancellation."""

from __future__ import annotations

import asyncio
import bisect
import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest import mock

from tests.generated.workflows import oracle
from tests.generated.workflows.oracle import Note
from tests.generated.workflows.simulation import EPOCH, KEYS, POLICY, RUN_MAX_S, Life
from tests.generated.workflows.trees import MAILBOXES, RECEIVES, Node
from zcluster.base import wire
from zcluster.client import steps
from zcluster.jobs.calls import single_job
from zcluster.jobs.model import records, transitions
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow.branches.listening import Listeners

MESSAGE_GAP_S = 6000
HASTY_MESSAGES_MAX = 6


class Trouble(NamedTuple):
    """The disturbances of one life.

    Attributes:
        deploy: the kind of version that replaces the first one at a death.
        cancel_at: the point at which the job is cancelled, or 0.
        manner: the cancelled run "goes on" or "is stopped", or the cancellation "waits" for the end of the run.
        is_hasty: further messages come between a run's reads and writes of its mailboxes.
        is_early: the workflow counts as having begun on release 0.5.0.
    """

    deaths: frozenset[int] = frozenset()
    deploy: str = ""
    cancel_at: int = 0
    manner: str = ""
    is_hasty: bool = False
    is_early: bool = False


class Message(NamedTuple):
    at: float
    mailbox: str
    text: str


def schedule(tree: Node, seed: int) -> list[Message]:
    """Return enough messages for any life. Some come in bursts."""
    chance, at, messages = random.Random(seed), 0.0, []
    has_receives = tree.has(*RECEIVES)
    while has_receives and at < RUN_MAX_S:
        at += chance.expovariate(1 / MESSAGE_GAP_S)
        mailbox = MAILBOXES[chance.random() < 0.3]
        for _ in range(chance.choice((1, 1, 1, 2))):
            messages.append(Message(at, mailbox, f"m{len(messages)} in {mailbox}"))
    return messages


class Observed(Life):
    def count_failures(self, name: str) -> int:
        return oracle.names(oracle.split(self.notes, "history")[-1], "failed").count(name)


class World(Observed):
    """The life of a job whose messages come on a schedule, and whose children take the time of their nodes."""

    def __init__(self, tree: Node, seed: int, trouble: Trouble) -> None:
        super().__init__(trouble.deaths)
        self.nodes = {node.name: node for node in tree.walk()}
        self.complaints: list[str] = []
        self._trouble = trouble
        self._chance = random.Random(seed)
        self._messages = schedule(tree, seed)
        self._hasty_messages = HASTY_MESSAGES_MAX if trouble.is_hasty and self._messages else 0
        self._is_acting = False
        self._has_cancelled = False
        self._transactions = 0  # those in progress, which no message may interrupt

    def announce(self, kind: str, name: str = "") -> None:
        """Add a note, also between runs."""
        self.notes.append(Note(kind, name, self.seconds))

    def note(self, kind: str, name: str = "") -> None:
        with self.changed:
            super().note(kind, name)
            if kind in ("tried", "failed", "undoing", "undone"):
                self._pass_point()

    def unreceived(self) -> dict[str, list[Any]]:
        return steps.run(self.client.kv, single_job.info(single_job.Handle("default", "job", ""))).unreceived

    # -- acting in the middle of a run --------------------------------------------------------------------------------
    @contextmanager
    def _acting(self) -> Iterator[None]:
        """Keep the writes of the block from counting as points of the run."""
        with self.changed:
            self._is_acting = True
            try:
                yield
            finally:
                self._is_acting = False

    def _pass_point(self) -> None:
        if self._is_acting or not self._is_observed:
            return
        if self.points + 1 == self._trouble.cancel_at and self._trouble.manner != "waits":
            self._cancel()
            if self._trouble.manner == "is stopped":
                self.deaths |= {self.points + 1}
        super()._pass_point()

    def _cancel(self) -> None:
        self._has_cancelled = True
        with self._acting():
            has_failed = self.job().record.undoing is not None
            assert self.cancel() != has_failed, "a job can be cancelled unless it runs the compensations of a failure"
        if has_failed:
            return
        self.announce("cancelled")

    def apply(self, op: Any) -> Any:
        if op[0] == wire.OP_TRANSACT:
            self._transactions += 1
            try:
                return super().apply(op)
            finally:
                self._transactions -= 1
        result = super().apply(op)
        if self._hasty_messages and self._is_observed and not self._is_acting and not self._transactions:
            mailbox = next((name for name in MAILBOXES if name in str(op[1:2])), "")
            if mailbox and self._chance.random() < 0.1:
                self._hasty_messages -= 1
                self._send(mailbox, f"h{self._hasty_messages} in {mailbox}")
        return result

    def _send(self, mailbox: str, text: str) -> None:
        with self._acting():
            if self.send(mailbox, text):
                self.announce("sent", text)
            elif mailbox in MAILBOXES:
                self.complaints.append(f"the message {text!r} was refused")

    @contextmanager
    def process(self) -> Iterator[asyncio.AbstractEventLoop]:
        """Leave out the looks at the job's signals that could find nothing. There would be one in each second."""
        look = Listeners.look

        def look_and_skip(listeners: Listeners) -> None:
            look(listeners)
            if listeners.look_at > self.seconds:
                listeners.look_at = max(listeners.look_at, self._next_arrival() if self._is_observed else math.inf)

        with mock.patch.object(Listeners, "look", look_and_skip), super().process() as loop:
            yield loop

    def _pass_time(self, timeout: float | None) -> None:
        if self._is_observed and timeout is not None and self._next_arrival() <= self.seconds + timeout:
            self._arrive()
        else:
            super()._pass_time(timeout)

    # -- arrivals -----------------------------------------------------------------------------------------------------
    def _children(self) -> Iterator[tuple[float, transitions.Version]]:
        """Yield the children that have not ended, each after the time at which it will."""
        for key in [key for key in self.data if key.startswith(KEYS.jobs) and key != KEYS.jobs + "job"]:
            child = self.job(key.removeprefix(KEYS.jobs))
            if child.record.state == "waiting":
                yield (child.record.queued - EPOCH) / 1e9 + self.node(child.record.parent.step).seconds, child

    def node(self, name: str) -> Node:
        return self.nodes[name.partition(".")[0]]

    def _next_arrival(self) -> float:
        times = [at for at, _ in self._children()] + [message.at for message in self._messages[:1]]
        return min(times, default=math.inf)

    def _arrive(self) -> None:
        self.seconds = max(self.seconds, self._next_arrival())
        while self._messages and self._messages[0].at <= self.seconds:
            self._send(*self._messages.pop(0)[1:])
        for at, child in self._children():
            if at <= self.seconds:
                self._end_child(child)

    def _end_child(self, child: transitions.Version) -> None:
        name = decode_plain(child.record.arguments)[0][0]
        outcome: transitions.Outcome = transitions.Returned(records.encode(name))
        if self.node(name).kind == "failing child":
            outcome = transitions.Raised("KeyError", "KeyError")
        with self._acting():
            self._commit(transitions.claim(KEYS, child, "runner", POLICY, False, self.now()))
            self._commit(transitions.settle(KEYS, self.job(child.id), outcome, POLICY, 1, self.now()))

    # -- between runs -------------------------------------------------------------------------------------------------
    def send_at(self, seconds: float, name: str) -> None:
        """Schedule the message for a `receive` that has a name of its own."""
        bisect.insort(self._messages, Message(self.seconds + seconds, name, "a message"))

    def wait(self) -> Iterator[float]:
        """Let things arrive until a job runner would run the job. Before each, yield how long it would sleep on."""
        is_due = self._trouble.manner == "waits" and self.points >= self._trouble.cancel_at
        if is_due and not self._has_cancelled and self.job().record.state == "waiting":
            self._cancel()
        while (record := self.job().record).state == "waiting" and not self.is_signalled():
            is_waiting_for_ever = record.wait is not None and record.wait.pending and not record.due
            due = math.inf if is_waiting_for_ever else (record.due - EPOCH) / 1e9
            yield due - self.seconds
            if self._next_arrival() >= due:
                assert due < math.inf, "the job waits for ever"
                return
            assert self.seconds < RUN_MAX_S, "the job never wakes"
            self._arrive()

    def has_arrived(self, source: str) -> bool:
        """Return whether a mailbox has a message, or a child has ended."""
        if source in MAILBOXES:
            return bool(self.unreceived().get(source))
        return all(child.record.parent.step != source for _, child in self._children())
