"""A pytest plugin that fits `--numprocesses=auto` to the processors and the memory that the run may use."""

import psutil
import pytest

from zcluster.host.platform.cgroups import SELF, cgroup_limits
from zcluster.system.processors import usable_processors

PROCESSES_MAX = 8
BYTES_PER_PROCESS = 750 << 20
"""A pytest process takes about 300 MB, and the clusters that it starts take the rest."""


def pytest_addoption(parser):
    parser.addoption("--per-processor", type=int, default=1, help="with -n auto: the most processes for each processor")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config):
    memory_bytes = min([psutil.virtual_memory().available, *cgroup_limits(SELF)])
    wanted = config.getoption("--per-processor") * usable_processors()
    return max(1, min(wanted, memory_bytes // BYTES_PER_PROCESS, PROCESSES_MAX))
