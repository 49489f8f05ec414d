"""Large arguments and results arrive intact through shared files, and the files are removed afterwards."""

from __future__ import annotations

import asyncio
import ctypes
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.tasks.large_values import Block, change, matching, shared_directory
from tests.integration.tasks.links import link_of
from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.polling import eventually
from tests.skips import linux_only
from zcluster.config import load_spec
from zcluster.host import platform
from zcluster.tasks import shared_files, slots
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.protocol import REFERENCE, SHARED_FILES
from zcluster.tasks.shared_files import ClientFiles, RunnerFiles
from zcluster.transport.liveness import start_ticks

CLIENT = 0xC1
LARGE = [b"pickle", b"x" * 2_000_000]
DATA = [b"pickle", b"x" * 100_000, b"", b"y" * 70_001]


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """That of a cluster, as its router makes it."""
    found = tmp_path / "shared"
    found.mkdir(mode=0o700)
    monkeypatch.setattr(shared_files, "_shared_directories", lambda cluster, sockets: (str(found), "/nowhere"))
    return found


@pytest.fixture
def client(directory: Path) -> Iterator[ClientFiles]:
    found = ClientFiles(CLIENT)
    found.open("", "")
    yield found
    found.close()
    assert not os.listdir(directory)


def files(directory: Path) -> list[str]:
    return sorted(path.name for path in matching(directory, "*/*"))


def test_arguments_are_private_and_the_same_at_each_run(client: ClientFiles, directory: Path) -> None:
    payload, lent = client.lend(DATA)
    assert client.flag == SHARED_FILES
    assert payload.startswith(REFERENCE)
    assert lent == []
    runner = RunnerFiles("", "").of(CLIENT, 1)
    first = runner.take(payload)
    assert list(map(bytes, first)) == DATA
    first[1][:3] = b"abc"
    assert list(map(bytes, runner.take(payload))) == DATA
    del lent
    client.sweep({1: None})
    assert files(directory) == []
    assert bytes(first[1][:4]) == b"abcx"


def test_a_result_is_removed_with_the_data(client: ClientFiles, directory: Path) -> None:
    reference = RunnerFiles("", "").of(CLIENT, 7).keep(DATA)
    assert reference is not None
    assert files(directory) == [f"r7.{os.getpid()}.1"]
    found = client.take(reference)
    assert list(map(bytes, found)) == DATA
    found[3][0] = 1
    found.clear()
    assert files(directory) == []


def inodes(directory: Path) -> set[int]:
    return {path.stat().st_ino for path in matching(directory, "*/*")}


@linux_only("file leases")
def test_memory_is_used_again_once_nobody_has_the_data(client: ClientFiles, directory: Path) -> None:
    runner = RunnerFiles("", "").of(CLIENT, 1)
    payload, lent = client.lend(LARGE)
    before = inodes(directory)
    held = runner.take(payload)
    del lent
    other, lent = client.lend([b"z" * 2_000_000])
    assert inodes(directory).isdisjoint(before)
    assert list(map(bytes, held)) == LARGE
    before = inodes(directory)
    del lent
    reference = runner.keep([b"w" * 1_500_000])
    assert reference is not None
    assert inodes(directory) == before
    with pytest.raises(FileNotFoundError):
        runner.take(other)
    assert bytes(client.take(reference)[0]) == b"w" * 1_500_000
    assert inodes(directory) == before
    client.sweep({1: None})
    assert files(directory) == []


def test_only_one_client_reuses_an_adopted_file(client: ClientFiles, directory: Path) -> None:
    other = ClientFiles(CLIENT + 1)
    other.open("", "")
    other.sweep({1: None})  # it has a task in flight, so it keeps spares
    result = client.take(RunnerFiles("", "").of(CLIENT, 1).keep(LARGE))
    adopted = other.adopt(result)
    del result, adopted
    first = RunnerFiles("", "").of(CLIENT, 2).keep([b"1" * 2_000_000])
    RunnerFiles("", "").of(CLIENT + 1, 1).keep([b"2" * 2_000_000])
    assert bytes(client.take(first)[0][:1]) == b"1"
    other.close()


def test_no_descriptor_is_kept(client: ClientFiles) -> None:
    before = len(os.listdir("/dev/fd"))
    kept = [client.lend(DATA) for _ in range(10)]
    runner = RunnerFiles("", "").of(CLIENT, 1)
    mapped = [runner.take(payload) for payload, _ in kept]
    assert len(os.listdir("/dev/fd")) == before
    assert len(mapped) == 10


def test_without_room_data_go_through_the_sockets(client: ClientFiles, directory: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (50_000, hard))
    try:
        payload, lent = client.lend(DATA)
        assert RunnerFiles("", "").of(CLIENT, 1).keep(DATA) is None
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert (payload, lent) == (b"", DATA)
    assert files(directory) == []


def test_a_file_system_is_never_filled(client: ClientFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    free = os.statvfs("/tmp")
    monkeypatch.setattr(os, "fstatvfs", lambda _: free)
    monkeypatch.setattr(shared_files, "SPARED", 1)  # all of it is to stay free
    assert client.lend(DATA)[0] == b""


def test_a_directory_that_others_can_write_to_is_not_used(directory: Path) -> None:
    directory.chmod(0o755)
    found = ClientFiles(CLIENT)
    found.open("", "")
    assert found.flag == 0
    assert found.lend(DATA) == (b"", DATA)


def test_results_of_ended_tasks_are_swept(client: ClientFiles, directory: Path) -> None:
    runner = RunnerFiles("", "")
    for number in (7, 8):
        runner.of(CLIENT, number).keep(DATA)
    _, lent = client.lend(DATA)
    client.sweep({8: None})
    assert files(directory) == ["a1", f"r8.{os.getpid()}.2"]
    del lent


def test_arguments_survive_the_removal_of_all_files(client: ClientFiles, directory: Path) -> None:
    """As when a cluster is stopped while a program has tasks there, and started again."""
    payload, buffers = client.lend(DATA)
    assert client.renew(payload, buffers) == (payload, buffers)
    for path in matching(directory, "*/*"):
        path.unlink()
    payload, buffers = client.renew(payload, buffers)
    assert list(map(bytes, RunnerFiles("", "").of(CLIENT, 1).take(payload))) == DATA


def test_what_dead_clients_leave_is_swept(client: ClientFiles, directory: Path) -> None:
    script = (
        "import os; from zcluster.host import platform; print(os.getpid(), platform.read_stat(os.getpid()).start_ticks)"
    )
    pid, ticks = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    ).stdout.split()
    for name in (f"1.{pid}.{ticks}", f"2.{os.getpid()}.1", f"3.{os.getpid()}.{start_ticks(os.getpid())}", "a.b", "c"):
        (directory / name).mkdir()
        (directory / name / "a1").write_bytes(b"data")
    shared_files.sweep("", "", {2})
    left = {path.name for path in directory.iterdir()}
    assert f"1.{pid}.{ticks}" not in left
    assert len(left) == 5
    shared_files.sweep("", "", ())
    assert f"2.{os.getpid()}.1" not in os.listdir(directory)
    for path in [*directory.glob("[3ac].*"), directory / "c"]:
        (path / "a1").unlink()
        path.rmdir()


def test_a_forked_child_leaves_files_alone(client: ClientFiles, directory: Path) -> None:
    _, lent = client.lend(DATA)
    client.sweep({})  # from now on, a released file is removed at once
    pid = os.fork()
    if not pid:
        del lent
        os._exit(0)
    os.waitpid(pid, 0)
    assert files(directory) == ["a1"]


def test_data_on_the_way_are_counted(client: ClientFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_files, "LENT_BYTES_MAX", 300_000)
    lent = [client.lend(DATA)]
    assert not client.is_much(4, 2)
    lent.append(client.lend(DATA))
    assert client.is_much(4, 2)
    assert not client.is_much(3, 2)
    lent.pop()
    assert not client.is_much(4, 2)


# -- slots ------------------------------------------------------------------------------------------------------------
OTHER = [b"another pickle", b"z" * 80_000]


@pytest.fixture
def created(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the new files. Inodes would not show them: a file system may use their numbers again."""
    sizes: list[int] = []
    monkeypatch.setattr(platform, "reserve", lambda file, size: sizes.append(size))
    return sizes


@linux_only("file leases")
def test_a_slot_is_reused_while_a_task_keeps_its_arguments(client: ClientFiles, created: list[int]) -> None:
    runner = RunnerFiles("", "").of(CLIENT, 1)
    payload, lent = client.lend(OTHER)
    kept = runner.take(payload)
    del lent
    for parts in (DATA, OTHER, DATA):
        payload, lent = client.lend(parts)
        assert runner.take(payload) == runner.take(payload) == parts
        del lent
    assert kept == OTHER
    assert len(created) == 1


def test_a_slot_that_a_reader_has_mapped_is_not_reused(client: ClientFiles) -> None:
    _, lent = client.lend(DATA)
    kept = shared_files.map_path(lent.path, lent.sizes)
    del lent
    client.lend(OTHER)
    assert kept == DATA


def test_a_late_run_never_reads_other_arguments(client: ClientFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel has found the file by its old name, and opens it only after the client has reused it."""
    payload, lent = client.lend(DATA)
    del lent
    _, lent = client.lend(OTHER)
    real_open = os.open
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", lambda path, flags: real_open(lent.path, flags))
        with pytest.raises(FileNotFoundError):
            RunnerFiles("", "").of(CLIENT, 1).take(payload)


def test_a_slot_is_reused_while_the_program_keeps_its_result(client: ClientFiles, created: list[int]) -> None:
    runner = RunnerFiles("", "")
    kept = client.take_once(runner.of(CLIENT, 1).keep(DATA), 1)
    number = 1 + slots.RESULT_SLOTS
    assert client.take_once(runner.of(CLIENT, number).keep(OTHER), number) == OTHER
    assert kept == DATA
    assert len(created) == 1


def test_copies_from_slots_are_aligned_for_vector_instructions(client: ClientFiles) -> None:
    parts = [b"pickle", *(bytes([number]) * (4000 + 16 * number) for number in range(1, 20))]
    runner = RunnerFiles("", "").of(CLIENT, 1)
    payload, _lent = client.lend(parts)
    for copies in (runner.take(payload), client.take_once(runner.keep(parts), 1)):
        assert copies == parts
        assert {ctypes.addressof(ctypes.c_char.from_buffer(copy)) % 64 for copy in copies[1:]} == {0}


def test_a_late_run_never_overwrites_another_result(client: ClientFiles) -> None:
    runner = RunnerFiles("", "")
    client.take_once(runner.of(CLIENT, 1).keep(DATA), 1)
    number = 1 + slots.RESULT_SLOTS
    reference = runner.of(CLIENT, number).keep(OTHER)
    runner.of(CLIENT, 1).keep(DATA)
    assert client.take_once(reference, number) == OTHER


def test_no_program_gets_the_slot_of_another(client: ClientFiles, created: list[int]) -> None:
    other = ClientFiles(CLIENT + 1)
    other.open("", "")
    runner = RunnerFiles("", "")
    for identity, own in ((CLIENT, client), (CLIENT + 1, other)):
        own.lend(DATA)
        own.take_once(runner.of(identity, 1).keep(DATA), 1)
    other.close()
    assert len(created) == 4


def test_slots_are_bounded_and_given_back(
    client: ClientFiles, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "ARGUMENT_SLOTS", 3)
    monkeypatch.setattr(slots, "RESULT_SLOTS", 2)
    lent = [client.lend(DATA)[1] for _ in range(8)]
    assert sum(type(one.read()[1]) is bytes for one in lent) == 3
    references = [RunnerFiles("", "").of(CLIENT, number).keep(DATA) for number in range(8)]
    for number, reference in enumerate(references):
        client.take_once(reference, number)
    del lent[1:]
    assert len(files(directory)) <= 1 + 3 + 2
    RunnerFiles("", "").of(CLIENT, 8).keep(DATA)  # its runner is killed before it answers
    client.sweep({})
    assert files(directory) == ["a1"]
    lent.clear()
    assert files(directory) == []


# -- with processes ---------------------------------------------------------------------------------------------------


def die_once(block: Block, seen: str) -> tuple[bytes, Block]:
    found = change(block)
    if not os.path.exists(seen):
        Path(seen).touch()
        os.kill(os.getpid(), signal.SIGKILL)
    return found


def wait_until_empty(directory: Path) -> None:
    for attempt in eventually():
        with attempt:
            assert not files(directory)


def test_there_and_back(shared: Processes) -> None:
    data = bytearray(b"x" * 1_000_000)
    with TaskPool(shared.spec) as pool:
        for _ in range(3):
            before, block = pool.submit(change, Block(data)).result()
            assert before == b"xxx"
            assert bytes(block.data[:5]) == b"abcxx"
            block.data[0] = 0
        assert data[:3] == b"xxx"
        assert pool.submit(bytes.__add__, bytes(data), b"y").result() == data + b"y"
        assert [len(one) for one in pool.map(bytes, [data] * 5)] == [1_000_000] * 5
        wait_until_empty(shared_directory(shared))


def test_a_task_that_runs_again_gets_the_original_data(shared: Processes, tmp_path: Path) -> None:
    with TaskPool(shared.spec) as pool:
        before, block = pool.submit(die_once, Block(bytearray(b"x" * 1_000_000)), str(tmp_path / "seen")).result()
        assert (before, bytes(block.data[:4])) == (b"xxx", b"abcx")


def test_a_map_of_medium_values_survives_a_death_and_leaves_no_file(shared: Processes, tmp_path: Path) -> None:
    blocks = [Block(bytearray([number]) * 70_000) for number in range(80)]
    with TaskPool(shared.spec) as pool:
        pool.submit(int).result()  # it connects
        results = list(pool.map(die_once, blocks, [str(tmp_path / "seen")] * 80, chunksize=1))
        wait_until_empty(shared_directory(shared))
    for sent, (before, block) in zip(blocks, results, strict=True):
        assert before + block.data[3:] == sent.data
        assert type(block.data.obj) is bytearray  # a copy, so its slot was free at once


CLIENT_THAT_STAYS = """
import sys, time, zcluster
from zcluster.config import load_spec
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.pool import TaskPool
pool = TaskPool(load_spec(sys.argv[1]))
pool.submit(int).result()  # before it is connected, large arguments take no files
futures = [pool.submit(lambda data: time.sleep(600), bytes(1_000_000)) for _ in range(4)]
print("ready", flush=True)
futures[0].result()
"""


def test_a_killed_program_leaves_nothing(tmp_path: Path, short_directory: str) -> None:
    with Processes(tmp_path / "c", f"{short_directory}/s", workers=1) as processes:
        processes.wait_status(lambda status: len(status["workers"]) == 1)
        directory = shared_directory(processes)
        command = [sys.executable, "-c", CLIENT_THAT_STAYS, processes.spec.directory]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as client:
            assert client.stdout is not None
            assert client.stdout.readline() == b"ready\n"
            assert len(files(directory)) == 4
            processes.kill(processes.router)
            client.kill()
            client.wait()
            assert len(files(directory)) == 4
            processes.start_router()
            wait_until_empty(directory)


def test_clusters_without_shared_files(tmp_path: Path, short_directory: str) -> None:
    """A program in a container may not see the directory."""
    with Processes(tmp_path / "c", f"{short_directory}/s", workers=1) as processes:
        processes.wait_status(lambda status: len(status["workers"]) == 1)
        shared_directory(processes).rmdir()
        with TaskPool(processes.spec) as pool:
            before, block = pool.submit(change, Block(bytearray(b"x" * 1_000_000))).result()
            assert (before, bytes(block.data[:4])) == (b"xxx", b"abcx")


def test_submit_waits_while_much_is_on_the_way(
    shared: Processes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_files, "LENT_BYTES_MAX", 1_000_000)
    with TaskPool(shared.spec) as pool:
        most = 0
        futures = []
        for _ in range(40):
            futures.append(pool.submit(len, bytes(200_000)))
            most = max(most, sum(link_of(pool).files.lent.values()))
        assert [future.result() for future in futures] == [200_000] * 40
        assert most < 1_300_000


def submit_much(directory: str) -> int:
    """In a task: with a single worker nobody else runs these."""
    shared_files.LENT_BYTES_MAX = 1_000_000  # type: ignore[misc]
    with TaskPool(load_spec(directory)) as pool:
        return sum(future.result() for future in [pool.submit(len, bytes(200_000)) for _ in range(20)])


def test_a_task_that_submits_much_does_not_wait_for_itself(tmp_path: Path, short_directory: str) -> None:
    with Processes(tmp_path / "c", f"{short_directory}/s", workers=1) as processes:
        processes.wait_status(lambda status: len(status["workers"]) == 1)
        with TaskPool(processes.spec) as pool:
            assert pool.submit(submit_much, processes.spec.directory).result(TIMEOUT_S) == 4_000_000


def test_coroutines_wait_while_much_is_on_the_way(shared: Processes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_files, "LENT_BYTES_MAX", 1_000_000)
    most = 0

    async def submit(tasks: AsyncTasks) -> int:
        nonlocal most
        found = asyncio.ensure_future(tasks.submit(len, bytes(200_000)))
        await asyncio.sleep(0)
        most = max(most, sum(link_of(tasks).files.lent.values()))
        return await found

    async def run() -> list[int]:
        tasks = AsyncTasks(shared.spec)
        try:
            return await asyncio.gather(*(submit(tasks) for _ in range(40)))
        finally:
            tasks.close()

    assert asyncio.run(run()) == [200_000] * 40
    assert most < 1_300_000


def test_a_program_that_ends_with_data_on_the_way_leaves_no_file(shared: Processes) -> None:
    script = CLIENT_THAT_STAYS.replace("futures[0].result()", "sys.modules['__main__'].kept = futures")
    command = [sys.executable, "-c", script, shared.spec.directory]
    ended = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=True)
    assert ended.stderr.count(b"\n") == 1
    assert b"unfinished tasks were dropped" in ended.stderr
    wait_until_empty(shared_directory(shared))
