"""An out-of-memory kill is distinguished from other deaths. Ordinary files stand in for the kernel's."""

from __future__ import annotations

import errno
import os
import signal
from pathlib import Path

import pytest
import zmq

from zcluster.base.problems import OUT_OF_MEMORY, Failure
from zcluster.errors import StorageError
from zcluster.node.memory_exit import lacks_memory
from zcluster.supervisor.oom import DYING, SAMPLE_EVERY, MemorySamples
from zcluster.supervisor.restart import EXIT_MEMORY, Evidence, memory_failure

PID = os.getpid()
COUNTERS = {
    "0::/app": "sys/fs/cgroup/app/memory.events",
    "4:memory:/app\n0::/": "sys/fs/cgroup/memory/app/memory.oom_control",
    "0::/elsewhere": "proc/vmstat",
}


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text + "\n")


@pytest.mark.parametrize("cgroup", COUNTERS)
@pytest.mark.parametrize(
    ("sampled", "dies_after", "verdict"), [(False, 0, True), (True, 1, True), (True, DYING, False)]
)
def test_only_a_recent_kill_is_evidence(
    tmp_path: Path, cgroup: str, sampled: bool, dies_after: int, verdict: bool
) -> None:
    write(tmp_path / f"proc/{PID}/cgroup", cgroup)
    write(tmp_path / COUNTERS[cgroup], "oom_kill_disable 0\noom_kill 4")
    samples = MemorySamples(tmp_path)
    samples.add(PID, 0)
    write(tmp_path / COUNTERS[cgroup], "oom_kill_disable 0\noom_kill 5")
    if sampled:
        samples.sample(SAMPLE_EVERY)
    assert samples.remove(PID, SAMPLE_EVERY + dies_after).oom_kill is verdict


def test_kill_in_another_cgroup_is_no_evidence(tmp_path: Path) -> None:
    write(tmp_path / f"proc/{PID}/cgroup", "0::/app")
    write(tmp_path / COUNTERS["0::/app"], "oom_kill 0")
    samples = MemorySamples(tmp_path)
    samples.add(PID, 0)
    write(tmp_path / "proc/vmstat", "oom_kill 9")
    assert samples.remove(PID, 1) == Evidence()


@pytest.mark.parametrize(
    ("code", "last_words", "evidence"),
    [
        (EXIT_MEMORY, "", Evidence()),
        (-signal.SIGKILL, "", Evidence(oom_kill=True)),
        (None, "", Evidence(oom_kill=True)),
        (-signal.SIGSEGV, "", Evidence(near_limit=True)),
        (-signal.SIGABRT, "what():  std::bad_alloc", Evidence()),
        (1, "MemoryError", Evidence()),
    ],
)
def test_death_needs_evidence_to_count_as_lack_of_memory(code: int | None, last_words: str, evidence: Evidence) -> None:
    assert Failure.parse(memory_failure(code, last_words, evidence) or "").code == OUT_OF_MEMORY
    assert code == EXIT_MEMORY or memory_failure(code, "", Evidence()) is None


def test_failed_allocation_is_recognized_behind_other_errors() -> None:
    wrapped = StorageError("the log writer failed")
    wrapped.__cause__ = MemoryError()
    assert lacks_memory(wrapped) and lacks_memory(zmq.ZMQError(errno.ENOMEM))
    assert not lacks_memory(OSError(errno.EIO, "")) and not lacks_memory(RuntimeError("a bug"))


def test_a_system_that_counts_no_kills_gives_no_evidence(tmp_path: Path) -> None:
    samples = MemorySamples(tmp_path)
    samples.add(PID, 0)
    write(tmp_path / "proc/vmstat", "pgfault 9")
    samples.sample(SAMPLE_EVERY)
    assert samples.remove(PID, SAMPLE_EVERY) == Evidence()
