"""Programs that assert what the standard pools do not offer. Arguments: a start method, a name, a running cluster."""

import os
import pickle
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from pathlib import Path

import zcluster
import zcluster.multiprocessing as mp
from tests.polling import until

rate = "set at the top"


def assert_raises(expected, function, *args, **kwargs):
    with suppress(expected):
        function(*args, **kwargs)
        raise AssertionError(f"{function} has not raised {expected}")


def read_rate():
    return rate


def hang(name="began"):
    try:
        Path(name).touch()
        threading.Event().wait()
    finally:
        Path("cleaned up").touch()


def note_and_die(number):
    with open("runs", "a") as file:
        print(number, file=file)
    if number == 700:
        os.kill(os.getpid(), signal.SIGKILL)
    return number


def a_killed_worker_loses_only_its_call(cluster):
    with mp.Pool(cluster=cluster) as pool:
        results = pool.imap(note_and_die, range(2000))
        assert [next(results) for _ in range(700)] == list(range(700))
        assert_raises(zcluster.WorkerDied, next, results)
        assert list(results) == list(range(701, 2000))
        until(lambda: len(mp.active_children()) == 2)
    assert sorted(map(int, Path("runs").read_text().split())) == list(range(2000))


def note(number):
    with open("runs", "a") as file:
        print(number, file=file)
    time.sleep(0.001)
    return number


def count_runs():
    return Counter(map(int, Path("runs").read_text().split()))


def no_call_runs_twice_when_workers_and_the_router_are_killed(_):
    Path("runs").touch()
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster, mp.Pool(cluster=cluster.directory) as pool:
        results = [pool.apply_async(note, [number]) for number in range(1500)]
        for count, victim in enumerate([*cluster.workers, *cluster.routers], 1):
            until(lambda count=count: len(count_runs()) >= 100 * count or results[-1].ready())
            victim.kill()
        for number, result in enumerate(results):
            with suppress(zcluster.WorkerDied):
                assert result.get(60) == number
        until(lambda: len(mp.active_children()) == 2)
    runs = count_runs()
    assert set(runs.values()) == {1}
    assert all(number in runs for number, result in enumerate(results) if result.successful())


def workers_that_are_killed_while_they_start_are_replaced(cluster):
    with mp.Pool(cluster=cluster) as pool:
        for child in mp.active_children():
            child.kill()
        assert pool.map(abs, [-1, -2]) == [1, 2]


def look_at(array):
    array[0] = 7
    return array, "/zcluster-" in Path("/proc/self/maps").read_text().replace("/memfd:zcluster-", "")


def arrays_travel_in_shared_memory_as_copies(cluster):
    import numpy

    array = numpy.zeros(2_000_000)
    with mp.Pool(cluster=cluster) as pool:
        result, is_mapped = pool.apply(look_at, [array])
    assert (array[0], result[0], is_mapped) == (0, 7, True)


def terminate_runs_finally_blocks_and_waits_for_no_initializer(cluster):
    with mp.Pool(cluster=cluster) as pool:
        pool.apply_async(hang)
        until(Path("began").exists)
    assert Path("cleaned up").exists()
    with mp.Pool(initializer=hang, initargs=["initializing"], cluster=cluster):
        until(Path("initializing").exists)
    assert mp.active_children() == []


def note_worker_number():
    Path(f"worker {zcluster.worker_number()}").touch()


def put_and_get():
    with zcluster.connect() as client:
        client.kv.put("key", b"value")
        return client.kv.get("key"), client.submit(abs, -1).result()


def workers_belong_to_the_cluster(cluster):
    with mp.Pool(initializer=note_worker_number, cluster=cluster) as pool:
        until(lambda: Path("worker 0").exists() and Path("worker 1").exists())
        assert pool.apply(put_and_get) == (b"value", 1)


def count_forks():
    from zcluster.transport import liveness

    return liveness.forks, "colorsys" in sys.modules, "zcluster.tasks.shipping.namespace" in sys.modules


def the_fork_server_imports_the_runner_beside_the_preloads(cluster):
    mp.set_forkserver_preload(["colorsys"])
    with mp.get_context("forkserver").Pool(cluster=cluster) as pool:
        assert pool.apply(count_forks) == (1, True, False)


def the_option_is_off_by_default(cluster):
    global rate
    rate = "set under the guard"
    for kind, option in (zcluster.Pool, {"cluster": cluster}), (zcluster.Executor, {"name": cluster}):
        assert_raises(ValueError, kind, track_changes=True, import_script=True, **option)
        assert_raises(TypeError, kind, import_script="yes", **option)
    with zcluster.Pool(cluster=cluster) as default, zcluster.Pool(cluster=cluster, import_script=True) as importing:
        assert (default.apply(read_rate), importing.apply(read_rate)) == (rate, "set at the top")
    with mp.get_context("fork").Pool(cluster=cluster) as forked:
        assert forked.apply(read_rate) == rate
    with zcluster.Pool(context=mp.get_context("fork"), cluster=cluster, import_script=True) as forked:
        assert forked.apply(lambda: rate) == rate
    with zcluster.Executor(cluster) as default, zcluster.Executor(cluster, import_script=True) as importing:
        assert (default.submit(read_rate).result(), importing.submit(read_rate).result()) == (rate, "set at the top")


def describe_process():
    process = mp.current_process()
    return type(process).__name__, process.daemon, os.getppid() == mp.parent_process().pid, os.environ.get("SHARD")


def an_executor_has_the_standard_processes(cluster):
    for method, expected in ("fork", "spawn"), ("forkserver", "forkserver"):
        mp.set_start_method(method, force=True)
        executor = zcluster.Executor(cluster, import_script=True)
        os.environ["SHARD"] = method
        with executor, ProcessPoolExecutor(1, mp.get_context(expected)) as standard:
            assert executor.submit(describe_process).result() == standard.submit(describe_process).result()
    assert mp.active_children() == []


def die_once():
    if not Path("died").exists():
        Path("died").touch()
        os._exit(1)
    return "again"


def an_executor_keeps_its_calls_or_refuses_them(cluster):
    with zcluster.Executor(cluster, import_script=True) as executor:
        assert list(executor.map(abs, range(-500, 0))) == list(range(500, 0, -1))
        assert executor.submit(sum, [executor.submit(len, bytes(1 << 20)), 1]).result() == (1 << 20) + 1
        assert executor.options(retries=1).submit(die_once).result() == "again"
        assert type(executor.options(timeout=0.1).submit(time.sleep, 60).exception()) is zcluster.TaskTimeout
        assert isinstance(executor.submit(lambda: 1).exception(), pickle.PicklingError)
        assert_raises(zcluster.NotSupported, executor.scatter, 1)
        assert_raises(zcluster.NotSupported, pickle.dumps, executor)
        assert_raises(zcluster.NotSupported, executor.options(output="prefix").submit, int)
        with zcluster.connect(cluster) as client:
            assert_raises(zcluster.NotSupported, executor.submit, id, client.scatter(1))


PROGRAMS = [
    a_killed_worker_loses_only_its_call,
    no_call_runs_twice_when_workers_and_the_router_are_killed,
    workers_that_are_killed_while_they_start_are_replaced,
    arrays_travel_in_shared_memory_as_copies,
    terminate_runs_finally_blocks_and_waits_for_no_initializer,
    workers_belong_to_the_cluster,
    the_fork_server_imports_the_runner_beside_the_preloads,
    the_option_is_off_by_default,
    an_executor_has_the_standard_processes,
    an_executor_keeps_its_calls_or_refuses_them,
]

if __name__ == "__main__":
    mp.set_start_method(sys.argv[1])
    globals()[sys.argv[2]](sys.argv[3])
