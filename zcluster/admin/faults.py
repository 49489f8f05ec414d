"""Faults in the network among the replicas of a running cluster: the orders that put them in force.

    partition, isolate  ->  links to cut  ->  an order for each end that can be told
    drop                ->  an order for each sender
    allow               ->  an order for both ends of each link
    slow, flaky, hold   ->  an order for the node itself, about all of its peers

A *link* is one direction between two nodes: (from, to). Both of its ends enforce a cut, so one is enough if the other
is paused. Every rule carries its deadline, so it expires without a command.

An order is first applied to the node's files of persistent rules (`STORED_ORDER`), also if the node is down, and then
sent. So a node that starts meanwhile gets it in at least one way. Commands take turns by a lock, so the files and the
nodes get the orders in the same sequence. A fault that is not persistent ends with the process of either end.

Rules name peers by replica id, and `scale` gives out ids in sequence. So a node that is cut off from the largest side
also gets rules against the next ids, and a new node joins that side instead of bridging the cut.

Clients still reach every node. `transport.faults` applies the rules to messages, and `status.network` reports them.
"""

import fcntl
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from zcluster import config, events
from zcluster.admin.access import Seen
from zcluster.admin.status.network import MESSAGE_KINDS, Link, Network, explain_network, lost_text, other_kinds
from zcluster.admin.status.replies import FaultRule
from zcluster.base import wire
from zcluster.base.permissions import share
from zcluster.base.problems import ClusterStatus, Fix, text
from zcluster.base.text.formatting import duration_text
from zcluster.base.types import CONFIRMED_FOR, MS, NEVER, SECOND, ReplicaId
from zcluster.config import ClusterSpec
from zcluster.config.settings import NODES_MAX
from zcluster.errors import Conflict, Degraded, Error, InvalidInput, Timeout
from zcluster.host.guest.unfaked import read_bytes
from zcluster.host.platform.clock import monotonic_ns
from zcluster.system import run_files
from zcluster.system.ask import ask
from zcluster.transport.faults import (
    DELAY_MAX,
    HEAL,
    KINDS,
    LOSING,
    STORED_ORDER,
    Direction,
    Kind,
    Opening,
    Order,
    Rule,
    decode_order,
    describe_faults,
    drop_rules,
)

OneOrBoth = Literal["in", "out", "both"]
ErrorT = TypeVar("ErrorT", bound=Error)
DIRECTIONS: Final = ("in", "out", "both")
WAYS: Final[tuple[Direction, ...]] = ("in", "out")
ANSWER_S: Final = 10.0
"""A node may have only just been started, on a busy machine. One that exits or is paused is not waited for."""
SECONDS_MAX: Final = 86_400.0
LOCK: Final = "run/faults.lock"


def wait_out_confirmation() -> None:
    """Call this once a fault is in force. Afterwards no leader answers a default read on a round from before it."""
    until = monotonic_ns() + CONFIRMED_FOR
    while (left := until - monotonic_ns()) > 0:  # the caller's tests may have replaced `sleep`
        time.sleep(left / SECOND)


# -- which links are cut ----------------------------------------------------------------------------------------------
def links_of_partition(
    nodes: Sequence[str], sides: Sequence[Collection[str]], bridge: Collection[str] = (), direction: OneOrBoth = "both"
) -> frozenset[Link]:
    """Links between nodes of different sides.

    Args:
        nodes: all nodes; those on no side form one of their own.
        bridge: connected to all nodes.
        direction: of two sides, cut only the first one's outgoing or incoming links.

    Raises:
        InvalidInput: A side is empty, a node is on two sides, there is only one side, or a one-way cut has more than
            two.

    >>> sorted(links_of_partition(["n1", "n2", "n3"], [["n1"], ["n2", "n3"]], direction="out"))
    [('n1', 'n2'), ('n1', 'n3')]
    """
    side_of: dict[str, int] = {}
    for number, side in enumerate([*sides, bridge]):
        if not side and number < len(sides):
            raise InvalidInput("a side of a partition needs at least one node")
        for name in dict.fromkeys(side):
            if name in side_of:
                raise InvalidInput(f"{name} is on two sides of the partition; name every node once")
            side_of[name] = number
    for name in bridge:
        del side_of[name]
    rest = len(sides) + 1
    for name in nodes:
        if name not in bridge:
            side_of.setdefault(name, rest)
    count = len(set(side_of.values()))
    if count < 2:
        raise InvalidInput("all nodes are on one side, so nothing would be cut; name fewer nodes, or a second side")
    if direction != "both" and count != 2:
        raise InvalidInput(f"a one-way partition needs exactly two sides, not {count}; or use isolate")
    return frozenset(
        (a, b)
        for a, side_a in side_of.items()
        for b, side_b in side_of.items()
        if side_a != side_b and (direction == "both" or (direction == "out") == (side_a == 0))
    )


def links_of_isolation(nodes: Sequence[str], names: Collection[str], direction: OneOrBoth = "both") -> frozenset[Link]:
    """Return the outgoing links of each of `names`, the incoming ones, or both.

    >>> sorted(links_of_isolation(["n1", "n2", "n3"], ["n3"], "in"))
    [('n1', 'n3'), ('n2', 'n3')]
    """
    return frozenset(
        (a, b)
        for a in nodes
        for b in nodes
        if a != b and ((a in names and direction != "in") or (b in names and direction != "out"))
    )


def links_between(senders: Sequence[str], receivers: Sequence[str]) -> list[Link]:
    """Return the links from each sender to each other node among the receivers. Raise `InvalidInput` for none."""
    links = [(sender, receiver) for sender, receiver in product(senders, receivers) if sender != receiver]
    if not links:
        raise InvalidInput("a link needs two different nodes: name a sender, and another node as the receiver")
    return links


def check_kinds(engine: str, kinds: str | Iterable[str] | None) -> list[str]:
    """Return the kinds of message, which a text separates by commas. Raise `InvalidInput` for an unknown one.

    >>> check_kinds("raft", "VoteReply, Heartbeat"), check_kinds("raft", None)
    (['VoteReply', 'Heartbeat'], [])
    """
    if kinds is None:
        return []
    known = MESSAGE_KINDS[engine]
    parts = kinds if isinstance(kinds, Iterable) and not isinstance(kinds, str | bytes) else [kinds]
    chosen = [kind.strip() for kind in ",".join(map(str, parts)).split(",")]
    for kind in chosen:
        if kind not in known:
            raise InvalidInput(f"{kind!r} is no kind of message of {engine}; use {', '.join(known)}")
    return [kind for kind in known if kind in chosen]


def check_index(from_index: object) -> None:
    if from_index is not None and not (type(from_index) is int and 0 < from_index < NEVER):
        raise InvalidInput(f"from_index must be the index of an entry, a whole number from 1 on, not {from_index!r}")


def stored_rules(spec: ClusterSpec) -> dict[str, list[FaultRule]]:
    """Return the persistent rules with which each node would start now."""
    found: dict[str, list[FaultRule]] = {}
    for node in spec.nodes:
        rules = [rule for kind in KINDS for rule in _read_rules(_file_of(spec, node.name, kind))]
        found[node.name] = msgspec.convert(describe_faults(spec.node_name, rules, monotonic_ns()), list[FaultRule])
    return found


def _file_of(spec: ClusterSpec, node: str, kind: Kind) -> Path:
    return spec.path / STORED_ORDER.format(node=node, kind=kind)


def _read_rules(path: Path) -> tuple[Rule, ...]:
    with suppress(OSError, *wire.DecodeError):
        return decode_order(read_bytes(path)).rules
    return ()


# -- giving orders ----------------------------------------------------------------------------------------------------
class NetworkFaults:
    """Injects faults into the network of one cluster, and removes them.

    Args:
        read_processes: returns the current process of each node's replica.
        persist: the faults hold through restarts.
    """

    def __init__(
        self, spec: ClusterSpec, read_processes: Callable[[], Mapping[str, Seen]], *, persist: bool = True
    ) -> None:
        self._spec = spec
        self._read_processes = read_processes
        self._persist = bool(persist)
        self._command = config.command(spec.path)

    @property
    def names(self) -> list[str]:
        return [node.name for node in self._spec.nodes]

    def hold(self) -> None:
        """Give every node the persistent "hold" rule, and record no event. Raises like `_tell_each`."""
        self._tell_each(dict.fromkeys(self.names, Order((), (Rule("hold", "out", persistent=True),))))

    def cut(self, links: Collection[Link], seconds: float | None = None, *, adds: bool = False) -> dict[str, Any]:
        """Cut these links instead of all that were cut before or, with `adds`, besides them.

        Returns:
            {"cuts", "untold", "down", "seconds"}: the links cut by this call; paused nodes, whose peers alone keep the
                cut; nodes that are down.

        Raises:
            Conflict: No link would be cut, both ends of one are paused, or a paused node would keep a replaced cut.
            InvalidInput: The cluster has one node, `seconds` is out of range, or a node has refused the order.
            Degraded: Neither end of a link has confirmed the cut.
        """
        self.check_peers()
        until = _until(seconds)
        seen = self._read_processes()
        down = [n for n in self.names if seen[n].condition == "down"]
        running = sorted((a, b) for a, b in links if a not in down and b not in down)
        live = sorted(links) if self._persist else running
        if not live:
            gone = ClusterStatus.absent(sorted({n for link in links for n in link if n in down}), "down")
            raise self._refusal(Conflict, "no link would be cut", gone)
        self._check_kept(running, self._up(), "paused")
        lift: tuple[Kind, ...] = () if adds else ("cut",)
        orders = {name: Order(lift, self._cuts_of(name, live, seen, until)) for name in self.names}
        if stuck := [n for n in self.names if seen[n].condition == "paused" and self._ends_cuts(n, orders[n])]:
            raise self._refusal(Conflict, "the earlier cuts cannot be replaced", ClusterStatus.absent(stuck, "paused"))
        told, _ = self._give(orders)
        self._check_kept(running, told, "silent")
        untold = [n for n in self.names if n not in told and n not in down and any(n in link for link in live)]
        cuts = [list(link) for link in live]
        said = [text(problem) for problem in explain_network(Network(cuts=live), self.names)]
        self._record("partition", cuts=cuts, text=said, adds=adds or None, **self._end(seconds, until))
        return {"cuts": cuts, "untold": untold, "down": down, "seconds": seconds}

    def _cuts_of(self, name: str, links: Sequence[Link], seen: Mapping[str, Seen], until: int) -> tuple[Rule, ...]:
        """Return the rules by which one node enforces a cut. Unless it persists, each ends with its peer's process."""
        least_cut = min(self.names, key=lambda node: sum(node in link for link in links))
        rules = []
        for a, b in links:
            if name not in (a, b):
                continue
            peer = b if a == name else a
            rule = Rule("cut", "out" if a == name else "in", self._spec.replica_id(peer), until)
            if self._persist:
                ids = [rule.peer, *self._next_ids()] if peer == least_cut else [rule.peer]
                rules += [replace(rule, peer=one, persistent=True) for one in ids]
            else:
                rules.append(replace(rule, pid=seen[peer].pid, start_ticks=seen[peer].start_ticks))
        return tuple(rules)

    def _next_ids(self) -> range:
        """Return the replica ids that `scale` would give to new nodes."""
        highest = max(self._spec.replica_ids_used, *(node.replica_id for node in self._spec.nodes))
        return range(highest + 1, highest + 1 + NODES_MAX - len(self.names))

    def _ends_cuts(self, name: str, order: Order) -> bool:
        """Return whether an order ends one of a node's persistent cuts before its time."""
        stored = [rule for rule in _read_rules(_file_of(self._spec, name, "cut")) if rule.until > monotonic_ns()]
        return bool(order.lift) and set(Order((), order.rules).applied_to(stored)) != set(order.rules)

    def drop(self, links: Collection[Link], kinds: Collection[str] = (), from_index: int | None = None) -> None:
        """Lose these kinds of message and the entries from `from_index` on or, if neither is given, everything."""
        rules: dict[str, list[Rule]] = {}
        for sender, receiver in links:
            rules.setdefault(sender, []).extend(drop_rules(self._spec.replica_id(receiver), kinds, from_index))
        self._tell_each({name: Order((), tuple(own)) for name, own in rules.items()})
        self._record("drop", **self._describe("drops", links, kinds, from_index), from_index=from_index)

    def allow(self, links: Collection[Link], kinds: Collection[str] = ()) -> None:
        """End the drops and cuts of these kinds of message or, if none is given, all of them."""
        still_lost = other_kinds(self._spec.settings.engine, kinds)
        openings: dict[str, list[Opening]] = {}
        for sender, receiver in links:
            ends: list[tuple[str, Direction, str]] = [(sender, "out", receiver), (receiver, "in", sender)]
            for name, direction, peer in ends:
                ids = self._spec.replica_id(peer), *self._next_ids()
                openings.setdefault(name, []).extend(Opening(direction, one, still_lost) for one in ids)
        began = monotonic_ns()
        self._tell_each({name: Order((), (), tuple(own)) for name, own in openings.items()})
        self._record("allow", **self._describe("allows", links, kinds), took_ms=round((monotonic_ns() - began) / MS, 3))

    def pass_on(self, old: ReplicaId, new: ReplicaId) -> None:
        """Let the cuts and drops of a wiped node hold for its new replica, in place of those meant for new nodes."""
        orders = {}
        for name in self.names:
            if stored := [rule for kind in LOSING for rule in _read_rules(_file_of(self._spec, name, kind))]:
                copies = tuple(replace(rule, peer=new) for rule in stored if rule.peer == old)
                orders[name] = Order((), copies, tuple(Opening(way, one) for way in WAYS for one in (old, new)))
        if orders and old != new:
            self._give(orders)

    def _describe(
        self, verb: str, links: Collection[Link], kinds: Collection[str], from_index: int | None = None
    ) -> dict[str, Any]:
        """Return the fields that the events of `drop` and `allow` share."""
        sides = [sorted(set(ends)) for ends in zip(*links, strict=True)]
        senders, receivers = ("all" if side == sorted(self.names) else " ".join(side) for side in sides)
        said = f"{senders} -> {receivers}: {verb} {lost_text(kinds, from_index)}"
        return {"links": [list(link) for link in links], "kinds": list(kinds), "text": said}

    def slow(
        self, names: Sequence[str], ms: float, seconds: float | None = None, *, only_incoming: bool = False
    ) -> dict[str, Any]:
        """Delay the messages between these nodes and their peers by `ms`. A delay of 0 ends the fault."""
        if not 0 <= ms <= DELAY_MAX / MS:
            raise InvalidInput(f"the delay must be from 0 to {DELAY_MAX // MS:,} ms, not {ms:,.10g} ms")
        until = _until(seconds)
        rules: tuple[Rule, ...] = self._both_ways(Rule("slow", "in", until=until, delay=int(ms * MS))) if ms else ()
        if only_incoming:
            rules = tuple(rule for rule in rules if rule.direction == "in")
        self._tell_each(dict.fromkeys(names, Order(("slow",), rules)))
        self._record("slow", names, delay_ms=ms, **self._end(seconds, until))
        return {"nodes": list(names), "delay_ms": ms, "seconds": seconds}

    def flaky(
        self, names: Sequence[str], loss: float, duplicate: float = 0.0, seconds: float | None = None
    ) -> dict[str, Any]:
        """Drop and duplicate fractions of the messages between these nodes and their peers. Zeros end the fault."""
        for fraction, what in ((loss, "loss"), (duplicate, "duplicate")):
            if not 0 <= fraction <= 1:
                raise InvalidInput(f"{what} must be a fraction from 0 to 1 (5% is 0.05), not {fraction:g}")
        until = _until(seconds)
        wanted = loss or duplicate
        rules = self._both_ways(Rule("flaky", "in", until=until, loss=loss, duplicate=duplicate)) if wanted else ()
        self._tell_each(dict.fromkeys(names, Order(("flaky",), rules)))
        self._record("flaky", names, loss=loss, duplicate=duplicate, **self._end(seconds, until))
        return {"nodes": list(names), "loss": loss, "duplicate": duplicate, "seconds": seconds}

    def heal(self) -> dict[str, Any]:
        """End all faults of the network.

        Raises:
            Degraded: Raised when a node could not be told; the others are healed.
        """
        began = monotonic_ns()
        up, silent = self._give(dict.fromkeys(self.names, HEAL))
        seen = self._read_processes()
        paused = [n for n in self.names if seen[n].condition == "paused"]
        self._record("heal", untold=[*paused, *silent] or None, took_ms=round((monotonic_ns() - began) / MS, 3))
        if paused:
            why = ClusterStatus.absent(paused, "paused", Fix("heal"))
            raise self._refusal(Degraded, "some nodes could not be reached; the others are healed", why)
        if silent:
            why = ClusterStatus.absent(silent, "silent", Fix("heal"))
            raise self._refusal(Degraded, "some nodes could not be reached; the others are healed", why)
        return {"healed": up}

    def _record(self, event: str, nodes: Sequence[str] = (), **facts: Any) -> None:
        """Record the event. If it concerns a single node, that node is its subject."""
        if nodes:
            facts["nodes"] = list(nodes)
        events.record(self._spec.path, event, nodes[0] if len(nodes) == 1 else None, **facts)

    def _end(self, seconds: float | None, until: int) -> dict[str, Any]:
        """Return the fields of an event that say when its fault ends."""
        return {"seconds": seconds, "until_ns": seconds and until, "persistent": self._persist or None}

    def check_peers(self) -> None:
        """Raise `InvalidInput` if the cluster has only one node, and so no network to break."""
        if len(self.names) < 2:
            raise InvalidInput(
                f"cluster {self._spec.name!r} has one node, so there is no network between replicas; use kill or pause"
            )

    def _check_kept(self, links: Iterable[Link], told: Collection[str], condition: str) -> None:
        """Raise an error if a link has neither end among `told`, the nodes that enforce the cut.

        `condition` says why the others do not: "paused" gives `Conflict`, and "silent" gives `Degraded`.
        """
        for pair in links:
            if not any(node in told for node in pair):
                what = "neither node can cut the link between them"
                if condition == "paused":
                    raise self._refusal(Conflict, what, ClusterStatus.absent(pair, condition))
                raise self._refusal(Degraded, what, ClusterStatus.absent(pair, condition, Fix("heal")))

    def _refusal(self, kind: type[ErrorT], what: str, why: ClusterStatus) -> ErrorT:
        return kind(f"{what}: {text(why, self._command)}").because(why)

    def _tell_each(self, orders: Mapping[str, Order]) -> None:
        """Give orders that no peer enforces, so every named node must answer, or later find it in its file.

        Raises:
            Conflict: One of the nodes is paused, or is down and the fault is not persistent.
            Timeout: One of the nodes did not answer within ANSWER_S.
        """
        self.check_peers()
        if not orders:
            raise InvalidInput("no node was given")
        seen = self._read_processes()
        for condition in ("paused",) if self._persist else ("down", "paused"):
            if absent := [n for n in orders if seen[n].condition == condition]:
                raise self._refusal(Conflict, "some nodes cannot be reached", ClusterStatus.absent(absent, condition))
        _, silent = self._give(orders)
        if silent:
            why = ClusterStatus.absent(silent, "silent", Fix("status"))
            raise self._refusal(Timeout, f"no answer within {duration_text(ANSWER_S)}", why)

    def _give(self, orders: Mapping[str, Order]) -> tuple[list[str], list[str]]:
        """Store the orders, and send them to the nodes that are up. Return those that answered, and the others."""
        with open_lock(self._spec.path / LOCK) as lock:  # no context manager of ours, which a signal could interrupt
            try:
                fcntl.flock(lock, fcntl.LOCK_EX)
                for (name, order), kind in product(orders.items(), KINDS):
                    _store(_file_of(self._spec, name, kind), kind, order)
                up = {name: orders[name] for name in self._up() if name in orders}
                silent = self._tell(up)
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # a child that was forked meanwhile has the file open too
        return [name for name in up if name not in silent], silent

    def _up(self) -> list[str]:
        seen = self._read_processes()
        return [name for name in self.names if seen[name].condition == "up"]

    def _both_ways(self, rule: Rule) -> tuple[Rule, Rule]:
        """Return a rule for incoming messages together with its copy for outgoing ones."""
        rule = replace(rule, persistent=self._persist)
        return rule, replace(rule, direction="out")

    def _tell(self, orders: Mapping[str, Order]) -> list[str]:
        """Send the orders.

        Returns:
            The nodes that did not answer.

        Raises:
            InvalidInput: If a node refuses.
        """
        bodies = {name: wire.encode(order) for name, order in orders.items()}
        answers = ask(self._spec, bodies, wire.FAULTS, bodies, timeout_s=ANSWER_S, still=self._up)
        for name, (kind, body) in answers.items():
            if kind != wire.RESULT:
                raise InvalidInput(f"{name} refused: {wire.decode(body)}; is another zcluster version running?")
        wait_out_confirmation()
        return [name for name in orders if name not in answers]


def open_lock(path: Path) -> BinaryIO:
    try:
        path.touch()
        share(path)
        return path.open("ab")
    except OSError as error:
        raise run_files.unwritable(path, error) from None


def _store(path: Path, kind: Kind, order: Order) -> None:
    """Apply an order to a node's file of persistent rules of one kind."""
    before, now = _read_rules(path), monotonic_ns()
    rules = tuple(one for one in order.applied_to(before) if one.kind == kind and one.persistent and one.until > now)
    try:
        if rules and rules != before:
            run_files.write_file(path, wire.encode(Order((kind,), rules)))
        elif not rules and path.exists():
            path.unlink(missing_ok=True)
    except OSError as error:
        raise run_files.unwritable(path, error) from None


def _until(seconds: float | None) -> int:
    """Return the deadline on the monotonic clock, which all processes of this boot share."""
    if seconds is None:
        return NEVER
    if not 0 < seconds <= SECONDS_MAX:
        raise InvalidInput(f"a network fault must last more than 0 s and at most a day, not {seconds:g} s")
    return monotonic_ns() + int(seconds * 1e9)
