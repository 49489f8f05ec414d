"""A toy feature: named totals, and alarms that add one to a total after a delay.

It uses every seam that a real feature needs: rows in the table of operations, a service with a section in
checkpoints, and a leader duty. One line registers it; see `tally_node.py`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from zcluster.base import wire
from zcluster.base.operations import Operation, declare
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.machines.service import Capture, Handlers, Section, Service
from zcluster.node.duty import DutyResult, LeaderDuty, OwnProposal, ReplicaView
from zcluster.node.features import Feature
from zcluster.node.requests import Waiter

# A real feature raises `wire.VERSION` and puts the new version in its rows.
ADD = Operation(100, "tally_add", version=4)  # [name, amount] -> the new total
TOTAL = Operation(101, "tally_total", version=4, read_only=True)  # [name] -> the total
SET_ALARM = Operation(102, "tally_alarm", version=4)  # [name, delay in ms] -> None
RING = Operation(103, "tally_ring", version=4, by_leader=True)  # [serial] -> None

BAD_ARGUMENTS = [wire.E_BAD_ARGUMENTS, "wrong number or type of arguments"]
RETRY = 500 * MS


class Tally(Service):
    operations = declare("tally", range(100, 110), [ADD, TOTAL, SET_ALARM, RING])

    def __init__(self) -> None:
        super().__init__()
        self.totals: dict[str, int] = {}
        self.alarms: dict[int, list[Any]] = {}  # serial -> [name, delay in ms]
        self.serial = 0

    def handlers(self) -> Handlers:
        return {ADD.code: self._add, TOTAL.code: self._total, SET_ALARM.code: self._set_alarm, RING.code: self._ring}

    def _add(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, int]:
            return BAD_ARGUMENTS
        _, name, amount = op
        self.totals[name] = (self.totals.get(name, 0) + amount) % 2**63
        return self.totals[name]

    def _total(self, op: list[Any]) -> Any:
        return self.totals.get(op[1], 0) if list(map(type, op)) == [int, str] else BAD_ARGUMENTS

    def _set_alarm(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, int]:
            return BAD_ARGUMENTS
        self.serial += 1
        self.alarms[self.serial] = op[1:]
        return None

    def _ring(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, int]:
            return BAD_ARGUMENTS
        if alarm := self.alarms.pop(op[1], None):  # a late or repeated proposal finds nothing
            self._add([ADD.code, alarm[0], 1])
        return None

    def capture(self) -> Capture:
        return Capture([Section(0, [dict(self.totals), dict(self.alarms), self.serial])])

    def restored(self, version: int, sections: Iterator[Section]) -> Tally:
        tally = Tally()
        for section in sections:
            tally.totals, tally.alarms, tally.serial = section.content
        return tally


class Alarms(LeaderDuty[Tally]):
    """Counts each alarm's delay from the turn in which this leader first sees it."""

    def __init__(self, tally: Tally) -> None:
        super().__init__(tally)
        self._due: dict[int, Nanoseconds] = {}

    def next_deadline(self) -> Nanoseconds:
        return min(self._due.values(), default=NEVER)

    def turn(self, replica: ReplicaView) -> DutyResult | None:
        now, alarms = replica.now, self.service.alarms
        self._due = {serial: self._due.get(serial, now + delay_ms * MS) for serial, (_, delay_ms) in alarms.items()}
        ringing = [serial for serial, due in self._due.items() if due <= now]
        if not ringing:
            return None
        self._due |= dict.fromkeys(ringing, now + RETRY)  # in case the proposal is lost
        return DutyResult([OwnProposal(wire.leader_frame([[RING.code, serial] for serial in ringing]))])

    def step_down(self) -> Sequence[Waiter]:
        self._due = {}
        return ()

    def status(self) -> dict[str, Any]:
        return {"alarms": len(self.service.alarms)}


FEATURE = Feature(lambda settings: Tally(), lambda tally, settings: [Alarms(tally)])
