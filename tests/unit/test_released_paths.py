"""Import paths that a release offered still lead to the same objects."""

import importlib
import pickle
from pathlib import Path

import pytest

import zcluster
from zcluster import config
from zcluster.release import moved
from zcluster.shipping import program


def test_every_former_name_leads_to_a_file():
    root = Path(zcluster.__file__).parents[1]
    paths = [root / name.replace(".", "/") for name in moved.MOVES.values()]
    assert [path for path in paths if not (path.is_dir() or path.with_suffix(".py").is_file())] == []


def test_a_former_name_of_no_module_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("zcluster.tasks.shipping.missing")


@pytest.mark.parametrize("name", ["ClusterSpec", "DueRestart", "NodeSpec", "Settings"])
def test_a_clusters_description_is_pickled_under_its_released_name(name):
    assert pickle.dumps(getattr(config, name), protocol=0).startswith(f"czcluster.config\n{name}\n".encode())


def test_the_search_for_code_in_a_pickle_uses_the_pickled_name():
    assert program._BY_VALUE in pickle.dumps(program.rebuild.make_function)
