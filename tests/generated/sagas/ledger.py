"""The books of the services that a saga calls, and their audit. This module knows nothing of zcluster.

A key is "PERIOD INDEX KIND", "child ...", or one of LASTING, which each period books anew. The entries are:

    book, undo, refuse KEY    a service has done that; `begin` and `land` surround a booking on a thread
    credit KEY                the saga takes this card for the one that has paid
    doom                      it raises the exception with which it is meant to fail
    raise                     it raises another exception outside its steps
    overrun KEY               it has gone on far beyond its timeout
    timed out KEY             a timeout has ended a part that needs little time of its own
    went on KEY               it has passed a short wait after giving up on this slow booking
    operator ACTION           "cancel", "interrupt" (a process is gone) or "retry"
    period N, waited          it has restarted; it has begun a wait
    end STATE                 it has ended, and the operator expects nothing more of it
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import takewhile

LASTING = ("access", "seat")
CERTAIN = ("book", "inner undo", "flaky", "helper", "pair", "flaky beside a sleep", "slow card", "room of a child")
"""The parts whose own key is booked once they have passed. So is that of a part which has "checked" its payment."""
SUFFIXES = {"fallback": ("parcel",), "instalments": ("first", "second")}
"""The same for the parts whose keys end in further words."""


class Ledger:
    def __init__(self, parts: tuple[str, ...], is_doomed: bool) -> None:
        self.entries: list[tuple[str, str]] = []
        self._parts = (*parts, "book")
        self._is_doomed = is_doomed

    def effects(self) -> list[str]:
        return [f"{kind} {key}" for kind, key in self.entries if kind in ("book", "land", "undo", "end")]

    def payments(self, key: str) -> int:
        """Count the bookings of a key since it was last undone."""
        since = takewhile(lambda entry: entry != ("undo", key), reversed(self.entries))
        return sum(entry in (("book", key), ("land", key)) for entry in since)

    def _delays(self) -> Iterator[str]:
        """Before the operator first acts, a run must not wait for an abandoned booking, but the next one must."""
        calm = list(takewhile(lambda entry: entry[0] != "operator", self.entries))
        for key in sorted({key for kind, key in calm if kind == "went on"}):
            before = calm[calm.index(("begin", key)) : calm.index(("went on", key))]
            if ("land", key) not in before:
                yield f"gone on beside an abandoned step: {key}"
            elif ("waited", "") not in before[: before.index(("land", key))]:
                yield f"held up by an abandoned step: {key}"

    def _second_payments(self) -> Iterator[str]:
        """A check may miss only a payment that its own run has abandoned, as when a retry finds the sleep over."""
        payments: Counter[str] = Counter()
        begun_in_this_run = set()
        for kind, key in self.entries:
            if kind == "period":
                begun_in_this_run.clear()
            elif kind == "begin":
                begun_in_this_run.add(key)
            elif kind == "undo":
                payments[key] = 0
            elif "checked" in key and (kind == "land" or (kind == "book" and key not in begun_in_this_run)):
                payments[key] += 1
                if payments[key] > 1:
                    yield f"paid twice: {key}"

    def _both_ways(self) -> Iterator[str]:
        """A card is not charged after its fallback, unless the saga itself may have answered its refusal."""
        invoiced = set()
        for kind, key in self.entries:
            part, _, way = key.rpartition(" ")
            if kind in ("doom", "raise") or (kind, way) == ("undo", "invoice"):
                invoiced.clear()
            elif (kind, way) == ("book", "invoice"):
                invoiced.add(part)
            elif (kind, way) == ("book", "card") and part in invoiced:
                yield f"paid in both ways: {part}"

    def faults(self) -> Iterator[str]:
        yield from self._delays()
        yield from self._second_payments()
        yield from self._both_ways()
        standing: set[str] = set()
        under_way: list[str] = []
        done: set[tuple[str, str]] = set()
        period, settled, is_cancelled, repeats = 1, 0, False, 0
        has_failed = False
        for kind, key in self.entries:
            if (kind, key) in done and not (kind == "book" and key in LASTING):
                repeats -= 1
                if repeats < 0:
                    yield f"repeated: {kind} {key}"
            match kind, key:
                case "operator", "cancel":
                    is_cancelled = True
                case "operator", "interrupt":
                    repeats += 1
                    under_way.clear()
                case "operator", "retry":
                    is_cancelled, done = False, set()
                case "doom", _:
                    has_failed = True
                case "period", _:
                    period = int(key)
                case "waited", _:
                    settled = period - 1
                case "begin", _:
                    under_way.append(key)
                case "land", _:
                    under_way.remove(key)
                    standing.add(key)
                case "book", _:
                    settled = settled if key.startswith("child") else period - 1
                    standing.add(key)
                    done.add((kind, key))
                case "undo", _:
                    standing.discard(key)
                    done.add((kind, key))
                    if under_way and not key.startswith("child"):
                        yield f"undone before it happened: {under_way[0]}"
                    if not is_cancelled and not has_failed:
                        yield f"undone without a reason: {key}"
                    if key[0].isdigit() and int(key[0]) <= (settled if is_cancelled else period - 1):
                        yield f"undone in a later period: {key}"
                case "credit", _ if key not in standing:
                    yield f"credited without a payment: {key}"
                case "overrun", _:
                    yield f"no deadline: {key}"
                case "timed out", _:
                    yield f"timed out while it was held: {key}"
                case "end", _:
                    yield from self._at_end(key, standing, period, is_cancelled)

    def _at_end(self, state: str, standing: set[str], period: int, is_cancelled: bool) -> Iterator[str]:
        if state != ("cancelled" if is_cancelled else "failed" if self._is_doomed else "done"):
            yield f"wrong end: {state}"
        if state == "done":
            kinds = enumerate(self._parts)
            expected = {f"{period} {index} {kind}" for index, kind in kinds if kind in CERTAIN or "checked" in kind}
            for index, kind in enumerate(self._parts):
                expected |= {f"{period} {index} {kind} {word}" for word in SUFFIXES.get(kind, ())}
            yield from (f"missing: {key}" for key in sorted((expected | {*LASTING}) - standing))
        else:
            yield from (
                f"left standing: {key}" for key in sorted(standing) if key.split()[0] in (*LASTING, str(period))
            )
