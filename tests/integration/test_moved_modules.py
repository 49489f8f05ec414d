"""A moved module is loaded once, whichever of its names a process imports first."""

import subprocess
import sys

import pytest

FIRST_IMPORT = """
import importlib, sys
if sys.argv[1] == "snapshot":
    from zcluster.host.release.keeping import keep
    keep()
first, second = map(importlib.import_module, sys.argv[2:])
assert first is second and first.__spec__.name == first.__name__
assert eval(sys.argv[3], {"zcluster": sys.modules["zcluster"]}) is first  # as after an import statement
"""


@pytest.mark.parametrize(
    "arguments",
    [
        "files zcluster.shipping.pickling.plain zcluster.tasks.shipping.pickling.plain",
        "files zcluster.adapters.systems zcluster.connecting.systems",
        "snapshot zcluster.adapters.shared zcluster.connecting.shared",
        "files zcluster.transport.cached_reads.reader zcluster.cached_reads.reader",
        "files zcluster.status.replies zcluster.admin.status.replies",
        "snapshot zcluster.tasks.shipping.script zcluster.shipping.script",
        "snapshot zcluster.shipping.pickling.plain zcluster.tasks.shipping.pickling.plain",
    ],
)
def test_former_and_current_name_give_one_module_in_a_new_process(arguments):
    subprocess.run([sys.executable, "-c", FIRST_IMPORT, *arguments.split()], check=True)
