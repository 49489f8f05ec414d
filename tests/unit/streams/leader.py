"""A leader without consensus or a disk: the real machine and duties behind the real client, all in one thread."""

from __future__ import annotations

from itertools import count
from typing import Any

from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.client.kv.backend import Backend
from zcluster.client.kv.blocking import KV
from zcluster.client.session import is_error, make_error, operation_error
from zcluster.config import make_settings
from zcluster.errors import NotSupported
from zcluster.machines.api import next_log_time
from zcluster.node.features import machine_for
from zcluster.node.requests import Reply
from zcluster.node.streams.feature import FEATURE
from zcluster.streams import Stream
from zcluster.streams.cluster import ClusterStreams

START_MS = 1_800_000_000_000
PLACES = count()


class Leader(Backend):
    """The store's backend for a client, the `ReplicaView` for the duties, and the client of `Stream`, all in one.

    Attributes:
        replies: The decoded answers to FETCH requests, by request number.
        barriers: The number of read barriers that were asked for.
    """

    leading_term = 1
    disk_is_low = False

    def __init__(self, version: int = wire.VERSION, **settings: Any) -> None:
        self.settings = make_settings(**settings)
        self.place = f"leader {next(PLACES)}"
        self.machine = machine_for(self.settings)
        self.machine.upgrade(version)
        self.clock_error_s = 0
        self.now = self.applied_index = self.barriers = self._requests = 0
        self.contents: dict[Any, bytes] = {}
        self.replies: dict[int, Any] = {}
        self.kv = KV.from_backend(self)
        self.stream_backend = ClusterStreams(self)
        self._register()
        self.take_over()

    def _register(self) -> None:
        (self._session,) = self.apply(wire.encode([7, 0, 0, [[wire.OP_REGISTER]]]))

    def stream(self, name: str = "s") -> Stream:
        return Stream(self, name)

    @property
    def service(self) -> Any:
        return self.machine.services["streams"]

    @property
    def wall_ms(self) -> int:
        return START_MS + self.now // MS + 1000 * self.clock_error_s

    def take_over(self) -> None:
        """Continue as a new leader that has restored a checkpoint of the state."""
        machine = machine_for(self.settings)
        machine.restore(self.machine.capture().chunks())
        assert machine.state_hash() == self.machine.state_hash()
        assert set(machine.services["streams"].files) == set(self.service.files)
        self.machine = machine
        self.upkeep, self.fetches = FEATURE.new_duties(self.service, self.settings)
        self.turn()

    def apply(self, frame: bytes) -> Any:
        self.applied_index += 1
        log_time_ms = next_log_time(self.machine.sessions.now_ms, self.wall_ms, self.version)
        (body,) = self.machine.apply(self.applied_index, log_time_ms, [frame])
        created, dropped = self.service.files.take_changes()
        self.contents |= {file: b"".join(parts) for file, parts in created}
        for file in dropped:
            del self.contents[file]
        return wire.decode(body)

    def turn(self) -> None:
        for duty in (self.upkeep, self.fetches):
            if work := duty.turn(self):
                for frame, done in work.proposals:
                    self.apply(frame)
                    done(self.applied_index)
                for reply in work.replies:
                    self._reply(reply)

    def sleep(self, seconds: float) -> None:
        """Let time pass, with a turn at each deadline of the duties."""
        end = self.now + round(seconds * 1e9)
        while (due := min(self.upkeep.next_deadline(), self.fetches.next_deadline())) <= end:
            self.now = max(self.now, due)
            self.turn()
        self.now = end

    def send(self, body: bytes, kind: int = wire.FETCH) -> int:
        """Send a FETCH, and return its number."""
        self._requests += 1
        self._reply(self.fetches.take(self, (b"client", self._requests), kind, body, self.now))
        return self._requests

    def _reply(self, reply: Reply | None) -> None:
        if reply is not None:
            assert reply.waiter[1] not in self.replies, "a request has one answer"
            self.replies[reply.waiter[1]] = wire.decode(reply.body)

    # -- ReplicaView --------------------------------------------------------------------------------------------------
    @property
    def version(self) -> int:
        return self.machine.version

    def check_leader(self) -> None:
        pass

    def after_barrier(self, waiter, parked) -> None:
        self.barriers += 1
        self._reply(parked.answer())

    def read_file(self, waiter, file, answer, remedy) -> None:
        content = self.contents[file]
        self._reply(Reply(waiter, wire.RESULT, answer(lambda offset, size: content[offset : offset + size])))

    # -- Backend ------------------------------------------------------------------------------------------------------
    def run_all(self, ops, size_bytes=0, timeout=0) -> list[Any]:
        frame_id = self.applied_index
        results = self.apply(wire.encode([self._session, frame_id, frame_id, ops]))
        if self._session not in self.machine.sessions:
            self._register()
            return self.run_all(ops)
        self.turn()
        return results

    def write(self, op, size_bytes, timeout) -> Any:
        return _value(op, *self.run_all([op]))

    def read(self, op, consistency, timeout) -> Any:
        value = _value(op, *wire.decode(self.machine.query([list(op)])))
        return [*value, 1] if op[0] == wire.OP_SCAN else value  # a session adds the replica that answered

    def ask(self, kind, body, wait, timeout) -> Any:
        number = self.send(body, kind)
        if number not in self.replies:
            self.sleep(wait + 0.02)
        answer = self.replies.pop(number)
        if is_error(answer):
            raise make_error(*answer)
        return answer

    def keep_alive(self, lease) -> None:
        raise NotSupported("this leader has neither leases nor watches")

    def new_feed(self) -> Any:
        raise NotSupported("this leader has neither leases nor watches")

    def close(self) -> None:
        pass


def _value(op: Any, result: Any) -> Any:
    if is_error(result):
        raise operation_error(op, *result)
    return result
