"""Run your own state machine in the simulator, and check its answers against a model.

    proof = prove(Workload(machine=.., model=.., write=.., read=..), seeds=50)    # sim.prove
    assert proof.holds, proof

The model is a second, simpler implementation of the machine: a `machines.plain.Plain` object that never crashes or
restarts. It executes the committed log, and every answer of a replica is compared with it, however replicas crash,
restart from checkpoints and replace each other. Everything else is checked as for the store; see `checkers`.

    acknowledged write     is in the log, with the same result, after every call that had returned before it began;
                           each one is a separate execution
    every operation        is executed at most as often as it was requested, not counting refused requests
    linearizable, lease    the answer is that of a state that includes every call that had returned before
    eventual               the answer is that of some state
"""

import copy
from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import msgspec

from zcluster.base import wire
from zcluster.base.types import Index
from zcluster.errors import Busy, NoQuorum, Timeout, Unknown
from zcluster.machines.api import Machine
from zcluster.machines.plain import Plain
from zcluster.sim.checkers.applied import FrameModel
from zcluster.sim.checkers.promises import Call, Floors, Op, Record
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.workloads.clients import Ask
from zcluster.sim.world import Violation, World


class Workload(msgspec.Struct, frozen=True, kw_only=True):
    """A machine to test, its model, and the operations to send.

    Args:
        machine: Creates the replicated machine. Wrap an object without sessions in a `machines.plain.PlainMachine`.
        model: Creates the object that gives the correct answers.
        write, read: Draw one operation, a tuple of str, bytes and numbers. Without `read`, clients only write.
    """

    machine: Callable[[], Machine]
    model: Callable[[], Plain]
    write: Callable[[Random], Op]
    read: Callable[[Random], Op] | None = None


class CustomModel(FrameModel):
    """Executes the committed log on the model, and keeps each state with its index for checking reads.

    Attributes:
        executed: The (index, result) of each execution in the log, by operation.
    """

    def __init__(self, workload: Workload) -> None:
        super().__init__()
        self.executed: dict[bytes, list[tuple[Index, Any]]] = {}
        self._plain = workload.model()
        self._keeps_states = workload.read is not None
        self._states: list[tuple[Index, Plain]] = [(0, copy.deepcopy(self._plain))]

    def run(self, index: Index, ops: list[Any], answers: list[Any]) -> None:
        expected = [_as_sent(self._plain.apply(op)) for op in ops]
        if answers != expected:
            raise Violation("results", f"index {index}, {ops}: answered {answers}, the model says {expected}")
        for op, result in zip(ops, expected, strict=True):
            self.executed.setdefault(wire.encode(op), []).append((index, result))
        if self._keeps_states:
            if self._states[-1][0] == index:
                self._states.pop()
            self._states.append((index, copy.deepcopy(self._plain)))

    def answers(self, op: Op, low: Index) -> Iterable[tuple[Index, Any]]:
        """Yield the answer to a read in each state, from the newest back to the one at index `low`."""
        for index, state in reversed(self._states):
            yield max(index, low), _as_sent(state.query(list(op)))
            if index <= low:
                return


class CustomPromises:
    """Checks the answers that clients got from a custom machine."""

    def __init__(self, world: World, checkers: Checkers) -> None:
        self.history: list[Record] = []  # only the store's operations can be written as a history
        self.completed = 0
        self.floors = Floors(world)
        self._world = world
        self._checkers = checkers
        self._claimed: dict[bytes, list[tuple[Index, Any]]] = {}
        self._asked: dict[bytes, int] = {}

    @property
    def model(self) -> CustomModel:
        model = self._checkers.applied_log.model
        assert isinstance(model, CustomModel)
        return model

    def lineage(self) -> list[Record] | None:
        return self.history

    def power_cut(self, stable: Index) -> None:
        self.floors.power_cut(stable)
        self._claimed = {}

    def called(self, caller: int, op: Op, consistency: int, bound_ms: int) -> Call:
        """Record the start of a write."""
        key = wire.encode(op)
        self._asked[key] = self._asked.get(key, 0) + 1
        return Call(caller, (op,), False, consistency, bound_ms, self._world.now, self.floors.now, self.floors.era)

    def called_all(self, caller: int, ops: tuple[Op, ...], consistency: int) -> Call:
        """Record the start of a read, which is sent as a pipeline of one operation."""
        return Call(caller, ops, True, consistency, 0, self._world.now, self.floors.now, self.floors.era)

    def returned(self, call: Call, value: Any) -> None:
        self.completed += 1
        if isinstance(value, Exception):
            self._failed(call, value)
            return
        call.status = "ok"
        if call.era == self.floors.era:
            if call.program:
                self._judge_read(call, value[0])
            else:
                self._judge_write(call, value)

    def _failed(self, call: Call, error: Exception) -> None:
        if isinstance(error, (Timeout, Busy) if call.program else (NoQuorum, Busy)):
            call.status = "fail"
            if not call.program:
                self._asked[wire.encode(call.ops[0])] -= 1
        elif call.program or not isinstance(error, Unknown):
            raise Violation("client", f"{call.ops} ended with {error!r}")

    def _judge_write(self, call: Call, value: Any) -> None:
        """Match an acknowledged write with an execution after the call's floor that no other call has claimed."""
        key = wire.encode(call.ops[0])
        claimed = self._claimed.setdefault(key, [])
        for execution in self.model.executed.get(key, ()):
            index, result = execution
            if index > call.floor and result == value and self._count(execution, key) > claimed.count(execution):
                claimed.append(execution)
                self.floors.rise(index)
                return
        raise Violation("lost write", f"{call.ops}, answered {value!r}, is not in the log after {call.floor}")

    def _count(self, execution: tuple[Index, Any], key: bytes) -> int:
        return self.model.executed[key].count(execution)

    def _judge_read(self, call: Call, value: Any) -> None:
        """Check that a state which the read's consistency level permits gives this answer."""
        low, found = self.floors.lowest(call), None
        for index, answer in self.model.answers(call.ops[0], low):
            if answer == value:
                found = index
                if not call.strict:
                    break
        if found is None:
            raise Violation("stale read", f"{call.level}: {call.ops[0]} = {value!r}, which it never was from {low} on")
        if call.strict:
            self.floors.rise(found)

    def finish(self) -> None:
        """Check that no operation was executed more often than it was requested."""
        for key, executions in self.model.executed.items():
            if len(executions) > self._asked.get(key, 0):
                raise Violation(
                    "exactly-once",
                    f"{wire.decode(key)} was executed {len(executions)} times, asked for {self._asked.get(key, 0)}",
                )


class CustomWork:
    """Draws the operations of one client."""

    def __init__(self, workload: Workload, read_share: float, levels: tuple[int, ...], draw: Random) -> None:
        self._workload = workload
        self._read_share = read_share
        self._levels = [level for level in levels if level != wire.BOUNDED]
        self._random = draw

    def choose(self) -> Ask:
        read = self._workload.read
        if read is not None and self._random.random() < self._read_share:
            return Ask((read(self._random),), True, True, self._random.choice(self._levels))
        return Ask((self._workload.write(self._random),))

    def following(self, call: Call, result: Any) -> Ask | None:
        return None

    def last(self) -> list[Ask]:
        """Draw a final write, and a final read if the workload has reads."""
        asks = [Ask((self._workload.write(self._random),))]
        if self._workload.read is not None:
            asks.append(Ask((self._workload.read(self._random),), True, True))
        return asks


def _as_sent(result: Any) -> Any:
    """Convert a value as the wire does: tuples become lists."""
    return wire.decode(wire.encode(result))
