"""Calls of actors on a real cluster: order, failures, async methods and cycles."""

from __future__ import annotations

import asyncio
import concurrent.futures
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import FIRST_COMPLETED, CancelledError, Future, ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

import numpy
import psutil
import pytest

import zcluster
from tests.depth import SEED, deep
from tests.generated.habits.actors import Block
from tests.integration.actors.subjects import AsyncSubject, CallsInConstructor, Subject, wait_for_file
from tests.polling import until
from tests.skips import linux_only
from zcluster.actors import link, monitor
from zcluster.tasks.worker import startup

LIMIT_S = 60
LONGER_THAN_A_CHECK_S = 4 * monitor.CHECK_S


@pytest.fixture(scope="module")
def client():
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as connected:
        yield connected


@pytest.fixture(scope="module")
def a(client):
    return client.actor(Subject)


@pytest.fixture(scope="module")
def b(client):
    return client.actor(Subject)


@pytest.fixture(scope="module")
def overlapping(client):
    return client.actor(AsyncSubject)


@pytest.fixture
def gate(tmp_path: Path):
    """A file that methods wait for. It exists at the latest after the test, so that the shared actors go on."""
    yield tmp_path / "gate"
    (tmp_path / "gate").touch()


# -- calls ------------------------------------------------------------------------------------------------------------
def test_calls_wait_for_the_constructor_and_keep_the_actor_alive(client, gate) -> None:
    future = client.actor(Subject, gate).echo(1)  # the handle is dropped at once
    with pytest.raises(TimeoutError):
        future.result(0.05)
    gate.touch()
    assert future.result(LIMIT_S) == 1


def test_each_thread_sees_its_calls_in_order(a) -> None:
    def call(thread: int) -> None:
        futures = [a.note((thread, number)) for number in range(200)]
        futures[-1].result(LIMIT_S)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(call, range(4)))
    notes = a.take_notes().result()
    for thread in range(4):
        assert [number for noted_by, number in notes if noted_by == thread] == list(range(200))


@pytest.mark.medium
def test_call_that_waits_for_an_argument_holds_back_later_calls(a) -> None:
    a.echo("connected").result(LIMIT_S)
    given, failing, cancelled = Future(), Future(), Future()
    changed_later = [given]
    calls = [a.note(failing), a.note(cancelled), a.note(changed_later), a.note("last")]
    changed_later.clear()
    failing.set_exception(KeyError("no input"))
    cancelled.cancel()
    assert not concurrent.futures.wait(calls[2:], timeout=0.05).done
    given.set_result("first")

    assert a.take_notes().result(LIMIT_S) == [["first"], "last"]
    assert isinstance(calls[0].exception(), KeyError)
    assert calls[1].cancelled()


@pytest.mark.medium
@pytest.mark.parametrize("size", [1, 100_000])
def test_editing_a_result_does_not_change_a_call_that_was_given_its_future(client, a, b, size: int) -> None:
    first, last = Future(), Future()
    done = b.echo(numpy.zeros(size))
    done.result(LIMIT_S)[0] = 1  # before the call, so it counts
    pending = [b.echo([numpy.zeros(size), first]), client.submit(list, [numpy.zeros(size), first])]
    call = a.echo([done, *pending, last])
    first.set_result(None)
    for array in (done.result(), *(future.result(LIMIT_S)[0] for future in pending)):
        array += 5
    last.set_result(None)
    of_done, (of_actor, _), (of_task, _), _ = call.result(LIMIT_S)
    assert (of_done.sum(), of_actor.sum(), of_task.sum()) == (1, 0, 0)


@pytest.mark.medium
def test_a_result_can_be_resized_while_another_thread_pickles_it_for_a_call(a, b, monkeypatch) -> None:
    """A large block lives in the buffer that it has arrived in, and a buffer with a view cannot be resized."""
    is_pickling, is_resized = threading.Event(), threading.Event()
    caller, reduce = threading.current_thread(), Block.__reduce_ex__

    def reduce_slowly(block, protocol):
        reduced = reduce(block, protocol)
        if threading.current_thread() is not caller:
            is_pickling.set()
            is_resized.wait(LIMIT_S)
        return reduced

    start = Future()
    pending = b.echo([Block(bytearray(100_000)), start])
    call = a.echo(pending)
    monkeypatch.setattr(Block, "__reduce_ex__", reduce_slowly)
    start.set_result(None)
    try:
        assert is_pickling.wait(LIMIT_S)
        pending.result(LIMIT_S)[0].data.append(1)
    finally:
        is_resized.set()
    assert call.result(LIMIT_S) == [Block(bytearray(100_000)), None]


@pytest.mark.medium
def test_calls_that_were_given_one_pending_future_share_its_pickle(a, b, monkeypatch) -> None:
    picklers, reduce = [], Block.__reduce_ex__

    def reduce_and_count(block, protocol):
        picklers.append(threading.current_thread())
        return reduce(block, protocol)

    start = Future()
    pending = b.echo([Block(bytearray(100_000)), start])
    calls = [a.echo(pending) for _ in range(10)]
    monkeypatch.setattr(Block, "__reduce_ex__", reduce_and_count)
    start.set_result(None)
    assert [call.result(LIMIT_S) for call in calls] == [[Block(bytearray(100_000)), None]] * 10
    assert len(picklers) == 1


@pytest.mark.medium
def test_each_call_gets_its_own_socket_from_one_pending_future(client, a, b) -> None:
    def closed_pipe(_):
        reader, writer = multiprocessing.Pipe(duplex=False)
        writer.close()
        return reader

    start = Future()
    pending = client.submit(closed_pipe, start)
    calls = [actor.run(lambda reader: reader.poll(), pending) for actor in (a, b)]
    start.set_result(None)
    assert [call.result(LIMIT_S) for call in calls] == [True, True]


def test_the_caller_loads_the_result_of_a_pending_future_once(client, a, tmp_path: Path) -> None:
    """A second copy could release what the result owns, such as a temporary file."""

    class MakesDirectory:
        def __reduce__(self):
            return tempfile.mkdtemp, ("", "", str(tmp_path))

    start = Future()
    pending = client.submit(lambda _: [MakesDirectory()], start)
    call = a.echo(pending)
    start.set_result(None)
    assert call.result(LIMIT_S) == pending.result() == [str(path) for path in tmp_path.iterdir()]


def test_futures_and_handles_pass_between_tasks_and_actors(client, a, b) -> None:
    assert a.echo({"x": client.submit(pow, 2, 5), "y": b.echo(1)}).result(LIMIT_S) == {"x": 32, "y": 1}
    assert client.submit(abs, a.echo(-3)).result(LIMIT_S) == 3
    assert a.echo(client.scatter([1, 2])).result(LIMIT_S) == [1, 2]
    assert client.submit(lambda handle: handle.echo(handle).result(), a).result(LIMIT_S) == a != b


def test_futures_work_with_the_standard_library(client, a) -> None:
    futures = [a.echo(number) for number in range(3)]
    assert sorted(future.result() for future in client.as_completed(futures, LIMIT_S)) == [0, 1, 2]
    failing = a.run(divmod, 1, 0)
    assert failing in client.wait([Future(), failing], LIMIT_S, "FIRST_EXCEPTION")[0]
    called_back = Future()
    a.echo(1).add_done_callback(lambda future: called_back.set_result(a.echo(future.result() + 1).result()))
    assert called_back.result(LIMIT_S) == 2

    async def await_twice() -> list[int]:
        future = a.echo(7)
        return [*await asyncio.gather(future, asyncio.wrap_future(future)), *await client.aio.gather([a.echo(8)])]

    assert asyncio.run(await_twice()) == [7, 7, 8]


def test_failures_of_a_call_leave_the_actor_running(a) -> None:
    pid = a.run(os.getpid).result()
    error = a.run(divmod, 1, 0).exception()
    assert isinstance(error, ZeroDivisionError)
    assert "subjects.py" in str(error.__cause__)
    assert "server.py" not in str(error.__cause__)
    assert isinstance(a.run(sys.exit, 3).exception(), SystemExit)
    with pytest.raises(zcluster.Unpicklable, match=r"result of Subject.run\(\) \(a lock\)"):
        a.run(threading.Lock).result()
    with pytest.raises(zcluster.Unpicklable, match=r"argument 1 \(lock\) of echo\(\)"):
        a.echo(threading.Lock())
    assert a.run(os.getpid).result() == pid


def fork_and_leave(gate, leave):
    wait_for_file(gate)
    if (child := os.fork()) == 0:
        return leave()
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.parametrize("which", ["a", "overlapping"])
def test_child_that_a_method_forks_exits_and_runs_no_other_call(request, which, gate, tmp_path) -> None:
    actor, log = request.getfixturevalue(which), tmp_path / "log"
    run = actor.run if which == "a" else actor.run_async
    forks = [run(fork_and_leave, gate, leave) for leave in (lambda: sys.exit(3), lambda: 1 / 0, lambda: "returned")]
    queued = run(Subject().append_line, str(log), "once")
    until(forks[0].running)
    gate.touch()
    assert [future.result(LIMIT_S) for future in (*forks, queued)] == [3, 1, 0, None]
    assert log.read_text() == "once\n"


def test_awaiting_a_call_does_not_hang(a, gate) -> None:
    async def main() -> None:
        future = a.run(wait_for_file, gate)
        assert await asyncio.wait([future], timeout=0) == (set(), {future})
        asyncio.get_running_loop().call_soon(gate.touch)
        assert await asyncio.wait([future], timeout=LIMIT_S) == ({future}, set())
        with pytest.raises(RuntimeError, match="StopIteration"):
            await asyncio.wait_for(a.run(next, iter([])), LIMIT_S)

    asyncio.run(main(), debug=True)  # which refuses a callback in the wrong thread


def test_large_values_in_both_directions_do_not_block_each_other(a) -> None:
    values = [os.urandom(1 << 20) * 3 for _ in range(3)]
    assert [future.result(LIMIT_S) for future in [a.echo(value) for value in values]] == values


def test_only_calls_that_have_not_started_are_cancelled(a, gate) -> None:
    running, queued, unsent = a.run(wait_for_file, gate), a.note("queued"), a.note(Future())
    until(running.running)
    assert unsent.cancel()
    queued.cancel()
    until(queued.cancelled)
    assert not running.cancel(running=True)
    gate.touch()
    assert a.take_notes().result(LIMIT_S) == []
    with pytest.raises(CancelledError):
        queued.result()


def test_a_call_is_cancelled_while_another_thread_imports_asyncio(a, gate, monkeypatch) -> None:
    running, queued = a.run(wait_for_file, gate), a.note("queued")
    until(running.running)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "asyncio", ModuleType("asyncio"))
        queued.cancel()
    until(queued.cancelled)
    gate.touch()


def test_a_repeated_call_whose_cancel_returned_false_has_its_result(client, gate, tmp_path) -> None:
    actor = client.options(restarts=1, retries=1).actor(Subject)
    pid = actor.run(os.getpid).result(LIMIT_S)
    first, _, repeated = actor.run(wait_for_file, tmp_path / "first"), actor.run(wait_for_file, gate), actor.echo(1)
    until(first.running)
    os.kill(pid, signal.SIGKILL)
    (tmp_path / "first").touch()
    first.result(LIMIT_S)
    assert not repeated.cancel()
    later = actor.echo(2)
    later.cancel()
    until(later.cancelled)  # the actor has read everything before it
    gate.touch()
    assert repeated.result(LIMIT_S) == 1


@pytest.mark.medium
def test_submitting_blocks_while_too_many_calls_are_unanswered(a, gate, monkeypatch) -> None:
    monkeypatch.setattr(link, "CALLS_MAX", 5)
    futures = [a.run(wait_for_file, gate)]
    with ThreadPoolExecutor(1) as thread:
        submitting = thread.submit(lambda: [futures.append(a.echo(number)) for number in range(20)])
        until(lambda: len(futures) >= 5 and futures[0].running())
        count = len(futures)
        gate.touch()
        submitting.result(LIMIT_S)
    assert count == 5
    assert futures[-1].result(LIMIT_S) == 19


def test_script_passes_its_classes_and_functions_and_forks(client, tmp_path) -> None:
    named = client.options(name="notes").actor(Subject)
    script = Path(__file__).with_name("script.py")
    command = [sys.executable, "-W", "error", "-W", "ignore:This process", str(script), client.spec.directory]
    environment = os.environ | {"PYTHONPATH": str(script.parents[3])}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    until(lambda: named.take_notes().result() == [b"x" * (1 << 20)])
    assert client.actors.end(named)
    with pytest.raises(zcluster.ActorDied, match="ended"):
        named.echo(1).result(LIMIT_S)


# -- async methods ----------------------------------------------------------------------------------------------------
def test_async_methods_start_in_order_and_overlap(overlapping) -> None:
    waiting = [overlapping.wait_for_release(number) for number in range(50)]
    assert overlapping.release().result(LIMIT_S) == list(range(50))
    assert [future.result(LIMIT_S) for future in waiting] == list(range(50))
    assert isinstance(overlapping.run_async(divmod, 1, 0).exception(LIMIT_S), ZeroDivisionError)
    assert isinstance(overlapping.run_async(sys.exit).exception(LIMIT_S), SystemExit)


def test_running_async_method_can_be_cancelled(overlapping) -> None:
    future = overlapping.run_async(asyncio.sleep, 1000)
    overlapping.release().result(LIMIT_S)
    assert not future.cancel()
    future.cancel(running=True)
    until(future.cancelled)


def test_neither_a_subtask_that_exits_nor_cancelling_all_tasks_ends_the_actor(overlapping) -> None:
    async def leave() -> None:
        sys.exit(2)

    def cancel_others() -> None:
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    assert isinstance(overlapping.run_async(lambda: asyncio.create_task(leave())).exception(LIMIT_S), SystemExit)
    overlapping.run_async(cancel_others).result(LIMIT_S)
    assert overlapping.run_async(abs, -1).result(LIMIT_S) == 1


def test_async_calls_raise_actor_died_if_a_signal_ends_the_actor(client) -> None:
    actor = client.actor(AsyncSubject)
    waiting = actor.wait_for_release(1)
    actor.run_async(lambda: asyncio.get_running_loop().call_soon(signal.raise_signal, signal.SIGINT))
    assert isinstance(waiting.exception(LIMIT_S), zcluster.ActorDied)


# -- deaths -----------------------------------------------------------------------------------------------------------
@pytest.mark.medium
def test_death_fails_unanswered_calls_and_later_ones_reach_the_successor(client, gate) -> None:
    actor = client.options(restarts=1).actor(Subject)
    pid = actor.run(os.getpid).result(LIMIT_S)
    unanswered = [actor.run(wait_for_file, gate), actor.note("lost")]
    os.kill(pid, signal.SIGKILL)
    for future in unanswered:
        with pytest.raises(zcluster.ActorDied, match="died during the call"):
            future.result(LIMIT_S)
    assert actor.take_notes().result(LIMIT_S) == []
    assert isinstance(actor.run(os._exit, 7).exception(LIMIT_S), zcluster.ActorDied)
    with pytest.raises(zcluster.ActorDied, match="7"):
        pickle.loads(pickle.dumps(actor)).echo(1).result(LIMIT_S)


@pytest.mark.parametrize("retries", [0, 1000])
def test_under_random_kills_calls_keep_their_order_and_repeat_only_if_asked(client, tmp_path, retries) -> None:
    actor, log = client.options(restarts=1000, retries=retries).actor(Subject), tmp_path / "log"
    draw, futures = random.Random(SEED), []
    for _ in range(deep(2)):
        pid = actor.run(os.getpid).result(LIMIT_S)
        kill_at = len(futures) + draw.randrange(100)
        for number in range(len(futures), len(futures) + 100):
            futures.append(actor.append_line(str(log), number))
            if number == kill_at:
                os.kill(pid, signal.SIGKILL)
        actor.echo(None).exception(LIMIT_S)  # the caller has now noticed the death

    logged = [int(line) for line in log.read_text().split()] if log.exists() else []
    errors = [future.exception(LIMIT_S) for future in futures]
    if retries:
        assert not any(errors)
        assert list(dict.fromkeys(logged)) == list(range(len(futures)))
    else:
        assert logged == sorted(set(logged))
        assert all(isinstance(error, zcluster.ActorDied) or number in logged for number, error in enumerate(errors))


# -- cycles -----------------------------------------------------------------------------------------------------------
def ask(*actors):
    """Call the first actor and wait, while it does the same with the others."""
    return actors[0].run(ask, *actors[1:]).result() if actors else "answer"


def through_a_task(actor):
    return zcluster.connect().submit(ask, actor).result()


def through_a_dependent_task(actor):
    client = zcluster.connect()
    return client.submit(str, client.submit(ask, actor)).result()


def through_a_map(actor):
    return list(zcluster.connect().map(ask, [actor]))


def through_an_argument(actor):
    return zcluster.connect().actor(Subject).echo(actor.echo(1)).result()


def through_a_constructor(actor):
    return zcluster.connect().actor(CallsInConstructor, actor).outcome().result()


def through_a_subtask(actor):
    return zcluster.connect().submit(through_a_task, actor).result()


def through_a_coroutine(actor):
    async def submit():
        return await zcluster.connect().aio.submit(ask, actor)

    return asyncio.run(submit())


def through_an_async_map(actor):
    async def collect():
        return [result async for result in zcluster.connect().aio.map(ask, [actor])]

    return asyncio.run(collect())


def test_cycle_is_an_error_that_names_its_members(a, b) -> None:
    with pytest.raises(zcluster.CallCycle) as raised:
        a.run(ask, b, a).result(LIMIT_S)
    assert str(raised.value).count("the actor Subject") == 2
    assert a.run(ask, b).result(LIMIT_S) == "answer"


@pytest.mark.deep(keep=["ask", "through_a_task", "through_a_constructor"])
@pytest.mark.parametrize(
    "way",
    [
        ask,
        through_a_task,
        through_a_dependent_task,
        through_a_map,
        through_an_argument,
        through_a_constructor,
        through_a_subtask,
        through_a_coroutine,
        through_an_async_map,
    ],
)
def test_actor_that_waits_for_itself_gets_an_error(a, way) -> None:
    assert isinstance(a.run(way, a).exception(LIMIT_S), zcluster.CallCycle)


def test_crossing_calls_fail_only_one_of_the_two_callers(a, b, gate) -> None:
    def cross(other):
        wait_for_file(gate)
        return ask(other)

    futures = [a.run(cross, b), b.run(cross, a)]
    until(lambda: all(future.running() for future in futures))
    gate.touch()
    assert {type(future.exception(LIMIT_S)) for future in futures} == {zcluster.CallCycle, type(None)}


def test_cycle_through_an_async_method_and_a_plain_one(a, overlapping) -> None:
    future = a.run(lambda: overlapping.run_async(lambda: a.echo(1)).result())
    assert isinstance(future.exception(LIMIT_S), zcluster.CallCycle)


def test_no_alarm_without_a_cycle(a, b, overlapping) -> None:
    def call_back_without_waiting():
        a.note("called back")
        time.sleep(LONGER_THAN_A_CHECK_S)

    def wait_for_either():
        with ThreadPoolExecutor(1) as thread:
            pause = thread.submit(time.sleep, LONGER_THAN_A_CHECK_S)
            concurrent.futures.wait([a.note("either"), pause], return_when=FIRST_COMPLETED)

    def slow_call_back():
        return overlapping.run_async(asyncio.sleep, LONGER_THAN_A_CHECK_S, "served").result()

    a.run(lambda: (b.run(call_back_without_waiting).result(), wait_for_either())).result(LIMIT_S)
    assert a.take_notes().result(LIMIT_S) == ["called back", "either"]
    assert overlapping.run_async(lambda: b.run(slow_call_back)).result(LIMIT_S) == "served"


def test_actor_may_send_itself_more_calls_than_the_limit(client) -> None:
    def flood(itself):
        link.CALLS_MAX = 10
        for number in range(15):
            itself.note(number)

    actor = client.actor(Subject)
    actor.run(flood, actor).result(LIMIT_S)
    notes = []
    until(lambda: notes.extend(actor.take_notes().result()) or notes == list(range(15)))


def test_task_waits_for_an_actor_that_waits_for_a_task_on_a_full_pool(client, a) -> None:
    def pid_of_a_task():
        return zcluster.connect().submit(os.getpid).result()

    pid = client.submit(lambda: a.run(pid_of_a_task).result()).result(LIMIT_S)
    assert pid != a.run(os.getpid).result()


# -- mistakes that must leave a trace ---------------------------------------------------------------------------------
def test_exception_is_logged_if_its_future_is_dropped_unread(a, caplog) -> None:
    assert a.run(int, "read").exception(LIMIT_S)
    a.run(int, "dropped at once")
    kept = a.run(int, "dropped later")
    a.echo(1).result(LIMIT_S)
    until(lambda: "dropped at once" in caplog.text)
    assert "dropped later" not in caplog.text
    del kept
    until(lambda: "dropped later" in caplog.text)
    assert "'read'" not in caplog.text


def test_getting_a_named_actor_warns_only_if_its_class_has_changed(client, tmp_path, monkeypatch) -> None:
    source = "class Base:\n    def version(self): return 1\nclass Edited(Base): pass\n"
    (tmp_path / "edited_actor.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    cls, named = __import__("edited_actor").Edited, client.options(name="edited")
    assert named.actor(cls).version().result(LIMIT_S) == 1
    (tmp_path / "edited_actor.py").write_text(f"# a comment\n\n{source}UNRELATED = 1\n")
    client.actors.get("edited")  # a warning would be an error here
    (tmp_path / "edited_actor.py").write_text(source.replace("1", "22"))
    with pytest.warns(RuntimeWarning, match="another version of the class Base"):
        named.actor(cls)
    del sys.modules["edited_actor"]
    with pytest.warns(RuntimeWarning, match="another version") as caught:
        client.actors.get("edited")
    assert caught[0].filename == __file__
    assert client.actors.end("edited")


@linux_only("way to wait for a process's exit without polling")
def test_idle_actor_does_not_wake_up(client) -> None:
    actor = client.actor(Subject)
    actor.note(actor).result(LIMIT_S)  # a handle makes no difference
    wait_until_quiet(actor.run(os.getpid).result(LIMIT_S))
    client.actors.end(actor)


def wait_until_quiet(pid: int) -> None:
    process = psutil.Process(pid)

    def count_wakes() -> int:
        return sum(psutil.Process(thread.id).num_ctx_switches().voluntary for thread in process.threads())

    def is_quiet() -> bool:
        before = count_wakes()
        time.sleep(3 * monitor.CHECK_S)
        return count_wakes() == before

    until(is_quiet)


@linux_only("count of each thread's wake-ups")
def test_runner_that_keeps_a_handle_sleeps_between_tasks_and_publishes_their_waits(client, a, gate) -> None:
    def keep(handle) -> tuple[int, str]:
        sys.kept_handle = handle
        return os.getpid(), startup.directory

    def wait_at_the_gate() -> None:
        vars(sys).pop("kept_handle").run(until, gate.exists).result()

    pid, directory = client.submit(keep, a).result(LIMIT_S)
    wait_until_quiet(pid)
    waiting = client.submit(wait_at_the_gate)
    until(Path(directory, "run", "waits", str(pid)).exists)
    gate.touch()
    waiting.result(LIMIT_S)
