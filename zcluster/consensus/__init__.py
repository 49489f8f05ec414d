"""Consensus: one log that every replica agrees on. This is the manual for the code that drives a core.

A *core* is one replica's part in the protocol: a `Raft` or a `Paxos` object. The cores decide the order of entries, the
leader, the members, and when a read is linearizable. They do not know what entries mean, where bytes are stored or how
messages travel: that is the job of the *driver*, the code that calls a core. A core has no clock, disk, socket, thread
or randomness of its own, so the same object runs in a replica process and in the deterministic simulator.

    inputs (each with `now`)                        output
    ------------------------                        ------
    step(sender, incarnation, message)  ----+
    propose(data), propose_config(change)   |
    read_barrier(token)                     |       ready() -> Ready(write, messages, messages_after_persist,
    persisted(seq)                          +--->                    committed, reads, reads_failed, configuration,
                                            |                        loads)
    peer_lost(replica, incarnation)         |       next_deadline()
    snapshot_status, compacted, transfer    |
    loaded(load, entries)                   |
    deadline()                          ----+

**The loop.** One thread owns the core. Inputs never return messages; `ready()` hands out what follows from them.

    while running:
        wait for frames, finished writes, exits of peers, or core.next_deadline()
        now = monotonic_ns()                         # after the last frame of the batch was received, never before
        for replica, incarnation in exits of peers:  core.peer_lost(replica, incarnation, now)
        for sender, incarnation, message in frames:
            if message carries a certificate and this process verifies it:
                core.peer_lost(*message.certificate, now)
            core.step(sender, incarnation, message, now)
        for seq in finished writes:
            core.persisted(seq, now)
            send everything kept for seqs <= seq, in order
        for load, entries in finished reads:         core.loaded(load, entries)
        for batch of client frames:                  core.propose(batch, now)    # one entry a turn
        core.deadline(now)                           # last: a queued heartbeat must be stepped before it
        while (ready := core.ready()) is not None:
            send(ready.messages)                                         # 1. before the write: both run at once
            if ready.write: writer.submit(ready.write)                   # 2. first in, first out
            if ready.write and ready.write.snapshot: machines.restore()  # 3. the file is complete already
            keep(ready.seq, ready.messages_after_persist)                # 4. or send, if ready.seq is persisted
            apply(ready.committed)                                       # 5.
            serve(ready.reads); refuse(ready.reads_failed)               # 6. when last_applied >= index
            reader.submit(ready.loads)                                   # 7. beside the loop

**Send now, or after the disk.** Append requests and heartbeats leave at once; the leader's own write runs beside them
(thesis §10.2.1). Votes, vote requests, and acknowledgements of entries wait: each reports state that must survive a
crash. `Ready.seq` is the last write handed out, so a Ready without a write may still have to wait for one. Replies to
heartbeats wait only while the term itself is not on disk: a stalled disk does not look like a dead replica.

**What a write contains**, in the order in which it takes effect: snapshot, hard state, truncation, entries. After
`persisted(n)` all of it, up to write n, survives a crash. Writes are acknowledged in order; a failed one is never
retried: stop.

**Commit** counts copies known to be on disk, the leader's own included, and only for entries of its own term; earlier
ones commit with them. Each entry is in `committed` exactly once in a life of the core, in order. An entry may be
committed before it is on the *own* disk, so a checkpoint can be ahead of the log. Recovery accepts a log that ends
before the checkpoint, but not one with *another* entry at its index: then the older checkpoint is the true one, which
is why the store keeps two, and the log back to the older.

**Memory.** Beyond `memory_bytes_max`, entries that are committed and on the own disk leave memory, and recovery may
leave any entry's data on disk. The core keeps their terms and sizes. When a follower or the state machine needs them,
`Ready.loads` asks the driver to read them back, and the core checks their terms. If they are unreadable, a checkpoint
takes their place (`checkpoint_needed`); a replica that has yet to apply them stops, and recovery finds the damage.
A driver that has enough to apply says `ready(may_apply=False)`, so a backlog waits on disk too.

**Time.** Deadlines are moments, not ticks. A process that was stopped for ten election timeouts sees one late
`deadline`, after the messages that waited for it; so a follower of a live leader does not campaign, and a
leader judges its lease and its majority by the current time.

**Incarnations.** A replica id belongs to one data directory. Each start of a replica is a new incarnation, whose higher
number is on disk before its first message. Messages of older ones are dropped, and so are those of incarnations that
have provably exited (`peer_lost`). The leader knows nothing of a new one's log. A *certificate* in a vote request names
the leader's incarnation that has exited, for the receiver to verify.

**Elections.** Timeouts are drawn from [1, 1.5) election timeouts; a pre-vote asks first; a replica that hears from a
leader refuses all other candidates for one election timeout. Proof of the leader's death voids that, and the survivors
campaign in rank order, milliseconds apart; still with a pre-vote, whose round trip costs less than deposing another
survivor that has become leader meanwhile. A restarted replica (`Recovered.hold_votes`) refuses for one election timeout
after the end of its previous life (`stopped_at`, or now if that is not known): it does not remember which leader it had
promised its support. Then it asks for pre-votes at once: that disturbs no living leader, and where all were restarted
it saves a timeout. `Recovered.bootstrap` lets the lowest voter campaign at once.

**Reads.** A barrier is answered with an index once a round of heartbeats, sent after the barrier arrived, has been
answered by a majority, and never before the leader has committed in its own term. A lease answers at once: it counts
from the *send* time of such a round and ends with the first TimeoutNow of the term. `bounded_index` serves any
replica: heartbeats carry (time, commit index) of the last confirmed round. `read_index` spares a read its barrier while
the lease holds and that round is recent (see `reads`).

**Membership.** A configuration is in force from the moment it is in the log, and reverts when it is truncated; one
change at a time, learners first. A learner that has not caught up is not promoted, and nothing is changed that would
leave no majority of voters that answer: `Busy`, for the time being. `Ready.configuration` reports each change,
`Raft.configuration_at(index)` gives the one to put into a checkpoint's meta.

**Snapshots.** `InstallSnapshot` in `messages` asks the node to move its newest checkpoint to that replica, at least as
new as `meta`; then `snapshot_status`. The receiver steps the message once the file is complete and synced; a Ready
whose write has `snapshot` tells it to restore from the file. `compacted(meta)` after each own checkpoint. The leader
keeps the log after a checkpoint that it sends until the receiver has caught up; the driver trims below `keeps_from`.

**Repair.** With `Recovered.repair` a replica does not vote or campaign, and its acknowledgements do not count, until
the leader knows that it holds all it may ever have acknowledged; then `Ready.repaired`, with `write.repair == False`.

**Two engines.** All of the above holds for Multi-Paxos too, with a ballot for the term and the distinguished proposer
for the leader. What differs: a change of the members is in force once it is *chosen*, and no later slot is proposed
until then; a write may carry entries in any order and again (the later one wins), `chosen` and `sound`, and never a
truncation; an entry may be handed out under different epochs by different replicas, with the same value; a checkpoint
may be asked for by a replica that does not lead. `paxos` says why it is safe; `synod` is the protocol of one slot, on
one page.

The files, in reading order:

    api                 the contract between a core and its driver
    raft, paxos         the engines: their roles and message handlers
    core                the code that both engines share
    leader, proposer    the state of one leadership, and what Paxos adds to it, including phase 1
    election, reads, membership, log, slots, loads
                        data structures without a protocol of their own; `slots` is a log with holes
    quorum              the arithmetic of quorums and ballots
    validate            checks that a received message makes sense
    invariants          the conditions that must always hold
    synod               single-decree Paxos, as an introduction
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster.base.types import PAXOS, RAFT

if TYPE_CHECKING:
    from zcluster.consensus.paxos import Paxos
    from zcluster.consensus.raft import Raft

    EngineClass = type[Raft] | type[Paxos]


def engine_class(name: str) -> EngineClass:
    """Return the core class of the named engine. Only that engine is imported, so that replicas start fast."""
    if name == PAXOS:
        from zcluster.consensus.paxos import Paxos

        return Paxos
    assert name == RAFT, name
    from zcluster.consensus.raft import Raft

    return Raft
