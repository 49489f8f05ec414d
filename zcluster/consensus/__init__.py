"""Consensus: one log that every replica agrees on. This is the manual for the code that drives a core.

A *core* is one replica's part in the protocol: a `Raft` or a `Paxos` object. The cores decide the order of entries, the
leader, the members, and when a read is linearizable. They do not know what entries mean, where bytes are stored or how
messages travel. These are the concerns of the *driver*, the code that calls a core. A core has no clock, disk, socket,
thread or randomness of its own, so the same object runs in a replica process and in the deterministic simulator.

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

**The loop.** One thread owns the core. Inputs never return messages; `ready()` returns all outputs that the inputs have
caused.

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
        for batch of client frames:                  core.propose(batch, now)    # one entry per iteration
        core.deadline(now)                           # last: queued heartbeats must be handled first
        while (ready := core.ready()) is not None:
            send(ready.messages)                                         # 1. first, to overlap with the write
            if ready.write: writer.submit(ready.write)                   # 2. first in, first out
            if ready.write and ready.write.snapshot: machines.restore()  # 3. the file is complete already
            keep(ready.seq, ready.messages_after_persist)                # 4. or send, if ready.seq is persisted
            apply(ready.committed)                                       # 5.
            serve(ready.reads); refuse(ready.reads_failed)               # 6. when last_applied >= index
            reader.submit(ready.loads)                                   # 7. in the background

**Send now, or after the sync.** Append requests and heartbeats are sent at once, in parallel with the leader's own
write (§10.2.1 of Ongaro's thesis). Votes, vote requests and acknowledgements of entries wait for the sync, because each
reports state that must survive a crash. `Ready.seq` is the number of the last write that the core has issued, so the
messages of a Ready without a write may still have to wait for an earlier write. Replies to heartbeats wait only while
the term itself is not on disk, so that a stalled disk does not look like a dead replica.

**What a write contains**, in the order in which it takes effect: snapshot, hard state, truncation, entries. The driver
calls `persisted(n)` once all writes up to number n would survive a crash. Writes are acknowledged in order. A failed
write is never retried, and the replica must stop.

**Commit.** The leader counts the copies of an entry that are known to be on disk, including its own. It counts copies
only for entries of its own term, and earlier entries commit with those. During the life of a core, each entry appears
in `committed` exactly once, in order. An entry may be committed before it is on this replica's *own* disk, so a
checkpoint can be ahead of the log. Recovery accepts a log that ends before the checkpoint. If the log has a *different*
entry at the checkpoint's index, recovery uses the older checkpoint instead. That is why storage keeps two checkpoints,
and the log back to the older one.

**Memory.** Beyond `memory_bytes_max`, the core evicts entries that are committed and on the local disk, and recovery
may leave any entry's data on disk. The core keeps the terms and sizes of these entries. When a follower or the state
machine needs them, `Ready.loads` asks the driver to read them back, and the core checks their terms. If the entries are
unreadable, a checkpoint replaces them (`checkpoint_needed`). A replica that has yet to apply unreadable entries stops,
and its recovery finds the damage. A driver that already has enough entries to apply calls `ready(may_apply=False)`, so
the backlog of committed entries also waits on disk.

**Time.** Deadlines are points in time, not counts of ticks. A process that was suspended for ten election timeouts gets
one late call of `deadline`, after it has handled the messages that queued up meanwhile. So a follower of a live leader
does not campaign, and a leader checks its lease and its majority against the current time.

**Incarnations.** A replica id belongs to one data directory. Each start of a replica is a new incarnation, whose higher
number is on disk before its first message. Messages from older incarnations are dropped, and so are messages from
incarnations that have provably exited (`peer_lost`). The leader assumes nothing about the log of a follower's new
incarnation. A vote request may carry a *certificate*, which names an incarnation of the leader that has exited. The
receiver verifies that claim itself.

**Elections.** Each timeout is drawn from [1, 1.5) times the election timeout, and a pre-vote precedes the election. A
replica that hears from a leader refuses all other candidates for one election timeout. Proof of the leader's death ends
this refusal, and the survivors campaign in rank order, milliseconds apart. They still hold a pre-vote, because its
round trip costs less than deposing another survivor that has become leader meanwhile. A restarted replica
(`Recovered.hold_votes`) does not remember which leader it had promised to support. So it refuses all candidates for one
election timeout after its previous process ended (`stopped_at`, or now if that time is unknown). Then it asks for
pre-votes at once, which disturbs no live leader, and saves a timeout if all replicas were restarted.
`Recovered.bootstrap` lets the lowest voter campaign at once.

**Reads.** A read barrier is answered with an index once a majority has answered a round of heartbeats that was sent
after the barrier arrived. No barrier is answered before the leader has committed an entry in its own term. Under a
leader lease, a read is answered at once. The lease counts from the time at which such a round was *sent*, and ends
early with the first TimeoutNow of the term. `bounded_index` serves reads of bounded staleness on any replica, because
heartbeats carry the time and the commit index of the last confirmed round. `read_index` lets a read skip the barrier
while the lease holds and the last confirmed round is recent (see `reads`).

**Membership.** A configuration is in force from the moment it is in the log, and is reverted if its entry is truncated.
Only one change runs at a time, and a new member joins as a learner first. The core raises `Busy` rather than promote a
learner that has not caught up, or make a change that would leave no majority of responsive voters. The caller may try
again later. `Ready.configuration` reports each change, and `Raft.configuration_at(index)` returns the configuration to
store in a checkpoint's metadata.

**Snapshots.** An `InstallSnapshot` in `messages` asks the driver to send its newest checkpoint, which must be at least
as new as `meta`, to the addressed replica. The driver reports the outcome with `snapshot_status`. The receiving driver
passes the message to `step` once the file is complete and synced. A Ready whose write has `snapshot` then tells that
driver to restore the state from the file. After each checkpoint of its own, a driver calls `compacted(meta)`. A leader
that sends a checkpoint keeps the log after it until the receiver has caught up, so the driver may trim the log only
below `keeps_from`.

**Repair.** With `Recovered.repair` a replica does not vote or campaign, and its acknowledgements do not count, until
the leader knows that the replica again holds every entry that it may ever have acknowledged. The core then sets
`Ready.repaired`, together with `write.repair == False`.

**Two engines.** All of the above holds for Multi-Paxos too, with a ballot for the term and the distinguished proposer
for the leader. Paxos differs in these points:

* A membership change is in force once it is *chosen*, and no later slot is proposed until then.
* A write may carry entries in any order, and may repeat an index, in which case the later entry wins. A write may also
  carry `chosen` and `sound`, but never a truncation.
* Different replicas may deliver the same committed value under different epochs.
* A replica that is not the leader may ask for a checkpoint.

`paxos` explains why the protocol is safe, and `synod` shows the protocol for a single slot on one page.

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
