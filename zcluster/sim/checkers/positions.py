"""Checks that no position is used twice, whatever power cuts, rollbacks and copies have lost.

A position is a revision, or a record's stream id, offset and origin. It must name the same change or record in every
history of the cluster. Two cases are excused: a cluster version without jumps, and a world with a wrong wall clock.
"""

from zcluster.base import wire
from zcluster.base.types import Index
from zcluster.sim.checkers.applied import SINCE, AppliedLog, KeyValueModel
from zcluster.sim.world import Violation, World


class IssuedPositions:
    """The positions that one cluster has ever applied. Unlike the log's model, it forgets nothing in a power cut."""

    def __init__(self, world: World, log: AppliedLog) -> None:
        self._world = world
        self._log = log
        self._meanings: dict[object, object] = {}
        self._model = log.model
        self._change_count = 0  # the changes of `_model` that were checked
        self._ends: dict[int, int] = {}  # the same for its records, by stream id
        log.on_first.append(self._applied)

    def _applied(self, index: Index) -> None:
        model = self._log.model
        assert isinstance(model, KeyValueModel)
        if model is not self._model:  # it was built again after a loss
            self._model, self._change_count, self._ends = model, 0, {}
        for number in range(self._change_count, len(model.changes)):
            self._issue(f"revision {model.revisions[number]}", model.changes[number], index)
        self._change_count = len(model.changes)
        for name, stream in model.streams.state.streams.items():
            for offset in range(self._ends.get(stream.id, 0), stream.end):
                record = stream.records[offset]
                self._issue(f"position {offset}:{stream.id}:{record.origin}", (name, record.key, record.value), index)
            self._ends[stream.id] = stream.end

    def _issue(self, position: str, meaning: object, index: Index) -> None:
        former = self._meanings.get(position, meaning)
        self._meanings[position] = meaning
        if former != meaning and self._model.version >= SINCE[wire.OP_JUMP] and not self._world.has_had_wrong_clock:
            raise Violation("position used twice", f"{position} was {former}, and is {meaning} at {index}")
