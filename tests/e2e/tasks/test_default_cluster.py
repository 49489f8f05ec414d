"""The cluster that `connect()` and the command reach inside a task; see `zcluster.base.default_cluster`."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import pickle
import subprocess
import sys
from functools import partial

import pytest

import zcluster
from zcluster.admin import lifecycle
from zcluster.coordination import Lock

WAYS = ("connect", "async", "lazy", "pickled", "command", "child", "nested", "inner pool", "actor")
LAZY = zcluster.LazyClient()


@pytest.fixture
def start():
    """Return a function that starts a named cluster, and returns a client of it."""
    started = []

    def start(name, workers=0):
        lifecycle.up(name, {"nodes": 1, "workers": workers})
        started.append((name, zcluster.connect(name)))
        return started[-1][1]

    yield start
    for name, client in started:
        client.close()
        lifecycle.down(name, 0)


def command(*words, **variables):
    line = [sys.executable, "-m", "zcluster", *words]
    return subprocess.run(line, env=os.environ | variables, capture_output=True, text=True, check=False)


class Writer:
    def write(self, key):
        return write("connect", key)


def write(way, key):
    """Store a key without naming a cluster."""
    with zcluster.connect() as client:
        if way == "connect":
            client.kv.put(key, b"")
        elif way == "async":
            asyncio.run(put_async(client, key))
        elif way == "lazy":
            LAZY.kv.put(key, b"")
        elif way == "pickled":
            with pickle.loads(pickle.dumps(client)) as copy:
                copy.kv.put(key, b"")
        elif way == "command":
            command("put", key, "").check_returncode()
        elif way == "child":
            subprocess.run(
                [sys.executable, "-c", f"import zcluster; zcluster.connect().kv.put({key!r}, b'')"], check=True
            )
        elif way == "nested":
            client.options(timeout=60).submit(write, "connect", key).result()
        elif way == "inner pool":
            with zcluster.Executor(1) as pool:
                pool.submit(write, "connect", key).result()
        else:
            client.actor(Writer).write(key).result()


async def put_async(client, key):
    await client.aio.kv.put(key, b"")


def keys(client):
    return sorted(client.kv.list(""))


def directory():
    return os.environ["ZCLUSTER_DIRECTORY"]


def directory_of_nested_task():
    with zcluster.connect() as client:
        return client.options(timeout=60).submit(directory).result()


@pytest.mark.medium
def test_task_of_private_pool_writes_to_the_cluster_that_the_program_names(start, monkeypatch):
    shop = start("shop")
    monkeypatch.setenv("ZCLUSTER_NAME", "shop")
    with zcluster.Executor(1) as pool:
        list(pool.map(write, WAYS, WAYS))
        assert pool.submit(directory_of_nested_task).result() == pool.submit(directory).result() != shop.address
    assert keys(shop) == sorted(WAYS)


@pytest.mark.parametrize("variable", ["ZCLUSTER_NAME", "ZCLUSTER_DIRECTORY"])
@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.parametrize("imports", [False, True])
def test_each_kind_of_pool_follows_either_variable(start, monkeypatch, variable, method, imports):
    shop = start("shop")
    monkeypatch.setenv(variable, shop.address)
    context = multiprocessing.get_context(method)
    with zcluster.Pool(1, write, ("connect", "initializer"), context=context, import_script=imports) as pool:
        pool.apply(write, ("connect", "pool"))
    with zcluster.Executor(1, context, import_script=imports) as executor:
        executor.submit(write, "command", "executor").result()
    assert keys(shop) == ["executor", "initializer", "pool"]


def test_joblib_follows_the_program(start, monkeypatch):
    pytest.importorskip("joblib")
    shop = start("shop")
    monkeypatch.setenv("ZCLUSTER_NAME", "shop")
    program = """
import joblib, zcluster.joblib
with joblib.parallel_config(backend="zcluster"):
    joblib.Parallel(2)(joblib.delayed(lambda key: zcluster.connect().kv.put(key, b""))(key) for key in "ab")
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    assert keys(shop) == ["a", "b"]


def test_executor_follows_a_change_of_the_programs_name(start, monkeypatch):
    one, two = start("one"), start("two")
    with zcluster.Executor(1) as pool:
        for name in ("one", "two"):
            monkeypatch.setenv("ZCLUSTER_NAME", name)
            pool.submit(write, "lazy", name).result()
        monkeypatch.delenv("ZCLUSTER_NAME")
        pool.submit(write, "lazy", "scratch").result()
        with zcluster.connect(pool.submit(directory).result()) as scratch:
            assert (keys(one), keys(two), keys(scratch)) == (["one"], ["two"], ["scratch"])


@zcluster.job
def job():
    pass


def use(part):
    with zcluster.connect() as client:
        if part == "job":
            client.jobs.enqueue(job)
        elif part == "stream":
            client.stream("orders").append(b"paid")
        elif part == "lock":
            with Lock(client, "door"):
                client.kv.put("locked", b"")
        elif part == "named actor":
            client.options(name="writer").actor(Writer)
            client.actors.get("writer").write("by the actor").result()
        else:
            client.service("absent", timeout=0.01).method().result()


def test_jobs_streams_locks_and_named_actors_outlast_the_pool(start, monkeypatch):
    shop = start("shop", workers=1)
    monkeypatch.setenv("ZCLUSTER_NAME", "shop")
    with zcluster.Executor(1) as pool:
        list(pool.map(use, ["job", "stream", "lock", "named actor"]))
    assert len(shop.jobs.list()) == 1
    assert [stream.name for stream in shop.streams()] == ["orders"]
    shop.actors.get("writer").write("afterwards").result()
    assert {"locked", "by the actor", "afterwards"} <= set(keys(shop))


def test_data_is_refused_if_default_exists_and_no_cluster_is_named(start):
    default = start("default")
    with zcluster.Executor(1) as pool:
        calls = [partial(write, way, way) for way in ("connect", "async", "lazy", "pickled", "nested", "actor")]
        for call in calls + [partial(use, part) for part in ("job", "stream", "lock", "named actor", "service")]:
            with pytest.raises(zcluster.Conflict, match=r'connect\("default"\)'):
                pool.submit(call).result()
        for words in (["put", "a", "b"], ["jobs"]):
            done = pool.submit(command, *words).result()
            assert (done.returncode, "-c default" in done.stderr) == (6, True)
        assert pool.submit(command, "jobs", "list", "-c", "default").result().returncode == 0
        assert pool.submit(command, "ls").result().returncode == 0
        assert pool.submit(directory_of_nested_task).result() == pool.submit(directory).result()
    assert keys(default) == []


def test_nested_tasks_need_no_running_cluster_but_data_does(monkeypatch):
    monkeypatch.setenv("ZCLUSTER_NAME", "absent")
    with zcluster.Executor(2) as pool:
        own = pool.submit(directory).result()
        assert pool.submit(directory_of_nested_task).result() == own
        assert own in pool.submit(command, "submit", "os:getenv", "ZCLUSTER_DIRECTORY").result().stdout
        with pytest.raises(zcluster.NotRunning, match="absent"):
            pool.submit(write, "connect", "key").result()


def test_port_has_the_programs_variables(start, tmp_path):
    default = start("default")
    (tmp_path / "program.py").write_text("""
import os, zcluster, zcluster.futures, zcluster.multiprocessing as multiprocessing
def variables():
    return {name: value for name, value in os.environ.items() if name.startswith("ZCLUSTER_")}
def write(key):
    zcluster.connect().kv.put(key, b"")
    return variables()
if __name__ == "__main__":
    for method in ("fork", "spawn", "forkserver"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            assert pool.apply(write, [method]) == variables()
        with zcluster.futures.ProcessPoolExecutor(1, multiprocessing.get_context(method)) as executor:
            assert executor.submit(write, method + " futures").result() == variables()
""")
    subprocess.run([sys.executable, tmp_path / "program.py"], check=True)
    assert keys(default) == ["fork", "fork futures", "forkserver", "forkserver futures", "spawn", "spawn futures"]


def write_to(name):
    command("put", "command", "", ZCLUSTER_NAME=name).check_returncode()
    os.environ["ZCLUSTER_NAME"] = name
    write("connect", "connect")
    write("lazy", "lazy")


@pytest.mark.parametrize("place", [1, "shop"])
def test_name_that_a_task_sets_counts(start, monkeypatch, place):
    shop, other = start("shop", workers=1), start("other")
    monkeypatch.setenv("ZCLUSTER_NAME", "shop")
    with zcluster.Executor(place) as pool:
        pool.submit(write, "lazy", "before").result()
        pool.submit(write_to, "other").result()
    assert (keys(shop), keys(other)) == (["before"], ["command", "connect", "lazy"])


def test_task_of_named_cluster_reaches_it_whatever_the_program_names(start, monkeypatch):
    shop, other = start("shop", workers=1), start("other")
    monkeypatch.setenv("ZCLUSTER_NAME", "other")
    list(shop.map(write, WAYS, WAYS))
    with zcluster.Pool(cluster="shop", context=multiprocessing.get_context("spawn"), import_script=True) as pool:
        pool.apply(write, ("connect", "imported"))
    assert (keys(shop), keys(other)) == (sorted([*WAYS, "imported"]), [])


def submit_to_shop():
    with zcluster.connect("shop") as shop:
        shop.submit(write, "connect", "key").result()


def test_task_that_its_waiter_runs_still_reaches_its_own_cluster(start):
    shop = start("shop")  # without workers, only the waiting task can run it
    with zcluster.Executor(1) as pool:
        pool.submit(submit_to_shop).result()
    assert keys(shop) == ["key"]
