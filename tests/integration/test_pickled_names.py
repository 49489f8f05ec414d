"""A stored pickle finds each public class and function by the module that it had in any release."""

import importlib
import json
import pickle
import subprocess
import sys
from pathlib import Path

import pytest

import zcluster
from zcluster import config, streams
from zcluster.host.release import moved
from zcluster.tasks.shipping import program

pytestmark = pytest.mark.medium

LOAD_EACH_MODULE_APART = """
import json, os, pickle, sys
import asyncio, msgspec, zmq  # once, rather than in each child
import zcluster
for module, names in json.load(sys.stdin).items():
    if os.fork() == 0:
        for name in names:
            try:
                found = pickle.loads(f"c{module}\\n{name}\\n.".encode()).__qualname__
            except Exception as error:
                found = repr(error)
            print(module, name, found, flush=True)
        os._exit(0)
    os.wait()
"""


def pickled_names() -> dict[str, list[str]]:
    table: dict[str, list[str]] = {}
    for line in (Path(__file__).parents[1] / "data" / "pickled-names.txt").read_text().splitlines():
        if not line.startswith("#"):
            module, names = line.split(":")
            table.setdefault(f"zcluster.{module}", []).extend(names.split())
    return table


def test_each_name_of_each_release_loads_in_a_process_that_has_only_imported_zcluster():
    table = pickled_names()
    command = [sys.executable, "-c", LOAD_EACH_MODULE_APART]
    loaded = subprocess.run(command, input=json.dumps(table), stdout=subprocess.PIPE, text=True, check=True)
    assert loaded.stdout.splitlines() == [f"{module} {name} {name}" for module in table for name in table[module]]


@pytest.mark.parametrize(
    ("kind", "module"),
    [
        *((kind, "zcluster.streams.records") for kind in (streams.Record, streams.Page, streams.StreamInfo)),
        (zcluster.Change, "zcluster.client.kv.watch"),
        (zcluster.JobInfo, "zcluster.jobs.model.info"),
        (zcluster.Versioned, "zcluster.machines.kv.operations"),
    ],
)
def test_a_class_keeps_the_name_that_the_stored_digests_of_steps_cover(kind, module):
    assert repr(kind) == f"<class '{module}.{kind.__name__}'>"


@pytest.mark.parametrize("name", ["ClusterSpec", "DueRestart", "NodeSpec", "Settings"])
def test_a_clusters_description_is_pickled_under_the_name_of_its_package(name):
    assert pickle.dumps(getattr(config, name), protocol=0).startswith(f"czcluster.config\n{name}\n".encode())


def test_every_former_name_leads_to_a_file():
    root = Path(zcluster.__file__).parents[1]
    paths = [root / name.replace(".", "/") for name in moved.MOVES.values()]
    assert [path for path in paths if not (path.is_dir() or path.with_suffix(".py").is_file())] == []


def test_a_former_name_of_no_module_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("zcluster.shipping.missing")


def test_the_search_for_code_in_a_pickle_uses_the_pickled_name():
    assert program._BY_VALUE in pickle.dumps(program.rebuild.make_function)
