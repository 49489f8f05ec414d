"""The default quota: derived from the memory that the machine, the cgroup and the process's own limits allow."""

import os
import resource
from typing import Final

from zcluster.host.platform.cgroups import SELF, cgroup_limits

REPLICA_BYTES: Final = 160 << 20
"""The memory that a busy replica needs apart from its data: the interpreter, buffers, the history, a short log."""
COPIES: Final = 6
"""The ratio of a replica's available memory to its quota.

A replica needs twice the size of its data if large values are overwritten at full speed, because a checkpoint in
progress holds the old values. The rest of the memory is a reserve, and is also used by workers.
"""
QUOTA_BYTES_MIN: Final = 8 << 20


def default_quota(replicas: int) -> int:
    """The quota in bytes for this many replicas that share this process's machine and cgroup."""
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    shared_bytes = min([machine_bytes, *cgroup_limits(SELF)])
    soft_limits = (resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_DATA, resource.RLIMIT_AS))
    own_limits = [limit for limit in soft_limits if limit != resource.RLIM_INFINITY]
    return quota_for(min([shared_bytes // replicas, *own_limits]))


def quota_for(memory_bytes: int) -> int:
    """The quota of a replica that may use this much memory, in whole MiB.

    >>> quota_for(8 << 30) >> 20, quota_for(0) >> 20
    (1338, 8)
    """
    return max(QUOTA_BYTES_MIN, (memory_bytes - REPLICA_BYTES) // COPIES >> 20 << 20)
