"""The probe of threads refuses a cluster only for a limit of threads."""

import subprocess
import sys

import pytest

from tests.skips import linux_only

UNDER_A_LIMIT = """
import resource, sys
from zcluster.config import make_settings
from zcluster.host.platform import cgroups
from zcluster.system.thread_room import check_thread_room

cgroups.near_thread_limits = lambda needed: ["ulimit -u is near"]
settings = make_settings()
kind = getattr(resource, sys.argv[1])
limit = cgroups.limited_memory(cgroups.Path("/"), "self")[kind] + (200 << 20)
resource.setrlimit(kind, (limit, limit))
check_thread_room(settings)
bytes(150 << 20)  # the check has left the memory to the program
"""


@pytest.mark.medium
@linux_only("limits of memory")
@pytest.mark.parametrize("limit", ["RLIMIT_AS", "RLIMIT_DATA"])
def test_limit_of_memory_is_not_taken_for_one_of_threads(limit: str) -> None:
    ended = subprocess.run([sys.executable, "-c", UNDER_A_LIMIT, limit], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
