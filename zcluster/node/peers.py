"""A replica's view of its peers: their addresses, their exits, and the network faults injected between them.

Only the event loop's thread uses this module.
"""

import random
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Configuration, Index, Nanoseconds, ReplicaId
from zcluster.config import ClusterSpec
from zcluster.consensus.api import AnyMessage, InstallSnapshot
from zcluster.host.platform.clock_identity import clock_id
from zcluster.node.stage import without_entries
from zcluster.transport.faults import STORED_ORDER, FaultyNetwork, decode_order, describe_faults
from zcluster.transport.links import Envelope
from zcluster.transport.liveness import ProcessWatch

REFRESH_EVERY: Final[Nanoseconds] = 500 * MS


class AddressBook:
    """The nodes and their addresses, from the cluster's description as this replica last read it.

    `expect` sets the members of the configuration in force. If the description lacks one of these members, a
    refresh is due repeatedly until the description has all of them. The server reads the file, in a disk thread.

    The supervisor writes a new member into the description before it asks for the change (`supervisor.reconcile`). So a
    configuration with an unknown member means that the description has changed or, on a slow disk, is about to change.

    Attributes:
        spec: The cluster's description.
        refresh_at: The time at which a refresh is due, or NEVER if all members are known.
    """

    def __init__(self, spec: ClusterSpec, node: str, me: ReplicaId) -> None:
        self.spec = spec
        self.refresh_at: Nanoseconds = NEVER
        self._me = (node, me)
        self._members: frozenset[ReplicaId] = frozenset()

    def expect(self, configuration: Configuration) -> None:
        """Set the members, and make a refresh due at once if the description lacks one of them."""
        self._members = frozenset((*configuration.voters, *configuration.learners))
        self.refresh_at = NEVER if self._all_known() else 0

    def begin_refresh(self, now: Nanoseconds) -> None:
        """Schedule the next attempt, because this one may fail or come too early."""
        self.refresh_at = now + REFRESH_EVERY

    def adopt(self, fresh: ClusterSpec) -> bool:
        """Take a description that was just read.

        Returns:
            Whether it was adopted. It is not adopted if it does not list this replica, which means that the replica
            has been removed but has not been told yet.
        """
        if self._me not in {(node.name, node.replica_id) for node in fresh.nodes}:
            return False
        self.spec = fresh
        if self._all_known():
            self.refresh_at = NEVER
        return True

    def _all_known(self) -> bool:
        return self._members <= {node.replica_id for node in self.spec.nodes}


class DeathWatch:
    """Watches the peers' processes through pidfds, to obtain proof of their exit (a death certificate).

    The envelope of a peer's message identifies its process. Only the newest incarnation of each peer is watched. An
    exit is remembered until a newer incarnation of that peer appears.
    """

    def __init__(self) -> None:
        self._watched: dict[ReplicaId, tuple[int, ProcessWatch]] = {}
        self._reported: set[tuple[ReplicaId, int]] = set()
        self._clock = clock_id()

    def shares_clock(self, envelope: Envelope) -> bool:
        """Return whether the sender is known to read the same clock as this process."""
        return bool(self._clock) and envelope.clock == self._clock

    def watch(self, envelope: Envelope) -> bool:
        """Watch the sender's process if the message is the first of a newer incarnation, and return whether it is."""
        known = self._watched.get(envelope.sender)
        if known is not None:
            if envelope.incarnation <= known[0]:
                return False
            known[1].close()
            self._reported.discard((envelope.sender, known[0]))
        self._watched[envelope.sender] = (envelope.incarnation, ProcessWatch(envelope.pid, envelope.start_ticks))
        return True

    def descriptors(self) -> list[int]:
        """Return the pidfds to poll, which are those of the processes that are not yet known to have exited."""
        return [watch.fd for _, watch in self._watched.values() if watch.fd >= 0 and not watch.dead]

    def newly_dead(self) -> list[tuple[ReplicaId, int]]:
        """Return (replica, incarnation) of the watched processes that were found to have exited since the last call."""
        dead = [
            (replica, incarnation)
            for replica, (incarnation, watch) in self._watched.items()
            if (replica, incarnation) not in self._reported and watch.check()
        ]
        self._reported.update(dead)
        return dead

    def verify(self, replica: ReplicaId, incarnation: int) -> bool:
        """Ask the operating system whether exactly this incarnation has exited. Return False if it is not watched."""
        known = self._watched.get(replica)
        return known is not None and known[0] == incarnation and known[1].check()

    def close(self) -> None:
        for _, watch in self._watched.values():
            watch.close()
        self._watched.clear()


class InjectedFaults[MessageT]:
    """The faults injected into this replica's network. `faults` filters the messages on the replica's links.

    A fault rule that names a peer's process ends when that process exits. This class watches such processes itself,
    because `DeathWatch` knows only the peers that have sent a message to this replica.

    Args:
        send: Passes a message to the link to a replica.
        name_of: Returns the current name of a replica's node. The names change with the membership.
        ended: Called when rules end without a request. It gets a `code`, the reason in words as `why`, and the number
            of remaining rules as `left`.
    """

    def __init__(
        self,
        me: Envelope,
        send: Callable[[ReplicaId, bytes], object],
        name_of: Callable[[ReplicaId], str | None],
        ended: Callable[..., object],
    ) -> None:
        draw = random.Random(f"{me.cluster_id}.{me.sender}.{me.incarnation}.faults")
        self._ended = ended
        expired = partial(self._over, "expired", "its time is over")
        self.faults: FaultyNetwork[MessageT] = FaultyNetwork(send, draw, expired)
        self._name_of = name_of
        self._watches: dict[ReplicaId, ProcessWatch] = {}  # the processes that the rules name

    def order(self, body: bytes, now: Nanoseconds) -> tuple[int, Any]:
        """Apply a request to inject or lift network faults.

        Returns:
            Kind and content of the answer.
        """
        try:
            order = decode_order(body)
        except wire.DecodeError as error:
            return wire.FAILED, [wire.E_BAD_REQUEST, f"not an order for the network: {error}"]
        self.faults.apply(order, now)
        self.close()
        for rule in self.faults.rules.all:
            if rule.pid and rule.peer not in self._watches:
                self._watches[rule.peer] = ProcessWatch(rule.pid, rule.start_ticks)
        self.forget_dead(now)
        return wire.RESULT, self.describe(now)

    def load(self, directory: Path, node: str, now: Nanoseconds) -> None:
        """Apply the persistent faults of a node. Call this before the node sends its first message."""
        for path in directory.glob(STORED_ORDER.format(node=node, kind="*")):
            with suppress(OSError):  # `heal` may have just removed the file
                self.order(path.read_bytes(), now)
        self.faults.rules.expire(now)

    def shortened(self, to: ReplicaId, message: AnyMessage) -> AnyMessage:
        """Leave out the entries that must not cross the link."""
        return without_entries(message, self.faults.rules.link("out", to).from_index)

    def loses_snapshot(self, to: ReplicaId, index: Index) -> bool:
        """Return whether a checkpoint up to `index` is dropped on its way to a peer, and count it if so."""
        link = self.faults.rules.link("out", to)
        is_lost = InstallSnapshot.__name__ in link.dropped or index >= link.from_index
        self.faults.lost += is_lost
        return is_lost

    def forget_dead(self, now: Nanoseconds) -> None:
        """End the rules that name a process that has exited."""
        for peer in [peer for peer, watch in self._watches.items() if watch.check()]:
            self._watches.pop(peer).close()
            if self.faults.forget(peer, now):
                why = f"{self._name_of(peer) or f'replica {peer}'} has exited"
                self._over("peer_exited", why, len(self.faults.rules.all))

    def _over(self, code: str, why: str, left: int) -> None:
        self._ended(code=code, why=why, left=left)

    def descriptors(self) -> list[int]:
        """Return the pidfds of the processes that the rules name, for polling. `order` replaces these descriptors."""
        return [watch.fd for watch in self._watches.values() if watch.fd >= 0 and not watch.dead]

    def describe(self, now: Nanoseconds) -> list[dict[str, Any]]:
        """The rules in force."""
        return describe_faults(self._name_of, self.faults.rules.all, now)

    def counters(self) -> dict[str, int]:
        faults = self.faults
        return {"faults_lost": faults.lost, "faults_delayed": faults.delayed, "faults_doubled": faults.duplicated}

    def close(self) -> None:
        """Stop watching the peers' processes. The rules stay, so `order` uses this to rebuild the watches."""
        for watch in self._watches.values():
            watch.close()
        self._watches.clear()
