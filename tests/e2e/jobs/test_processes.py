"""The processes of deployed jobs: their set-up, hooks, timeouts, overlap, reservations and replacement."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.e2e.cli.commands import COMMAND, z, z_json
from tests.e2e.supervisor.conftest import started_below
from tests.polling import eventually, until
from zcluster.admin import lifecycle
from zcluster.admin.cluster import Cluster
from zcluster.api import Client
from zcluster.host import platform
from zcluster.jobs.client.blocking import Job
from zcluster.jobs.model import records
from zcluster.jobs.model.info import JobInfo
from zcluster.tasks.worker.runners import LEAVE_NS
from zcluster.transport import liveness

WAIT_S = 120
SOURCE = Path(__file__).with_name("site_jobs.py")
MEMORY_BYTES = 200 << 20
SCRIPT = """
import asyncio, zcluster
from zcluster.jobs import around, on_start

@on_start
def make_barrier():
    global barrier
    barrier = asyncio.Barrier(2)
    yield
    print("ended")

@around
def announce(run):
    print("around")
    yield

@zcluster.job(queue="script", overlap=2)
async def meet():
    return await barrier.wait()

with zcluster.connect() as client, client.jobs.run():
    results = [job.result() for job in client.jobs.enqueue_many(meet, [(), ()])]
print(*sorted(results))
"""
CLOSING = """
import asyncio, os, sys, threading, zcluster
from contextlib import suppress
from pathlib import Path
from zcluster.jobs import on_start

@on_start
def set_up():
    yield
    Path("cleaned").touch()

def transfer(begun):
    begun()
    while True:
        Path("alive").touch()
        threading.Event().wait(0.01)

async def give_up():
    loop, begun = asyncio.get_running_loop(), asyncio.Event()
    loop.run_in_executor(None, transfer, lambda: loop.call_soon_threadsafe(begun.set))
    await begun.wait()
    raise TimeoutError

@zcluster.job(queue="closing", overlap=int(sys.argv[1]))
async def abandon():
    zcluster.current_job().undo("transfer", print)
    with suppress(TimeoutError):
        await zcluster.current_job().step("transfer", give_up)

with zcluster.connect() as client:
    with client.jobs.run():
        client.jobs.enqueue(abandon).wait()
    if sys.argv[1] == "1":  # on a worker, the thread outlasts the job runner
        for _ in range(20):
            Path("alive").unlink(missing_ok=True)
            while not Path("alive").exists():
                assert not Path("cleaned").exists()
                threading.Event().wait(0.01)
assert Path("cleaned").exists()
"""
SETTLING = """
import asyncio, os, threading, zcluster
from pathlib import Path
from zcluster.jobs import on_start
from zcluster.jobs.workflow import retiring

@on_start
def be_patient():
    retiring.SETTLE_S = 60

def quote(begun, gate):
    begun()
    while not Path(gate).exists():
        threading.Event().wait(0.01)

@zcluster.job(queue="settling", overlap=2)
async def give_up(gate):
    zcluster.current_job().undo("quote", print)
    loop, begun = asyncio.get_running_loop(), asyncio.Event()
    call = loop.run_in_executor(None, quote, lambda: loop.call_soon_threadsafe(begun.set), gate)
    await begun.wait()
    call.cancel()
    return os.getpid()

retiring.SETTLE_S = 60
with zcluster.connect() as client, client.jobs.run():
    first = client.jobs.enqueue(give_up, "first").result()
    second = client.jobs.enqueue(give_up, "second")
    Path("first").touch()
    assert second.result() == first
"""
FALLING_BACK = """
import asyncio, fcntl, sys, threading, zcluster
from pathlib import Path
from zcluster.jobs import on_start

failures = 0

def note(name):
    with open(name, "a") as file:
        print("once", file=file)

@on_start
def open_index():
    note("starts")
    with open("index", "w") as index:
        if sys.argv[1] == "exclusive hook":
            fcntl.flock(index, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield

def ask(begun):
    note("calls")
    begun()
    while not Path("answer").exists():
        threading.Event().wait(0.01)

@zcluster.job(queue=sys.argv[1].replace(" ", "-"), overlap=2, retries=0)
async def quote(asks):
    global failures
    if asks and failures < 2:
        loop, begun = asyncio.get_running_loop(), asyncio.Event()
        call = loop.run_in_executor(None, ask, lambda: loop.call_soon_threadsafe(begun.set))
        await begun.wait()
        call.cancel()
        failures += 1

with zcluster.connect() as client, client.jobs.run():
    try:
        client.jobs.enqueue(quote, False).result(30)
        Path("starts").write_text("")
        for _ in range(3):
            client.jobs.enqueue(quote, True).result(30)
    finally:
        Path("answer").touch()
"""
NATIVE_THREAD = """
import ctypes, os, zcluster

libc = ctypes.CDLL(None)
libc.pthread_create(ctypes.byref(ctypes.c_void_p()), None, libc.pause, None)
importer = os.getpid()

@zcluster.job(queue="native")
def is_own():
    return importer == os.getpid()
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    shutil.copy(SOURCE, directory / "app.py")
    return directory


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, site: Path) -> Iterator[Cluster]:
    home = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(home))
        settings = {"nodes": 1, "workers": 1, "attempts_max": 2, "worker_memory_bytes": MEMORY_BYTES}
        started, _ = lifecycle.up("default", settings, WAIT_S)
        patch.chdir(site)
        z("jobs", "deploy", "app", "--workers", "mail=1", "--grace", "100s")
    yield started
    started.down(purge=True)
    assert started_below(home) == []


@pytest.fixture
def client(cluster: Cluster, site: Path, private_home: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("ZCLUSTER_HOME", str(cluster.directory.parent))
    monkeypatch.chdir(site)
    with cluster.connect() as connected:
        yield connected


def notes(name: str) -> list[str]:
    return Path(name).read_text().split() if Path(name).exists() else []


def start(client: Client, function: str, name: str, count: int) -> list[Job[object]]:
    """Enqueue jobs that wait for the file `name`, and return once all of them run."""
    jobs = client.jobs.enqueue_many(f"app:{function}", [(name,)] * count)
    until(lambda: len(notes(f"{name}.runs")) == count)
    return jobs


def runner_pid() -> int:
    return next(row["pid"] for row in z_json("jobs")["job_runners"] if row["module"] == "app" and row["deployed"])


@pytest.mark.medium(guide="deploying.md")
def test_a_job_has_the_import_and_the_hooks_of_the_deployed_program(client: Client) -> None:
    Path("app.py").write_text("raise SystemExit")
    try:
        seen = client.jobs.enqueue("app:describe").result(WAIT_S)
    finally:
        shutil.copy(SOURCE, "app.py")
    assert seen["pid"] != runner_pid()
    assert seen["importer"] == (runner_pid() if platform.CAN_RUN_USER_CODE_IN_FORKS else seen["pid"])
    assert seen["label"] == "app:describe inner"
    for _ in range(2):
        assert client.jobs.enqueue("app:loop_and_label").result(WAIT_S) == [True, "app:loop_and_label inner"]
    assert notes("started").count(str(seen["pid"])) == 1


def test_a_hook_cannot_suppress_a_failure_and_the_router_counts_it(client: Client, cluster: Cluster) -> None:
    info = client.jobs.enqueue("app:refuse").wait(WAIT_S)
    assert (info.state, info.error) == ("failed", "ValueError: refused") and info.id in notes("suppressed")
    assert client.jobs.enqueue("app:describe").result(WAIT_S)["directory"] == os.getcwd()
    for attempt in eventually():
        shown = json.dumps(z_json("tasks"))
        with attempt:
            assert "app:refuse" in shown
    assert "run_job" not in shown


def test_a_deploy_whose_jobs_cannot_start_changes_nothing(client: Client) -> None:
    before = runner_pid()
    Path("broken").touch()
    try:
        refused = z_json("jobs", "deploy", "app", code=2)["error"]["message"]
    finally:
        Path("broken").unlink()
    assert "no database" in refused and "in open_pool" in refused and "hooks.py" not in refused
    assert "QUEUE=N" in z("jobs", "deploy", "app", "--workers", "mail", code=2).stderr
    assert runner_pid() == before


@pytest.mark.parametrize("function", ["hang", "hang_async", "hang_overlapping", "hang_on_a_thread", "hang_reserved"])
def test_a_timeout_says_where_the_job_hung(client: Client, function: str) -> None:
    info = client.jobs.enqueue(f"app:{function}").wait(WAIT_S)
    assert info.error == "TaskTimeout: the task was ended after its timeout of 0.3 s"
    assert info.traceback.splitlines()[1].endswith(f"in {function}")
    assert "in wait_for" in info.traceback or "in await_file" in info.traceback


def test_a_reserved_queue_and_overlapping_jobs_go_on_while_the_workers_are_busy(client: Client) -> None:
    (busy,) = start(client, "hold", "busy", 1)
    assert client.jobs.enqueue("app:mail").result(WAIT_S)
    jobs = start(client, "coroutine", "three", 3)
    fourth = client.jobs.enqueue("app:coroutine", "three")
    assert jobs[0].cancel(running=True)
    until(lambda: len(notes("three.runs")) == 4)
    assert len(notes("three.finally")) == 1
    Path("three").touch()
    (pid,) = set(notes("three.runs"))
    assert all(job.result(WAIT_S) == [int(pid), job.id] for job in (*jobs[1:], fourth))
    Path("busy").touch()
    busy.result(WAIT_S)


def test_threads_that_lose_their_process_for_another_run_are_not_charged(client: Client) -> None:
    cancelled, *others = start(client, "threaded", "threads", 3)
    assert len(set(notes("threads.runs"))) == 1
    cancelled.cancel(running=True)
    until(lambda: len(notes("threads.runs")) == 5)
    Path("threads").touch()
    results = [job.result(WAIT_S) for job in others]
    assert results[0][0] != results[1][0] and results[0][1] == "app:threaded inner"


def test_only_the_overlapping_job_that_kills_its_process_fails(client: Client) -> None:
    innocent = start(client, "coroutine", "innocent", 2)
    guilty = client.jobs.enqueue("app:coroutine", "app.py", True)
    until(lambda: len(notes("innocent.runs")) > 2 or len(notes("app.py.runs")) > 1)
    Path("innocent").touch()
    assert "exit code 3" in guilty.wait(WAIT_S).error
    assert [job.wait(WAIT_S).state for job in innocent] == ["done", "done"]


def test_a_leak_fails_no_later_job_but_a_job_that_is_too_large_fails(client: Client) -> None:
    client.jobs.enqueue("app:hang").wait(WAIT_S)  # the next job gets a new process

    def allocate(mebibytes: int) -> JobInfo:
        return client.jobs.enqueue("app:allocate", mebibytes, MEMORY_BYTES).wait(WAIT_S)

    first, second = allocate(90), allocate(90)  # the second exceeds the limit, and then fits into a new process
    assert (second.state, second.attempt) == ("done", 2) and first.result != second.result
    small = [allocate(20) for _ in range(10)]
    assert {(info.state, info.attempt) for info in small} == {("done", 1)}
    assert allocate(250).error.startswith("OverMemory")


@pytest.mark.deep(keep=["jobs"])
@pytest.mark.parametrize("target", ["jobs", "n1"])
def test_running_jobs_get_the_grace_period(client: Client, cluster: Cluster, target: str) -> None:
    name = f"grace-{target}"
    (job,) = start(client, "hold", name, 1)
    with ThreadPoolExecutor(1) as thread:
        restart = thread.submit(cluster.restart, target, timeout=1)
        with pytest.raises(TimeoutError):
            restart.result(3.5)  # beyond the default period and the command's own limit
        Path(name).touch()
        restart.result(WAIT_S)
    assert job.wait(WAIT_S).attempt == 1
    until(lambda: notes(f"{name}.runs")[0] in notes("ended"))


def test_processes_are_replaced_after_max_jobs_and_a_deploy_keeps_its_options(client: Client) -> None:
    deployed = z_json("jobs", "deploy", "app", "--max-jobs", "2")
    assert (deployed["workers"], deployed["max_jobs"], deployed["grace_s"]) == ({"mail": 1}, 2, 100)
    on_workers = [client.jobs.enqueue("app:describe").result(WAIT_S)["pid"] for _ in range(3)]
    reserved = [client.jobs.enqueue("app:mail").result(WAIT_S) for _ in range(3)]
    for first, second, third in (on_workers, reserved):
        assert first == second != third
        until(lambda pid=first: str(pid) in notes("ended"))
    assert z_json("jobs", "deploy", "app", "--max-jobs", "0")["max_jobs"] == 0  # the other tests share this deployment


def test_processes_share_no_connection_of_the_import(client: Client, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as server:
        Path("connected.py").write_text(
            f"import os, socket, zcluster\npid, db = os.getpid(), socket.create_connection({server.getsockname()})\n"
            "@zcluster.job(queue='connected')\ndef is_own(): return pid == os.getpid()\n"
            "def hidden():\n    @zcluster.job(every=60, name='forgotten')\n    def job(): pass\n    return [job]\n"
            "kept = hidden()\n"
        )
        schedule, *others = z_json("jobs", "deploy", "connected")["warnings"]
        assert schedule.startswith("forgotten has a schedule")
        if platform.CAN_RUN_USER_CODE_IN_FORKS:
            (connection,) = others
            assert f":{server.getsockname()[1]}" in connection
        assert client.jobs.enqueue("connected:is_own").result(WAIT_S) is True
    z("jobs", "undeploy", "connected")


def test_a_native_thread_makes_each_process_import_the_deployed_code(
    client: Client, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("native.py").write_text(NATIVE_THREAD)
    warnings = z_json("jobs", "deploy", "native")["warnings"]
    assert any("native library" in warning for warning in warnings) == platform.CAN_RUN_USER_CODE_IN_FORKS
    Path("native.py").write_text("raise SystemExit")
    assert client.jobs.enqueue("native:is_own").result(WAIT_S) is True
    z("jobs", "undeploy", "native")


def test_a_job_runner_in_a_script_has_hooks_and_overlap(client: Client, tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    printed = subprocess.check_output([sys.executable, "script.py"], cwd=tmp_path, text=True, timeout=WAIT_S)
    assert printed.split() == ["around", "around", "ended", "0", "1"]


def test_reload_follows_an_edit_and_survives_a_syntax_error(client: Client, tmp_path: Path) -> None:
    source, log = tmp_path / "edited.py", tmp_path / "log"
    text = "import zcluster\n@zcluster.job(queue='edited')\ndef answer(): return {}\n"
    source.write_text(text.format(1))
    with log.open("w") as output:
        command = subprocess.Popen([*COMMAND, "jobs", "run", "edited", "--reload"], cwd=tmp_path, stderr=output)
    try:
        jobs = client.jobs.options(queue="edited")
        assert jobs.enqueue("edited:answer").result(WAIT_S) == 1
        source.write_text(text.format("("))
        until(lambda: "Waiting for a source file" in log.read_text())
        source.write_text(text.format(2))
        assert jobs.enqueue("edited:answer").result(WAIT_S) == 2
        command.send_signal(signal.SIGINT)
        assert command.wait(WAIT_S) == 0
    finally:
        command.kill()
        command.wait()


@pytest.mark.medium(only=["saga_overlapping"])
@pytest.mark.parametrize("function", ["saga_on_a_worker", "saga_reserved", "saga_overlapping"])
def test_a_saga_waits_for_its_abandoned_step_whose_process_takes_no_other_job(client: Client, function: str) -> None:
    saga = client.jobs.enqueue(f"app:{function}", function, True)
    for attempt in eventually():
        with attempt:
            assert "which still runs on a thread: 'transfer'" in z("jobs", "show", saga.id).stdout
    (holder,) = map(int, notes(f"{function}.runs"))
    assert client.jobs.enqueue(f"app:{function}").result(WAIT_S) != holder
    Path(function).touch()
    assert (saga.wait(WAIT_S).state, notes(f"{function}.effects")) == ("done", ["paid"])
    until(lambda: liveness.start_ticks(holder) is None)


def test_an_abandoned_step_outlasts_its_job_and_the_timeout_of_the_next(client: Client) -> None:
    """The jobs that time out go on for as long as a process otherwise has to exit."""
    client.jobs.enqueue("app:saga_reserved", "outlasting").result(WAIT_S)
    done_at = time.monotonic_ns()
    while time.monotonic_ns() < done_at + LEAVE_NS:
        assert client.jobs.enqueue("app:hang_reserved").wait(WAIT_S).error_type == "zcluster.errors.TaskTimeout"
    Path("outlasting").touch()
    until(lambda: notes("outlasting.effects") == ["paid"])


def test_a_call_that_hangs_on_a_thread_holds_up_no_later_overlapping_job(client: Client) -> None:
    beside = client.jobs.enqueue("app:query", "beside", False)
    until(lambda: notes("beside.runs"))
    (hung,) = start(client, "query", "hung", 1)
    hung.cancel(running=True)
    Path("quick").touch()
    holder = int(notes("hung.runs")[0])
    until(lambda: not records.JOB.read("", client.kv.get(records.QueueKeys("default").jobs + hung.id) or b"").runner)
    assert client.jobs.enqueue("app:query", "quick").result(WAIT_S) != holder
    Path("beside").touch()
    assert (beside.result(WAIT_S), len(notes("beside.runs"))) == (holder, 1)
    Path("hung").touch()
    until(lambda: notes("hung.effects") == ["paid"] and liveness.start_ticks(holder) is None)


@pytest.mark.parametrize("function", ["write_reserved", "write_overlapping"])
def test_a_later_job_queues_behind_a_call_that_a_job_has_itself_given_up(client: Client, function: str) -> None:
    holder = client.jobs.enqueue(f"app:{function}", function, True).result(WAIT_S)
    later = client.jobs.enqueue(f"app:{function}", function, False)
    until(lambda: notes(f"{function}.queued"))
    Path(function).touch()
    assert (later.result(WAIT_S), notes(f"{function}.effects")) == (holder, ["paid"] * 2)


def test_a_job_waits_for_its_call_on_a_shared_thread_if_a_saga_has_retired_that_process(client: Client) -> None:
    job = client.jobs.enqueue("app:write_then_wait", "bystander")
    until(lambda: notes("bystander.runs"))
    client.jobs.enqueue("app:saga_reserved", "intruder").result(WAIT_S)
    assert notes("intruder.runs") == notes("bystander.runs")
    job.send("go")
    until(
        lambda: (
            "which still runs on a thread: 'write'" in z("jobs", "show", job.id).stdout or job.info().state == "done"
        )
    )
    Path("bystander").touch()
    assert job.result(WAIT_S) is True
    Path("intruder").touch()  # only now, since the retired process ends with the saga's step
    assert (len(notes("bystander.runs")), notes("bystander.effects")) == (1, ["paid"])


@pytest.mark.parametrize("function", ["pay_on_a_worker", "pay_overlapping"])
def test_a_lock_keeps_the_retry_of_a_job_without_compensations_from_paying_twice(client: Client, function: str) -> None:
    job = client.jobs.enqueue(f"app:{function}", function)
    until(lambda: len(notes(f"{function}.calls")) == 2)
    Path(function).touch()
    job.result(WAIT_S)
    assert (len(notes(f"{function}.runs")), notes(f"{function}.effects")) == (1, ["paid"])


@pytest.mark.parametrize("program", ["circuit breaker", "exclusive hook"])
def test_a_job_without_compensations_keeps_its_process_after_giving_up_on_a_call(
    client: Client, tmp_path: Path, program: str
) -> None:
    (tmp_path / "script.py").write_text(FALLING_BACK)
    subprocess.run([sys.executable, "script.py", program], cwd=tmp_path, timeout=WAIT_S, check=True)
    assert (len(notes(f"{tmp_path}/calls")), notes(f"{tmp_path}/starts")) == (2, [])


@pytest.mark.parametrize("overlap", ["1", "2"])
def test_a_retired_process_cleans_up_when_its_program_closes(client: Client, tmp_path: Path, overlap: str) -> None:
    (tmp_path / "script.py").write_text(CLOSING)
    command = [sys.executable, "script.py", overlap]
    ended = subprocess.run(command, cwd=tmp_path, text=True, capture_output=True, timeout=WAIT_S, check=False)
    assert (ended.returncode, "cut short" in ended.stderr) == (0, False), ended.stderr


def test_a_call_that_ends_soon_after_its_run_delays_no_result_and_costs_no_process(
    client: Client, tmp_path: Path
) -> None:
    (tmp_path / "script.py").write_text(SETTLING)
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, timeout=WAIT_S, check=True)
