"""The replica's invariants, for tests and the simulator. A check visits every waiting request, so no server runs it.

The core's invariants are in `consensus.invariants`, and the invariants across replicas are in `sim.checkers`.
"""

from zcluster.node.replica import Replica
from zcluster.node.requests import Backlog, Reads


def check_invariants(replica: Replica) -> None:
    """Assert that the replica's queues, counters and indices agree. Call this after an iteration or half of one."""
    _check_reads(replica._reads)
    _check_backlog(replica._backlog)
    checkpoint, applied, committed = replica.checkpoints.index, replica.applied.index, replica.commit_index
    for index in replica._proposals._waiting:
        assert index > applied, f"a proposal waits for entry {index}, but entry {applied} is applied"
    assert checkpoint <= applied, f"the checkpoint at {checkpoint} is ahead of the applied index {applied}"
    assert applied <= committed, f"the applied index {applied} is ahead of the commit index {committed}"
    is_one_frozen = replica.checkpoints.capturing is None or replica.digests.running is None
    assert is_one_frozen, "a checkpoint and a digest run together"
    services = replica.applied.machine.services
    for duty in replica.duties:
        assert services.get(duty.service.name) is duty.service, f"{type(duty).__name__} has another machine's service"


def _check_reads(reads: Reads) -> None:
    queued = len(reads.deferred) + sum(map(len, reads._arrived)) + sum(map(len, reads._barriers.values()))
    for _, waiting in reads._indexed:
        queued += len(waiting)
    assert reads.count == queued, f"{reads.count} reads are counted, but {queued} are queued"


def _check_backlog(backlog: Backlog) -> None:
    frames, waiters, size_bytes = len(backlog.frames), len(backlog._waiting), sum(map(len, backlog.frames))
    assert waiters == frames, f"the backlog has {waiters} waiters for {frames} frames"
    assert backlog.size_bytes == size_bytes, f"the backlog counts {backlog.size_bytes} bytes, but holds {size_bytes}"
