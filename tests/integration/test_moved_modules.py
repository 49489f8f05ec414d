"""A moved module is loaded once, whichever of its names a process imports first."""

import subprocess
import sys

import pytest

FIRST_IMPORT = """
import importlib, sys
if sys.argv[1] == "snapshot":
    from zcluster.release.keeping import keep
    keep()
first, second = map(importlib.import_module, sys.argv[2:])
assert first is second and first.__spec__.name == first.__name__
assert eval(sys.argv[3], {"zcluster": sys.modules["zcluster"]}) is first  # as after an import statement
"""


@pytest.mark.parametrize(
    "arguments",
    [
        "files zcluster.tasks.shipping.pickling.plain zcluster.shipping.pickling.plain",
        "files zcluster.admin.restore zcluster.admin.restoring.restore",
        "files zcluster.cli.status zcluster.cli.observe.status",
        "files zcluster.streams.records zcluster.machines.streams.records",
        "files zcluster.adapters.systems zcluster.connecting.systems",
        "files zcluster.actors.hosting.files zcluster.tasks.actor_hosting.files",
        "snapshot zcluster.connecting.shared zcluster.adapters.shared",
        "snapshot zcluster.tasks.shipping.script zcluster.shipping.script",
        "snapshot zcluster.shipping.pickling.plain zcluster.tasks.shipping.pickling.plain",
    ],
)
def test_former_and_current_name_give_one_module_in_a_new_process(arguments):
    subprocess.run([sys.executable, "-c", FIRST_IMPORT, *arguments.split()], check=True)


BEFORE_THE_ALIASES = """
import pickle, sys
from zcluster.release import moved
moved.install = lambda: None  # as seen by a thread while another one imports the package
kind = pickle.loads(b"czcluster.streams.records\\nRecord\\n.")
import zcluster.machines.streams.records as current
assert kind is current.Record and sys.modules["zcluster.streams.records"] is current
"""


def test_a_pickled_record_loads_before_its_package_has_installed_the_former_names():
    subprocess.run([sys.executable, "-c", BEFORE_THE_ALIASES], check=True)
