"""Import paths that a release offered still lead to the same objects."""

import importlib
import pkgutil

import pytest

PATHS = {
    "zcluster.admin.executor:Executor": "zcluster:Executor",
    "zcluster.engines:is_address": "zcluster.adapters:is_address",
    "zcluster.sim.history:Recorder": "zcluster.checker.history:Recorder",
    "zcluster.sim.history:RecordedStore": "zcluster.checker.history:RecordedStore",
    "zcluster.sim.own:Workload": "zcluster.sim.custom_machine:Workload",
    "zcluster.sim.verdict:check_history": "zcluster.checker.verdict:check_history",
}


@pytest.mark.parametrize("released", PATHS)
def test_released_path_names_the_current_object(released):
    assert pkgutil.resolve_name(released) is pkgutil.resolve_name(PATHS[released])


def test_adapter_modules_import_under_their_released_package():
    released, current = (importlib.import_module(f"zcluster.{name}.calls") for name in ("engines", "adapters"))
    assert released.__file__ == current.__file__
