"""A `numpy.memmap` among a task's arguments never changes the file, and never changes in silence."""

from __future__ import annotations

import ctypes
import multiprocessing
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import pytest

import zcluster

numpy = pytest.importorskip("numpy")

VALUES = [[0.0, 1.0], [2.0, 3.0]]
FORK, SPAWN = map(multiprocessing.get_context, ("fork", "spawn"))


@pytest.fixture
def mapped(tmp_path):
    """Yield a writable map, and check afterwards that its file is unchanged."""
    numpy.array(VALUES).tofile(tmp_path / "data")
    yield numpy.memmap(tmp_path / "data", shape=(2, 2), dtype=float)
    assert numpy.fromfile(tmp_path / "data").reshape(2, 2).tolist() == VALUES


@pytest.fixture
def client():
    with zcluster.LocalCluster(nodes=1, workers=1, durability="none") as cluster, cluster.connect() as client:
        yield client


def change(values, *_):
    values += 1
    return values.tolist()


def change_inside(holder):
    return change(holder["rows"][0].values)


def change_through_c(values):
    ctypes.memset(values.ctypes.data, 1, 8)


def pass_on(values):
    with zcluster.connect() as client:
        return client.submit(change, values[1]).result()


def check_explained(call, mapped, kind=ValueError):
    with pytest.raises(kind) as caught:
        call()
    text = "\n".join([str(caught.value), *getattr(caught.value, "__notes__", ())])
    assert text.count(f"numpy.memmap of {mapped.filename}") == text.count("numpy.array(") == 1


@pytest.mark.medium
def test_change_of_a_writable_map_raises_and_names_the_remedy(client, mapped):
    calls = [
        lambda: client.submit(change, mapped).result(),
        lambda: client.submit(change, values=mapped.T[::-1]).result(),
        lambda: client.submit(change_inside, {"rows": [SimpleNamespace(values=mapped[0])]}).result(),
        lambda: client.submit(partial(change, mapped)).result(),
        lambda: client.submit(lambda: change(mapped)).result(),
        lambda: client.submit(pass_on, mapped).result(),
        lambda: list(client.map(change, mapped)),
        lambda: list(client.map(change, list(mapped) * 50, chunksize=10)),
        lambda: client.submit(change, client.scatter(mapped)).result(),
    ]
    for call in calls:
        check_explained(call, mapped)


@pytest.mark.parametrize("context", [FORK, SPAWN], ids=["fork", "spawn"])
def test_pools_refuse_the_change_too(mapped, context):
    with zcluster.Pool(1, context=context) as pool:
        check_explained(lambda: pool.apply(change, [mapped]), mapped)
        check_explained(lambda: pool.map(change, mapped), mapped)
        check_explained(lambda: pool.map(partial(change, mapped), range(3)), mapped)
        check_explained(lambda: list(pool.imap(change, mapped)), mapped)
    with zcluster.Executor(1, context) as executor:
        check_explained(lambda: executor.submit(change, mapped).result(), mapped)


def test_only_the_task_with_the_map_gets_the_note(client, mapped):
    check_explained(lambda: client.submit(change, mapped).result(), mapped)
    assert not hasattr(client.submit(int, "x").exception(), "__notes__")
    assert "memmap" not in str(client.submit(ctypes.string_at, 8, rerun=False).exception())


def test_values_are_readable_and_other_arrays_are_private_copies(client, mapped):
    result = client.submit(lambda values: values[::-1], mapped).result()
    assert change(result) == [[3, 4], [1, 2]]
    others = [numpy.memmap(mapped.filename, float, mode, shape=(2, 2)) for mode in "rc"]
    for values in (*others, numpy.array(mapped), mapped.copy(), numpy.asarray(mapped)):
        assert client.submit(change, values).result() == [[1, 2], [3, 4]]


class Keeper:
    def __init__(self, values=None):
        self.values = values

    def keep(self, values):
        self.values = values

    def call(self, function):
        return function(self.values)


def test_actor_cannot_change_a_map_and_a_method_gets_it_as_it_was(client, mapped):
    check_explained(lambda: client.actor(Keeper, mapped).call(change).result(), mapped)
    keeper = client.actor(Keeper)
    keeper.keep(mapped).result()
    mapped[0, 0] = 7
    assert keeper.call(numpy.ndarray.tolist).result() == VALUES
    mapped[0, 0] = 0
    check_explained(lambda: keeper.call(change).result(), mapped)


def test_death_names_the_map(client, mapped):
    check_explained(lambda: client.submit(change_through_c, mapped).result(), mapped, zcluster.WorkerDied)
    check_explained(lambda: client.actor(Keeper, mapped).call(change_through_c).result(), mapped, zcluster.ActorDied)
    with zcluster.Executor(1) as executor:
        check_explained(lambda: list(executor.map(change_through_c, mapped)), mapped, zcluster.WorkerDied)
    with zcluster.Pool(1, context=SPAWN) as pool:
        check_explained(lambda: pool.map(change_through_c, mapped), mapped, zcluster.WorkerDied)


@pytest.mark.parametrize("context", [FORK, SPAWN], ids=["fork", "spawn"])
@pytest.mark.parametrize("make", [zcluster.Pool, zcluster.Executor])
def test_initializer_shares_the_file(tmp_path, make, context):
    values = numpy.memmap(tmp_path / "data", float, "w+", shape=2)
    if make is zcluster.Pool:
        with make(1, change, (values,), context=context) as pool:
            pool.apply(int)
    else:
        with make(1, context, change, (values,)) as executor:
            executor.submit(int).result()
    assert values.tolist() == [1, 1]


def test_global_is_shared_but_not_as_an_argument(tmp_path):
    (tmp_path / "program.py").write_text("""
import multiprocessing, numpy, zcluster
values = numpy.memmap("data", int, "w+", shape=2)
def by_global():
    values[0] += 1
def by_argument(given):
    given[1] += 1
for method in ("fork", "spawn"):
    with zcluster.Executor(1, multiprocessing.get_context(method)) as pool:
        pool.submit(by_global).result()
        assert isinstance(pool.submit(by_argument, values).exception(), ValueError), method
""")
    subprocess.run([sys.executable, "-W", "error", "program.py"], cwd=tmp_path, check=True)
    assert numpy.fromfile(tmp_path / "data", int).tolist() == [2, 0]


PORTS = """
import functools, sys, numpy
from zcluster.futures import ProcessPoolExecutor
from zcluster.multiprocessing import get_context

def change(values):
    values += 1
    return values.tolist()

if __name__ == "__main__":
    mapped, context = numpy.memmap(sys.argv[1], shape=(2, 2), dtype=float), get_context(sys.argv[2])
    with context.Pool(1) as pool:
        assert pool.map(change, mapped) == [[1, 2], [3, 4]]
    with ProcessPoolExecutor(1, context) as executor:
        assert executor.submit(functools.partial(change, mapped)).result() == [[1, 2], [3, 4]]
"""


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_port_copies_the_map(mapped, method, tmp_path):
    (tmp_path / "program.py").write_text(PORTS)  # a port needs a script, which a process of pytest-xdist lacks
    subprocess.run([sys.executable, tmp_path / "program.py", mapped.filename, method], check=True, timeout=60)
