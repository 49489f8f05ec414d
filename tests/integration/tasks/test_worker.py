"""A worker starts and stops its runners, and shuts down cleanly. The test plays the router."""

from __future__ import annotations

import json
import os
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import zmq

from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.polling import until
from zcluster.config import WORKER
from zcluster.tasks import protocol as p
from zcluster.tasks.running import FINISH, RunningTask, flags_of_running
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker import runner_protocol as rp
from zcluster.tasks.worker.outbox import OUTPUT_BYTES_MAX
from zcluster.tasks.worker.runner_process import Ending, RunnerProcess
from zcluster.transport.liveness import start_ticks

CLIENT = 7


def task_id(number: int) -> p.TaskId:
    return p.TaskId(CLIENT, number)


def touch_and_wait(started: str, release: str) -> int:
    Path(started).touch()
    while not os.path.exists(release):
        time.sleep(0.002)
    return os.getpid()


class FakeRouter:
    """Speaks to one worker, message by message."""

    def __init__(self, endpoint: str) -> None:
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._socket = self._context.socket(zmq.ROUTER)
        self._socket.linger = 0
        self._socket.rcvtimeo = int(TIMEOUT_S * 1000)
        self._socket.bind(endpoint)
        self._worker = b""
        self._known: set[bytes] = set()
        self._results: list[Any] = []
        self.buffers: list[bytes] = []

    def hear(self, kind: int) -> Any:
        """The body of the next message, which must be of that kind; the announcement of a connection has none."""
        self._worker, frame, *self.buffers = self._socket.recv_multipart()
        if not frame:
            return self.hear(kind)
        found, body = p.unpack(frame)
        assert found == kind, body
        return body

    def wait_for(self, kind: int) -> Any:
        """The body of the next message of that kind, whatever comes before it."""
        while True:
            self._worker, frame, *self.buffers = self._socket.recv_multipart()
            if frame and frame[0] == kind:
                return p.unpack(frame)[1]

    def greet(self) -> Any:
        """Returns: the worker's report."""
        self._worker, frame = self._socket.recv_multipart()
        assert not frame
        self.say(p.WHO, p.Who(1))
        return self.hear(p.REPORT)

    def say(self, kind: int, body: Any, *buffers: bytes) -> None:
        self._socket.send_multipart([self._worker, p.pack(kind, body), *buffers])

    def give(
        self,
        number: int,
        function: Callable[..., Any],
        *args: Any,
        program: Program | None = None,
        flags: int = 0,
        **options: Any,
    ) -> None:
        ready, data, buffers = (program or Program.current()).prepare_call(function, args, {}, p.Options(**options))
        definitions = [d for d in (*ready.context.definitions, ready.function) if d.key not in self._known]
        contexts = [ready.context.wire] if ready.context.wire.key not in self._known else []
        self._known.update(one.key for one in (*definitions, *contexts))
        task = p.Assignment(
            task_id(number), ready.function.key, ready.context.wire.key, data, flags, len(buffers or ())
        )
        self.say(p.WORK, p.Work(0, definitions, contexts, [], [task]), *(bytes(segment) for segment in buffers or ()))

    def forget(self, key: bytes) -> None:
        self._known.discard(key)
        self.say(p.WORK, p.Work(1, [], [], [key], []))

    def result(self) -> tuple[int, int, Any]:
        """(number, status, value or text) of the next result."""
        while not self._results:
            self._results += self.wait_for(p.DONE).results
        result = self._results.pop(0)
        assert result.id.client == CLIENT
        value = pickle.loads(result.payload) if result.status == p.RETURNED else result.payload.decode(errors="replace")
        return result.id.number, result.status, value

    def close(self) -> None:
        self._socket.close()
        self._context.term()


@pytest.fixture
def processes(tmp_path: Path, short_directory: str) -> Iterator[Processes]:
    """Nothing runs yet."""
    found = Processes(tmp_path / "c", f"{short_directory}/l", workers=1)
    yield found
    found.__exit__()


@pytest.fixture
def router(processes: Processes) -> Iterator[FakeRouter]:
    """With a worker that has reported."""
    found = FakeRouter(processes.spec.endpoint("router", WORKER))
    processes.start_worker("n1.w1", "tests.integration.tasks.hasty_worker")
    found.greet()
    yield found
    found.close()


# -- runners -----------------------------------------------------------------------------------------------------------
def test_tasks_of_one_program_share_a_process_and_others_have_their_own(router: FakeRouter) -> None:
    router.give(1, os.getpid)
    router.give(2, os.getpid)
    router.give(3, os.getpid, program=Program())
    (_, _, one), (_, _, two), (_, _, other) = router.result(), router.result(), router.result()
    assert one == two != other


def test_the_death_of_a_runner_costs_its_task_and_nothing_else(router: FakeRouter, processes: Processes) -> None:
    router.give(1, exit_at_once, 3)
    number, status, text = router.result()
    assert (number, status) == (1, p.DIED)
    assert "exit code 3" in text
    router.give(2, pow, 2, 5)
    assert router.result() == (2, p.RETURNED, 32)
    assert processes.workers["n1.w1"].poll() is None


def test_what_waits_behind_a_task_that_kills_its_runner_is_run_by_the_next_one(
    router: FakeRouter, tmp_path: Path
) -> None:
    router.give(1, touch_and_exit, str(tmp_path / "started"), str(tmp_path / "release"))
    for number in (2, 3):
        router.give(number, pow, 2, number)
    (tmp_path / "release").touch()
    found = [router.result()[:2] for _ in range(3)]
    assert found == [(1, p.DIED), (2, p.RETURNED), (3, p.RETURNED)]


def exit_at_once(code: int) -> None:
    os._exit(code)  # under coverage.py, this function itself cannot be pickled


def touch_and_exit(started: str, release: str) -> None:
    touch_and_wait(started, release)
    os._exit(1)


def test_a_cancelled_run_is_ended_with_what_it_has_started(router: FakeRouter, tmp_path: Path) -> None:
    note = tmp_path / "pid"
    router.give(1, start_child_and_sleep, str(note))
    router.give(2, pow, 2, 5)
    until(lambda: note.exists() and note.read_text())
    router.say(p.END, [task_id(1)])
    found = [router.result()[:2] for _ in range(2)]
    assert found == [(1, p.ENDED), (2, p.RETURNED)]
    child = int(note.read_text())
    until(lambda: not psutil.pid_exists(child))


def test_a_cancel_at_any_moment_ends_the_task(router: FakeRouter) -> None:
    """Also when its runner has read it, and not begun."""
    for number in range(1, 13):
        router.give(number, time.sleep, 600)
        time.sleep(number % 8 / 2_000)
        router.say(p.END, [task_id(number)])
        done = router.wait_for(p.DONE)
        assert [(one.id, one.status) for one in done.results] == [(task_id(number), p.ENDED)] or done.recalled == [
            p.RecallReply(task_id(number), True)
        ]


def start_child_and_sleep(note: str) -> None:
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    Path(f"{note}.new").write_text(str(child.pid))
    os.rename(f"{note}.new", note)
    child.wait()


def test_a_timeout_ends_the_run_that_takes_longer(router: FakeRouter) -> None:
    router.give(1, time.sleep, 600, timeout_ns=50_000_000)
    router.give(2, pow, 2, 5, timeout_ns=10**12)
    found = [router.result()[:2] for _ in range(2)]
    assert found == [(1, p.TIMED_OUT), (2, p.RETURNED)]


def test_large_arguments_arrive_writable_and_large_results_come_back(router: FakeRouter) -> None:
    router.give(1, grow, bytearray(300_000))
    done = router.wait_for(p.DONE)
    assert done.results[0].status == p.RETURNED
    value = pickle.loads(router.buffers[0], buffers=router.buffers[1:])
    assert len(value) == 300_002
    assert value[-2:] == b"xy"


def grow(data: bytearray) -> bytearray:
    data += b"xy"
    return data


def test_output_comes_before_the_result_and_stands_in_the_log(router: FakeRouter, processes: Processes) -> None:
    router.give(1, print, "hello\nworld")
    lines = b""
    while True:
        done = router.wait_for(p.DONE)
        lines += b"".join(piece.output.lines for piece in done.output)
        assert all((one.client, one.output.worker, one.output.stream) == (CLIENT, "n1.w1", 1) for one in done.output)
        if done.results:
            break
    assert lines == b"hello\nworld\n", done.results
    assert "hello\nworld\n" in processes.log("n1.w1")


def test_output_names_its_worker_if_asked(router: FakeRouter) -> None:
    router.give(1, print, "one\ntwo", output=p.OUTPUT_PREFIX)
    lines = b""
    while not lines.endswith(b"two\n"):
        lines += b"".join(piece.output.lines for piece in router.wait_for(p.DONE).output)
    assert lines == b"n1.w1 | one\nn1.w1 | two\n"


def test_output_stays_in_the_log_if_asked(router: FakeRouter, processes: Processes) -> None:
    router.give(1, print, "quiet", output=p.OUTPUT_LOG)
    assert router.wait_for(p.DONE).output == []
    assert "quiet\n" in processes.log("n1.w1")


def print_when_released(started: str, release: str, size_bytes: int, done: str) -> None:
    touch_and_wait(started, release)
    for _ in range(size_bytes // 1000):
        print("x" * 999)
    Path(done).touch()


def test_a_task_is_ended_if_it_prints_while_its_clients_backlog_is_full(router: FakeRouter, tmp_path: Path) -> None:
    started, release, done = (tmp_path / name for name in ("started", "release", "done"))
    router.give(1, print_when_released, str(started), str(release), 1 << 40, str(done))
    until(started.exists)
    router.say(p.WORK, p.Work(0, unread=[CLIENT]))
    release.touch()
    while not (message := router.wait_for(p.DONE)).results:
        router.say(p.WORK, p.Work(message.sequence, unread=[CLIENT]))
    assert message.results[0].status == p.OVER_OUTPUT and b'output="log"' in message.results[0].payload


def test_a_task_waits_while_the_router_takes_no_output(router: FakeRouter, tmp_path: Path) -> None:
    size_bytes, done = 3 * OUTPUT_BYTES_MAX // 1000 * 1000, tmp_path / "done"
    router.give(1, print_when_released, str(tmp_path / "started"), str(tmp_path), size_bytes, str(done))
    received = 0
    while received <= OUTPUT_BYTES_MAX:
        message = router.wait_for(p.DONE)
        received += sum(len(piece.output.lines) for piece in message.output)
    for _ in range(200):  # each round would let the worker read the pipe once more
        router.say(p.PING, p.Empty())
        router.hear(p.PONG)
    assert not done.exists()
    while not message.results:
        router.say(p.WORK, p.Work(message.sequence))
        message = router.wait_for(p.DONE)
        received += sum(len(piece.output.lines) for piece in message.output)
    assert received == size_bytes


def test_a_runner_ends_when_its_program_is_forgotten(router: FakeRouter) -> None:
    program = Program()
    router.give(1, os.getpid, program=program)
    _, _, pid = router.result()
    router.forget(program.prepare(os.getpid).context.wire.program)
    until(lambda: not psutil.pid_exists(pid))


def test_runners_die_with_their_worker(router: FakeRouter, processes: Processes, tmp_path: Path) -> None:
    router.give(1, touch_and_wait, str(tmp_path / "started"), str(tmp_path / "release"))
    until((tmp_path / "started").exists)
    worker, runner = processes.workers["n1.w1"], processes.runner("n1.w1")
    assert psutil.pid_exists(runner)
    processes.kill(worker)
    until(lambda: not psutil.pid_exists(runner))


def test_children_of_a_task_end_with_the_zygote_without_the_workers_help(
    router: FakeRouter, processes: Processes, tmp_path: Path
) -> None:
    router.give(1, start_child_and_sleep, str(tmp_path / "pid"))
    until(lambda: (tmp_path / "pid").exists() and bool((tmp_path / "pid").read_text()))
    child, worker = int((tmp_path / "pid").read_text()), psutil.Process(processes.workers["n1.w1"].pid)
    _, _, zygote, *_ = psutil.Process(child).parents()
    worker.suspend()
    try:
        zygote.kill()
        until(lambda: start_ticks(child) is None)
    finally:
        worker.resume()


@pytest.mark.parametrize("generation", [1, 2])
def test_a_task_whose_runner_dies_with_its_ancestors_is_told_so(
    router: FakeRouter, processes: Processes, tmp_path: Path, generation: int
) -> None:
    """The process that would report the runner's exit is dead: the program's template, or the zygote."""
    router.give(1, start_child_and_sleep, str(tmp_path / "pid"))
    until((tmp_path / "pid").exists)
    child = int((tmp_path / "pid").read_text())
    os.kill(psutil.Process(processes.runner("n1.w1")).parents()[generation - 1].pid, signal.SIGKILL)
    assert router.result()[:2] == (1, p.DIED)
    until(lambda: has_ended(child))
    router.give(2, pow, 2, 5)
    assert router.result() == (2, p.RETURNED, 32)


def has_ended(pid: int) -> bool:
    """A dead process may not have been reaped yet."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


# -- leaving ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("flags", [0, p.NO_RERUN])
def test_a_worker_that_is_to_finish_returns_what_is_not_begun_and_ends_after_its_task(
    router: FakeRouter, processes: Processes, tmp_path: Path, flags: int
) -> None:
    worker = processes.workers["n1.w1"]
    started, release = tmp_path / "started", tmp_path / "release"
    for number in (1, 2):
        router.give(number, touch_and_wait, str(started), str(release), flags=flags)
    until(started.exists)
    assert flags_of_running(processes.spec.path / "run", "n1.w1", worker.pid) == flags

    worker.send_signal(FINISH)
    assert router.hear(p.DONE).recalled == [p.RecallReply(task_id(2), True)]
    assert router.hear(p.LEAVE) == p.Leave(task_id(1))
    router.give(3, touch_and_wait, str(started), str(release), flags=flags)  # it was on its way
    assert router.hear(p.DONE).recalled == [p.RecallReply(task_id(3), True)]
    router.say(p.WHO, p.Who(2))  # another router is told the same
    assert router.hear(p.REPORT).running == task_id(1)
    for _ in range(2):
        router.hear(p.DONE)
    assert router.hear(p.LEAVE) == p.Leave(task_id(1))
    if flags & p.NO_RERUN:  # it has less time now, until SIGKILL; any other would be given up
        worker.send_signal(signal.SIGTERM)
        assert router.hear(p.LEAVE) == p.Leave(task_id(1))

    release.touch()
    done = router.hear(p.DONE)
    assert [result.id.number for result in done.results] == [1]
    router.say(p.WORK, p.Work(done.sequence))
    assert worker.wait(TIMEOUT_S) == 0


def test_a_task_that_may_run_again_does_not_hold_up_a_worker_that_is_to_stop(
    router: FakeRouter, processes: Processes, tmp_path: Path
) -> None:
    router.give(1, touch_and_wait, str(tmp_path / "started"), str(tmp_path / "release"))
    until((tmp_path / "started").exists)
    worker = processes.workers["n1.w1"]
    worker.send_signal(signal.SIGTERM)
    assert router.hear(p.LEAVE) == p.Leave(task_id(1))
    assert worker.wait(TIMEOUT_S) == 0
    assert flags_of_running(processes.spec.path / "run", "n1.w1", worker.pid) is None  # no task is blamed


def test_what_a_worker_has_finished_waits_for_a_router_that_is_being_restarted(
    processes: Processes, tmp_path: Path
) -> None:
    endpoint = processes.spec.endpoint("router", WORKER)
    router = FakeRouter(endpoint)
    processes.start_worker("n1.w1", "tests.integration.tasks.hasty_worker")
    worker = processes.workers["n1.w1"]
    started, release = tmp_path / "started", tmp_path / "release"
    router.greet()
    router.give(1, touch_and_wait, str(started), str(release), flags=p.NO_RERUN)
    until(started.exists)
    worker.send_signal(FINISH)
    assert router.hear(p.LEAVE) == p.Leave(task_id(1))
    router.close()
    release.touch()
    while flags_of_running(processes.spec.path / "run", "n1.w1", worker.pid) is not None:
        assert worker.poll() is None

    router = FakeRouter(endpoint)
    router.greet()
    done = router.wait_for(p.DONE)
    assert [result.id.number for result in done.results] == [1]
    router.say(p.WORK, p.Work(done.sequence))
    assert worker.wait(TIMEOUT_S) == 0
    router.close()


def test_each_announced_program_of_a_message_gets_a_runner(router: FakeRouter, processes: Processes) -> None:
    worker = psutil.Process(processes.workers["n1.w1"].pid)
    blob = Program.current().definition().blob

    def descriptors_opened_for(*keys: bytes) -> int:
        before = worker.num_fds()
        router.say(p.WORK, p.Work(0, [p.Definition(key, blob) for key in keys]))
        router.say(p.WHO, p.Who(2))
        router.wait_for(p.REPORT)
        return worker.num_fds() - before

    for_one_runner = descriptors_opened_for(b"a")
    assert descriptors_opened_for(b"b", b"c", b"d", b"e") > 2 * for_one_runner


# -- batches ----------------------------------------------------------------------------------------------------------
def give_together(router: FakeRouter, calls: list[tuple[int, Callable[..., Any], tuple[Any, ...]]]) -> None:
    """Several tasks in one message, as the router sends short ones."""
    definitions, contexts, tasks = [], [], []
    for number, function, args in calls:
        ready, data, _ = Program.current().prepare_call(function, args, {})
        definitions += [*ready.context.definitions, ready.function]
        contexts.append(ready.context.wire)
        tasks.append(p.Assignment(task_id(number), ready.function.key, ready.context.wire.key, data))
    router.say(p.WORK, p.Work(0, definitions, contexts, [], tasks))


def test_what_is_stuck_behind_a_long_task_of_its_batch_can_be_recalled(router: FakeRouter, tmp_path: Path) -> None:
    started, release = tmp_path / "started", tmp_path / "release"
    long = (touch_and_wait, (str(started), str(release)))
    give_together(router, [(1, pow, (2, 5)), (2, *long), (3, pow, (2, 6)), (4, pow, (2, 7))])
    until(started.exists)
    assert router.result() == (1, p.RETURNED, 32)  # although its batch goes on
    router.say(p.RECALL, [task_id(2), task_id(4)])
    assert router.wait_for(p.DONE).recalled == [p.RecallReply(task_id(2), False), p.RecallReply(task_id(4), True)]
    release.touch()
    assert [router.result()[:2] for _ in range(2)] == [(2, p.RETURNED), (3, p.RETURNED)]


def test_a_batch_survives_a_task_that_kills_its_runner(router: FakeRouter) -> None:
    give_together(
        router, [(1, pow, (2, 5)), (2, exit_at_once, (1,)), (3, pow, (2, 6)), (4, exit_at_once, (1,)), (5, pow, (2, 7))]
    )
    found = sorted(router.result()[:2] for _ in range(5))
    assert found == [(1, p.RETURNED), (2, p.DIED), (3, p.RETURNED), (4, p.DIED), (5, p.RETURNED)]


def test_large_results_among_small_ones_come_whole(router: FakeRouter) -> None:
    give_together(router, [(n, bytes, (n * 30_000,)) for n in range(1, 9)])
    assert [len(router.result()[2]) for _ in range(1, 3)] == [30_000, 60_000]


def test_a_task_that_needs_too_much_memory_is_ended_alone(tmp_path: Path, short_directory: str) -> None:
    processes = Processes(tmp_path / "c", f"{short_directory}/l", workers=1, worker_memory_bytes=200 << 20)
    router = FakeRouter(processes.spec.endpoint("router", WORKER))
    processes.start_worker("n1.w1")
    try:
        router.greet()
        router.give(1, fill_and_wait, 400 << 20)
        number, status, text = router.result()
        assert (number, status) == (1, p.OVER_MEMORY)
        assert "200 MiB" in text
        router.give(2, pow, 2, 5)
        assert router.result() == (2, p.RETURNED, 32)
    finally:
        router.close()
        processes.__exit__()


def fill_and_wait(size_bytes: int) -> int:
    data = bytearray(b"x") * size_bytes
    time.sleep(600)
    return len(data)


def test_a_runner_of_a_shared_program_waits_for_the_next_one(router: FakeRouter) -> None:
    program = Program.shared()
    router.give(1, os.getpid, program=program)
    _, _, pid = router.result()
    router.forget(program.prepare(os.getpid).context.wire.program)
    router.give(2, os.getpid, program=program)
    assert router.result() == (2, p.RETURNED, pid)


def test_a_runner_that_is_killed_before_it_is_known_dies_when_it_is(tmp_path: Path) -> None:
    record = RunningTask.create(tmp_path, "n1.w1")
    with subprocess.Popen(["sleep", "600"], start_new_session=True) as child:
        found = RunnerProcess(p.Definition(b"program", b""), record)
        found.kill(Ending(p.TIMED_OUT, ""))
        found._runner_end.send(rp.NOTICE + rp.encode(rp.Started(child.pid, os.getpid())))
        assert found.receive() == []
        assert child.wait(TIMEOUT_S) == -signal.SIGKILL
        found.close()
    os.close(record.fd)


# -- upgrades ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("refusal", "ends"), [(["older", 7], True), (["another cluster", p.PROTOCOL], False)])
def test_a_router_of_an_older_version_makes_room_for_a_new_one(
    processes: Processes, refusal: list[Any], ends: bool
) -> None:
    """The supervisor starts the next one from the package as it is now."""
    stand_in = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    record = {"pid": stand_in.pid, "start_ticks": start_ticks(stand_in.pid)}
    (processes.spec.path / "run" / "router.json").write_text(json.dumps(record))
    router = FakeRouter(processes.spec.endpoint("router", WORKER))
    try:
        processes.start_worker("n1.w1")
        router.greet()
        router.say(p.REFUSED, refusal)
        assert processes.workers["n1.w1"].wait(TIMEOUT_S) == 78
        if ends:
            assert stand_in.wait(TIMEOUT_S) == -signal.SIGTERM
        else:
            assert stand_in.poll() is None
    finally:
        router.close()
        stand_in.kill()
        stand_in.communicate()
