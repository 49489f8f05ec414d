"""The number of processors that this process may use."""

import os

from zcluster.host import platform
from zcluster.host.platform.cgroups import SELF, cgroup_quotas


def usable_processors() -> int:
    """The processors of the affinity mask, or fewer if a cgroup has a lower quota. At least 1."""
    allowed = os.process_cpu_count() or platform.allowed_processors()  # the first honours PYTHON_CPU_COUNT
    return max(1, min([allowed, *cgroup_quotas(SELF)]))
