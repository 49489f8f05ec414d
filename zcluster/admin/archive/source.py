"""A running cluster, as the archiver reads it: how far its log has come, and the committed entries."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from zcluster import config
from zcluster.base import wire
from zcluster.base.types import Entry, Index, Term
from zcluster.host.platform.clock import monotonic
from zcluster.node.requests import SHOW, MembershipRequest
from zcluster.system.ask import GREETING, Connections

PATIENCE_S: Final = 2.0
_BARRIER: Final = wire.encode(MembershipRequest(SHOW, 0))
"""A linearizable read that the metrics of clients' reads do not count."""

_decode_entries = msgspec.msgpack.Decoder(wire.Entries).decode


class Position(msgspec.Struct, frozen=True, kw_only=True):
    """The log is committed up to `index`.

    Attributes:
        term: of the leader that has proved that `index` covers every acknowledged write; 0 without such a proof.
        is_settled: that leader has no later entry.
        version: the cluster version.
    """

    index: Index = 0
    term: Term = 0
    is_settled: bool = False
    version: int = 0


class Source:
    """Connections to all replicas. Every request asks them to keep their logs from `hold_from` on."""

    def __init__(self, spec: config.ClusterSpec) -> None:
        self.hold_from: Index = 0
        self._request = GREETING
        self._asked_ahead: tuple[Index, int] | None = None
        self._connect(spec)

    def _connect(self, spec: config.ClusterSpec) -> None:
        self._nodes = [node.name for node in spec.nodes]
        self._best = self._nodes[0]
        self._connections = Connections(spec, self._nodes)
        self._connections.pump(PATIENCE_S)

    def position(self) -> Position:
        """Ask the leader, or without one the node that has applied the most."""
        spec = config.load_spec(self._connections.spec.directory)
        if spec != self._connections.spec:
            self._connections.close()
            self._connect(spec)
        barriers = self._ask(self._nodes, wire.MEMBERSHIP, _BARRIER)
        leader = next((node for node, kind, _ in barriers if kind == wire.RESULT), None)
        position = Position()
        for node, kind, body in self._ask_entries(self._nodes, 1, 0):
            if kind != wire.RESULT:
                continue
            answer = _decode_entries(body)
            if node == leader:
                self._best = node
                _, term = self._connections.announced.get(node, (0, 0))
                is_settled = answer.applied_index == answer.last_index
                return Position(index=answer.applied_index, term=term, is_settled=is_settled, version=answer.version)
            if answer.applied_index > position.index:
                self._best = node
                position = Position(index=answer.applied_index)
        return position

    def fetch(self, first: Index, bytes_max: int, wanted_until: Index = 0) -> list[Entry] | None:
        """Return committed entries from `first` on: none if no node gives any just now, or None if they are gone.

        If they end before `wanted_until`, the next ones are asked for at once, so the node works while the caller does.
        """
        is_gone = is_busy = False
        for nodes in ([self._best], [node for node in self._nodes if node != self._best]):
            for node, kind, body in self._ask_entries(nodes, first, bytes_max):
                entries = _decode_entries(body).entries if kind == wire.RESULT else []
                if entries:
                    if node == self._best and entries[-1].index < wanted_until:
                        self._ask_ahead(entries[-1].index + 1, bytes_max)
                    return entries
                is_gone |= entries is None
                is_busy |= kind == wire.BUSY
            if is_busy or not is_gone:
                return []
        return None

    def close(self) -> None:
        self._connections.close()

    def _ask_ahead(self, first: Index, bytes_max: int) -> None:
        if self._send([self._best], wire.ENTRIES, self._entries_request(first, bytes_max)):
            self._asked_ahead = (first, bytes_max)

    def _ask_entries(self, nodes: list[str], first: Index, bytes_max: int) -> Iterator[tuple[str, int, bytes]]:
        if self._asked_ahead == (first, bytes_max):
            self._asked_ahead = None
            return self._answers({self._best})
        return self._ask(nodes, wire.ENTRIES, self._entries_request(first, bytes_max))

    def _entries_request(self, first: Index, bytes_max: int) -> bytes:
        return wire.encode(wire.EntriesRequest(first, bytes_max, self.hold_from))

    def _ask(self, nodes: Iterable[str], kind: int, body: bytes) -> Iterator[tuple[str, int, bytes]]:
        return self._answers(self._send(nodes, kind, body))

    def _send(self, nodes: Iterable[str], kind: int, body: bytes) -> set[str]:
        """Send a request to the connected ones of these nodes, and return them. Earlier requests are forgotten."""
        self._connections.pump(0)
        self._request += 1
        self._asked_ahead = None
        return {node for node in nodes if self._connections.ask(node, kind, self._request, body)}

    def _answers(self, waiting: set[str]) -> Iterator[tuple[str, int, bytes]]:
        """Yield (node, kind, body) of each timely answer to the last request."""
        connections = self._connections
        give_up = monotonic() + PATIENCE_S
        while waiting and monotonic() < give_up:
            connections.pump(give_up - monotonic())
            while connections.answers:
                node, answer_kind, request, answer = connections.answers.pop()
                if request == self._request:
                    waiting.discard(node)
                    yield node, answer_kind, answer
