"""The books of the services that a saga calls, and their audit. This module knows nothing of zcluster.

A key is "PERIOD INDEX KIND", "child ...", or one of LASTING, which each period books anew. The entries are:

    book, undo, refuse KEY    a service has done that; `begin` and `land` surround a booking on a thread
    credit KEY                the saga takes this card for the one that has paid
    doom                      it raises the exception with which it is meant to fail
    overrun KEY               it has gone on far beyond its timeout
    went on KEY               it has passed a short wait after giving up on this slow booking
    operator ACTION           "cancel", "interrupt" (a process is gone) or "retry"
    period N, waited          it has restarted; it has begun a wait
    end STATE                 it has ended, and the operator expects nothing more of it
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile

LASTING = ("access", "seat")
CERTAIN = ("book", "inner undo", "flaky", "helper", "pair", "flaky beside a sleep", "slow card")
"""The parts whose own key is booked once they have passed."""


class Ledger:
    def __init__(self, parts: tuple[str, ...], is_doomed: bool) -> None:
        self.entries: list[tuple[str, str]] = []
        self._parts = (*parts, "book")
        self._is_doomed = is_doomed

    def effects(self) -> list[str]:
        return [f"{kind} {key}" for kind, key in self.entries if kind in ("book", "land", "undo", "end")]

    def _delays(self) -> Iterator[str]:
        """Yield the abandoned bookings for which a saga has waited before the operator first acted."""
        seen = set()
        for kind, key in takewhile(lambda entry: entry[0] != "operator", self.entries):
            if kind == "went on" and (kind, key) not in seen and ("land", key) in seen:
                yield f"held up by an abandoned step: {key}"
            if kind == "begin":  # a repeat has to wait for the earlier call
                seen.discard(("land", key))
            seen.add((kind, key))

    def faults(self) -> Iterator[str]:
        yield from self._delays()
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
                case "end", _:
                    yield from self._at_end(key, standing, period, is_cancelled)

    def _at_end(self, state: str, standing: set[str], period: int, is_cancelled: bool) -> Iterator[str]:
        if state != ("cancelled" if is_cancelled else "failed" if self._is_doomed else "done"):
            yield f"wrong end: {state}"
        if state == "done":
            expected = {f"{period} {index} {kind}" for index, kind in enumerate(self._parts) if kind in CERTAIN}
            yield from (f"missing: {key}" for key in sorted((expected | {*LASTING}) - standing))
        else:
            yield from (
                f"left standing: {key}" for key in sorted(standing) if key.split()[0] in (*LASTING, str(period))
            )
