"""A node's reports about itself: its log lines, its events in the cluster's event file, and its status.

This module only observes. It runs in the event loop's thread, except that any thread may call `log`.
"""

import os
import resource
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from zcluster.base.histogram import Histogram
from zcluster.base.problems import history_fixes, older_copy_text, text
from zcluster.base.text.escaping import escape_lines
from zcluster.base.types import MS, NEVER, Nanoseconds, ReplicaId, Term
from zcluster.config import ClusterSpec, parse_durability
from zcluster.consensus.core import Core
from zcluster.consensus.slots import Slots
from zcluster.events import EventLog, LineQueue
from zcluster.node.histories import Contradiction, DivergenceDetector
from zcluster.node.replica import Replica
from zcluster.storage.policy import LAG_MAX
from zcluster.storage.recover import RecoveredStore
from zcluster.storage.writer import Completion

SLOW_SYNC: Final[Nanoseconds] = 100 * MS
SLOW_SYNC_PAUSE: Final[Nanoseconds] = 1000 * MS
"""At most one slow sync is recorded per interval of this length."""
LAST_LINES_S: Final = 30.0
"""A process that ends waits this long for the disk to take its last log lines, and as long for its last events."""

_queued_lines: LineQueue[str] | None = None


def log(node: str, text: str) -> None:
    """Write one line to standard error, which the launcher sends to a rotated file: `2026-01-31T12:00:00.123 n1 text`.

    This never raises, because a node must not stop when a full disk rejects a log line.
    """
    now = time.time()
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(now))
    line = f"{stamp}.{int(now * 1000) % 1000:03d} {node} {escape_lines(text)}\n"
    queue = _queued_lines
    if queue is None:
        _write_lines([line])
    else:
        queue.put(line)


def _write_lines(lines: list[str]) -> None:
    with suppress(OSError):
        sys.stderr.write("".join(lines))
        sys.stderr.flush()


@contextmanager
def log_in_background() -> Iterator[None]:
    """Within the block, have a thread write the lines of `log`. Its end waits for that thread."""
    global _queued_lines
    queue = LineQueue("zcluster-log-lines", _write_lines)
    _queued_lines = queue
    try:
        yield
    finally:
        _queued_lines = None
        queue.close(LAST_LINES_S)


class EventRecorder:
    """Records the changes of a replica in the cluster's event file (`zcluster.events`).

    After each whole loop iteration, the recorder checks the replica for elections, new leaders, membership changes,
    slow syncs and so on. The recorder only observes, and makes no decisions.

    The leader that serves after an outage measures the outage's length. The outage begins when this node last *saw a
    leader serve*: an entry was committed, or a majority confirmed a round of heartbeats. Merely hearing from a leader
    is not enough, since that leader may be partitioned from the other replicas. Under a new leader, the outage ends
    when the first entry of the new term is applied. Under the same leader, it ends when that leader is seen to serve
    again. One process measures both ends with one clock, so the result is an upper bound; in an idle cluster it may be
    too long by two heartbeats. If the old leader is known to have exited, the time since the exit was noticed is
    reported too. A process that started during the outage reads the outage's start time from the event file.

    Args:
        name_of: Maps a replica id to the name of its node, or to None if the id is unknown.
        interruption: A gap of this length in a leader's service counts as an outage. It must exceed two heartbeats, so
            that one lost or late heartbeat does not count.
        before: The last leader before this process started, and the time at which it ceased to serve. None means
            unknown.
        on_lead: Called with True when this node begins to serve as the leader of a term, and with False when it steps
            down.
    """

    def __init__(
        self,
        events: EventLog,
        node: str,
        me: ReplicaId,
        replica: Replica,
        name_of: Callable[[ReplicaId], str | None],
        *,
        interruption: Nanoseconds,
        before: tuple[str, Nanoseconds | None] | None = None,
        on_lead: Callable[[bool], object] = lambda leading: None,
    ) -> None:
        self._events = events
        self._node = node
        self._me = me
        self._replica = replica
        self._name_of = name_of
        self._interruption = interruption
        core = replica.core
        self._seen = (core.term, core.leader)
        self._evidence = (core.commit_index, core.quorum_time)
        self._previous: str | None = None  # the name of the latest leader
        self._served: Nanoseconds | None = None  # when a leader was last seen to serve
        if before:
            self._previous, self._served = before
        self._exited: dict[ReplicaId, Nanoseconds] = {}  # when each exit since the last change of leader was noticed
        self._taking_over: dict[str, Any] | None = None  # the facts for the pending "leader" event
        self._exit_noticed: Nanoseconds | None = None  # when the previous leader's exit was noticed
        self._stopped = False  # whether this process was suspended since it last saw a leader serve
        self._configuration = replica.applied.configuration
        self._syncs = 0
        self._slow_at: Nanoseconds = 0
        self._repairing = False
        self._contradictions: dict[ReplicaId, Contradiction] = {}  # the contradictions already recorded as events
        self._on_lead = on_lead
        replica.applied.on_noop = self._noop_applied
        self._counts: Counter[str] = Counter()
        self._leader_changes = 0
        self._unserved: Nanoseconds = 0
        self._sync_times = Histogram()

    def record(self, event: str, **facts: Any) -> None:
        """Record one event of this node."""
        self._counts[event] += 1
        self._events.record(event, self._node, **facts)

    def metrics(self) -> dict[str, Any]:
        """Return the totals since the start: events by name, takeovers, outage time, and durations of log syncs."""
        return {
            "events": self._counts,
            "leader_changes": self._leader_changes,
            "unserved_ns": self._unserved,
            "syncs": self._sync_times.describe(),
        }

    def started(self, incarnation: int, damage: str | None) -> None:
        """Record the start of this process, and note whether it begins with a repair."""
        status = self._replica.core.status()
        self._repairing = status.repair
        self.record("replica_started", incarnation=incarnation, last_index=status.last_index, damage=damage)

    def found_older_copy(self) -> None:
        """Record that this process has found older files than the previous process left. Call this after `started`."""
        log(self._node, older_copy_text(rolled_back=not self._repairing))
        self.record("older_copy", rolled_back=not self._repairing)

    def diverged(self, command: str) -> None:
        """Record that this process stops because its history has diverged. For `command`, see `problems.text`."""
        divergence = self._replica.histories.divergence
        assert divergence is not None
        self.record(
            "history_diverged", index=divergence.index, fix=[text(fix, command) for fix in history_fixes(self._node)]
        )

    def exited(self, peer: ReplicaId, now: Nanoseconds) -> None:
        """Record that a peer's process has exited, and keep the time in case this node succeeds that peer as leader."""
        self._exited[peer] = now
        self.record("peer_exited", peer=self._name(peer))

    def observe(self, now: Nanoseconds, completion: Completion, stopped: Nanoseconds = 0) -> None:
        """Record what the last iteration changed. `stopped` is how long this process was suspended before it."""
        core = self._replica.core
        self._stopped = self._stopped or stopped > 0
        if self._seen != (core.term, core.leader):
            self._leader_changed(now)
        if self._taking_over is not None:
            if self._replica.applied.epoch == core.term:
                self._serves(now, self._served, **self._taking_over)
        elif core.leader == self._me and len(self._replica.applied.configuration.voters) == 1:
            if stopped:  # a single voter needs no confirmation
                self._serves(now, now - stopped, term=core.term, resumed=True)
            self._served = now
        elif core.leader and self._evidence != (core.commit_index, core.quorum_time):
            gap = now - self._served if self._served is not None else 0
            if core.leader == self._me and (gap >= self._interruption or self._stopped):
                self._serves(now, self._served, term=core.term, resumed=True)
            elif core.leader == self._me or (core.commit_index > self._evidence[0] and not self._stopped):
                self._served_at(now)
            # Only `quorum_time` is proof of service: the leader may have lost its quorum since, or its messages may
            # have been queued while this process was suspended.
            else:
                self._served_at(max(core.quorum_time, self._served or 0))
        if self._replica.applied.configuration is not self._configuration:
            self._record_members()
        self.observe_syncs(now, completion)
        if self._repairing and not core.status().repair:
            self._repairing = False
            self.record("repaired")
        for peer, contradiction in self._replica.histories.contradictions.items():
            if self._contradictions.get(peer) is not contradiction:
                self._contradictions[peer] = contradiction
                self.record("history_differs", peer=self._name(peer), index=contradiction.index)

    def observe_syncs(self, now: Nanoseconds, completion: Completion) -> None:
        """Count the log's new syncs, and record a slow sync. Quick iterations call this method but not `observe`."""
        if completion.syncs != self._syncs:
            self._sync_times.add(completion.last_sync_ns, completion.syncs - self._syncs)
            self._syncs = completion.syncs
            if completion.last_sync_ns >= SLOW_SYNC and now >= self._slow_at:
                self._slow_at = now + SLOW_SYNC_PAUSE
                self.record("slow_sync", ms=completion.last_sync_ns // MS)

    def _noop_applied(self, epoch: Term) -> None:
        """Call `on_lead` at once, because the same iteration may also apply this leader's first writes."""
        core = self._replica.core
        if core.is_leader and epoch == core.term:
            self._on_lead(True)

    def _serves(self, now: Nanoseconds, since: Nanoseconds | None, **facts: Any) -> None:
        """Record that this leader serves, after an outage that began at `since`, if that is known."""
        times = {"without_service_ms": since, "since_exit_ms": self._exit_noticed}
        measured = {name: round((now - begin) / MS, 1) for name, begin in times.items() if begin is not None}
        self.record("leader", **facts, **measured)
        if since is not None:
            self._unserved += now - since
        if self._taking_over is not None:
            self._leader_changes += 1
        self._taking_over = self._exit_noticed = None
        self._served_at(now)

    def _served_at(self, at: Nanoseconds) -> None:
        """Note that a leader was serving at this time."""
        core = self._replica.core
        self._evidence = (core.commit_index, core.quorum_time)
        self._served = at
        self._stopped = False

    def _leader_changed(self, now: Nanoseconds) -> None:
        """Record a step down or an election, after the term or the leader has changed."""
        core = self._replica.core
        term, leader = self._seen
        self._seen = (core.term, core.leader)
        if leader == self._me and core.leader != self._me:
            unserved = None
            if self._served is not None:
                unserved = round((now - self._served) / MS, 1)
            self.record("stepped_down", term=term, unserved_ms=unserved)
            self._on_lead(False)
        if core.leader == self._me:
            self._taking_over = {"term": core.term, "previous": self._previous}
            exits = (at for peer, at in self._exited.items() if self._name(peer) == self._previous)
            self._exit_noticed = next(exits, None)
        else:
            self._taking_over = None
            if core.term > term and core.status().role == "candidate":
                self.record("election", term=core.term)
        if core.leader:
            self._evidence = (core.commit_index, core.quorum_time)  # these values came from the previous leader
            self._previous = self._name(core.leader)
            self._exited.clear()
            if self._served is None and core.leader != self._me:
                self._served = now  # assume that the new leader starts to serve about now

    def _record_members(self) -> None:
        before = self._configuration
        self._configuration = self._replica.applied.configuration
        after = self._configuration
        if self._replica.core.is_leader and (before.voters, before.learners) != (after.voters, after.learners):
            voters = [self._name(replica) for replica in after.voters]
            self.record("membership", voters=voters, learners=[self._name(replica) for replica in after.learners])

    def _name(self, replica: ReplicaId) -> str:
        return self._name_of(replica) or f"replica {replica}"


def damage_of(recovered: RecoveredStore) -> str | None:
    """Return the damage that was found at the start. An older copy of the data directory does not count as damage."""
    return None if recovered.damage is None or recovered.older_copy else str(recovered.damage)


def describe_node(
    spec: ClusterSpec,
    node: str,
    replica: Replica,
    completion: Completion,
    *,
    incarnation: int,
    started: Nanoseconds,
    now: Nanoseconds,
    stuck_since: Nanoseconds = NEVER,
    counters: dict[str, int],
    recovered: RecoveredStore,
    faults: list[dict[str, Any]],
) -> dict[str, Any]:
    """Build the answer to a STATUS request. `counters` has the numbers of dropped and unsent messages."""
    core = replica.core.status()
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return {
        "name": node,
        "replica_id": spec.replica_id(node),
        "role": core.role,
        "pid": os.getpid(),
        "state": "up",
        "term": core.term,
        "leader": core.leader,
        "leader_name": spec.node_name(core.leader),
        "commit_index": core.commit_index,
        "last_applied": replica.applied.index,
        "last_index": core.last_index,
        "first_index": core.first_index,
        "checkpoint_index": replica.checkpoints.index,
        "voters": list(core.configuration.voters),
        "learners": list(core.configuration.learners),
        "accept_quorum": core.configuration.accept_quorum,
        "configuration_index": core.configuration.index,
        "change_committed": core.configuration.index <= core.commit_index,
        "match_index": {str(k): v for k, v in core.match_index.items()},
        "incarnation": incarnation,
        "repair": core.repair,
        "suspect": core.suspect,
        "damage": damage_of(recovered),
        "older_copy": recovered.older_copy,
        "rolled_back": recovered.older_copy and not recovered.repair,
        "unpacked_over": recovered.unpacked_over,
        **_describe_histories(replica.histories),
        "checkpoint_lost": replica.checkpoints.is_lost,
        "engine": spec.settings.engine,
        "cluster_version": replica.applied.machine.version,
        "cluster_version_known": replica.applied.knows,
        **_describe_syncs(spec.settings.durability, completion, stuck_since, now),
        "frames_applied": replica.applied_total,
        **{name: value for duty in replica.duties for name, value in duty.status().items()},
        "limits": {name: value for duty in replica.duties for name, value in duty.limits().items()},
        "sessions": replica.applied.machine.figures().sessions,
        "checkpointing": replica.checkpoints.capturing is not None,
        "digests": {str(index): digest for index, digest in replica.digests.known.items() if digest is not None},
        "digesting": replica.digests.running,
        "uptime_ms": (now - started) // MS,
        "cpu_seconds": round(usage.ru_utime + usage.ru_stime, 3),
        "counters": counters,
        "faults": faults,
    }


def _describe_histories(histories: DivergenceDetector) -> dict[str, Any]:
    return {
        "diverged_at": None if histories.divergence is None else histories.divergence.index,
        "ignored_peers": [
            {"replica_id": peer, "incarnation": contradiction.incarnation, "index": contradiction.index}
            for peer, contradiction in histories.contradictions.items()
        ],
    }


def _describe_syncs(
    durability: str, completion: Completion, stuck_since: Nanoseconds, now: Nanoseconds
) -> dict[str, Any]:
    mode, interval_ms = parse_durability(durability)
    if interval_ms and completion.unsynced_since:
        stuck_since = min(stuck_since, completion.unsynced_since + interval_ms * MS)
    return {
        "durability": durability,
        "loss_window_ms": {"buffered": interval_ms + LAG_MAX // MS, "none": None}.get(mode, interval_ms),
        "unsynced_bytes": completion.unsynced_bytes,
        "unsynced_ms": max(0, now - (completion.unsynced_since or now)) // MS,
        "disk_wait_ms": max(0, now - stuck_since) // MS,
        "syncs": completion.syncs,
        "last_sync_us": completion.last_sync_ns // 1000,
        "max_sync_us": completion.max_sync_ns // 1000,
        "bytes_written": completion.bytes_written,
    }


LOG_MAX: Final = 500


def describe_log(replica: Replica, completion: Completion, count: int) -> dict[str, Any]:
    """Describe the end of the log, for displays. A status includes this only on request.

    Returns:
        A dict whose key "log" maps to these fields:

        * "first" and "last" are the first and the last index that the log holds.
        * "durable" is the last index that is on disk.
        * "runs" describes the last `count` entries as [[first, last, term or ballot], ...], without empty slots.
          It covers at most LOG_MAX entries.
    """
    core = replica.core
    if not isinstance(core, Core):
        return {}
    log = core.log
    term_at: Callable[[int], int | None]
    if isinstance(log, Slots):
        last = log.highest
        term_at = log.ballot
    else:
        last = log.last_index
        term_at = log.term
    runs: list[list[int]] = []
    for index in range(max(log.first_index, last + 1 - min(count, LOG_MAX)), last + 1):
        term = term_at(index)
        if term is None:
            continue
        if runs and runs[-1][1:] == [index - 1, term]:
            runs[-1][1] = index
        else:
            runs.append([index, index, term])
    durable = last
    if completion.seq != core.unstable.seq:
        durable = min(last, core.unstable.durable_index)
    return {"log": {"first": log.first_index, "last": last, "durable": durable, "runs": runs}}
