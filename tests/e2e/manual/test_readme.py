"""The commands and programs in the manual run as they are printed, and so do the examples."""

from __future__ import annotations

import configparser
import doctest
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.manual.pages import ROOT, blocks, paste, programs, run

pytestmark = pytest.mark.medium

EXAMPLES = sorted((ROOT / "examples").glob("*.py"))
UNIT = ROOT / "examples" / "systemd" / "zcluster.service"
ZCLUSTER = [sys.executable, "-m", "zcluster"]
KILLS_A_WORKER = """
import signal

if __name__ == "__main__":
    with multiprocessing.Pool(1) as pool:
        try:
            pool.apply_async(signal.raise_signal, [signal.SIGKILL]).get(60)
        except Exception as error:
            print(type(error).__name__)
        print(pool.map(abs, [-1, -2]))
"""


TYPED = {
    **programs("docs/cluster.md"),
    **programs("docs/store.md"),
    **programs("docs/streams.md"),
    **programs("docs/jobs.md"),
    **programs("docs/workflows.md"),
    **programs("docs/map-reduce.md"),
    **programs("docs/actors-and-services.md"),
}
PROGRAMS = {
    **TYPED,
    **programs("docs/tasks.md"),
    **programs("docs/task-state.md"),
    "testing_1": blocks("docs/testing.md", "python")[-1],  # its other blocks are tests for pytest
    **programs("docs/messages.md"),
}


def shortened(commands: str) -> str:
    """Give each benchmark among the commands short steps, and each sweep few of them.

    There is no warm-up, because one of its requests could outlast such a step, which would then have measured nothing.
    """
    commands = re.sub(r"bench sweep( --callers-max \d+)?", "bench sweep --callers-max 16", commands)
    commands = re.sub(r" --duration \d+s", "", commands)
    return re.sub(r"zcluster bench \w+", r"\g<0> --duration 300ms --warmup 0", commands)


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that looks like a clone, with this environment on the PATH. Its clusters are stopped afterwards."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "zcluster").symlink_to(ROOT / "bin" / "zcluster")
    (tmp_path / ".venv").symlink_to(Path(sys.prefix))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    yield tmp_path
    subprocess.run([*ZCLUSTER, "-q", "--yes", "down", "--all", "--purge"], check=True)


@pytest.mark.parametrize("name", [name for name in PROGRAMS if name != "cluster_1"])
@pytest.mark.medium(guide="task-state.md")
def test_program_runs(name: str, tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(PROGRAMS[name])
    run(script, tmp_path)


def test_first_program_survives_its_leader(tmp_path: Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(TYPED["cluster_1"])
    assert run(script, tmp_path) == "b'hello'\n1024\n"


def test_pool_of_the_readme_survives_a_killed_worker(tmp_path: Path) -> None:
    (line,) = re.findall(r"`(import \S+ as multiprocessing)`", (ROOT / "README.md").read_text())
    script = tmp_path / "program.py"
    script.write_text(f"{line}\n{KILLS_A_WORKER}")
    done = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout) == (0, "WorkerDied\n[1, 2]\n"), done.stderr  # which has a notice of the loss


def test_programs_and_examples_pass_strict_type_checks(tmp_path: Path) -> None:
    session, mail = re.findall(r"<<'END'\n(.*?\n)END\n", (ROOT / "README.md").read_text(), re.DOTALL)
    wrong = "import zcluster\n\nzcluster.LocalClutser()\nzcluster.LocalCluster(engine='raf')\n"
    for name, source in (TYPED | {"session": session, "mail": mail, "wrong": wrong}).items():
        (tmp_path / f"{name}.py").write_text(source)
    checked = map(str, [*tmp_path.glob("*.py"), *EXAMPLES])
    command = [sys.executable, "-E", "-m", "mypy", "--no-error-summary", "--hide-error-context", *checked]
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert done.stderr == ""
    errors = re.findall(r"(\w+\.py:\d+): error: .*\[([\w-]+)\]", done.stdout)
    assert errors == [("wrong.py:3", "attr-defined"), ("wrong.py:4", "arg-type")], done.stdout


def test_tutorial_prints_what_it_shows(clone: Path) -> None:
    steps: list[tuple[str, str]] = []
    for language, block in re.findall(r"```(\w+)\n(.*?)```", (ROOT / "docs/tutorial.md").read_text(), re.DOTALL):
        if language == "python":  # its first line names its file
            steps.append((f"printf %s {shlex.quote(block)} > {block.splitlines()[0].removeprefix('# ')}", ""))
        else:
            steps += re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", block, re.MULTILINE)

    output, failed = paste([f"{command}; printf '\\0'" for command, _ in steps], clone)

    assert failed == [], output
    for (command, shown), printed in zip(steps, output.split("\0")[:-1], strict=True):
        matches = doctest.OutputChecker().check_output(shown.strip(), printed.strip(), doctest.ELLIPSIS)
        assert matches, f"$ {command}\n{printed}"


def test_commands_can_be_pasted_one_after_the_other(clone: Path) -> None:
    """All but the commands that wait for a person or need lost data."""
    manage, wipe, _ = blocks("docs/operations.md", "sh")
    backup, *_ = blocks("docs/backup.md", "sh")
    faults, _ = blocks("docs/testing.md", "sh")
    faults = faults.replace("--every 5s --for 1m", "--every 1s --for 1s --rate 100")
    set_up, session, job = blocks("README.md", "sh")
    demo, _ = set_up.splitlines()  # .ci/newcomer runs the other line, `bin/test`

    output, failed = paste([demo, shortened(session), job, manage, backup, wipe, faults], clone)

    assert failed == ["zcluster status"] * 2, output  # its exit code reports the injected fault
    assert "the power is cut" in output
    assert "\nsent to ada in attempt 2\n" in output
    assert "paxos · durability buffered" in output
    assert "\n1024\n" in output
    assert "<svg" in (clone / "plot.svg").read_text()


def test_stale_read_of_the_testing_guide_is_stale(clone: Path) -> None:
    _, stale = blocks("docs/testing.md", "sh")

    output, failed = paste([re.sub(r"(zcluster get [^#]*)#.*", r'echo "read $(\1)"', stale)], clone)

    assert failed == [], output
    assert re.findall(r"(?m)^read (.*)", output) == re.findall(r"zcluster get .*# (.*)", stale) == ["10", "12"]


def test_tour_of_a_cluster_shows_each_part(clone: Path) -> None:
    output, failed = paste([shortened(block) for block in blocks("docs/cluster.md", "sh")], clone)

    assert failed == [], output
    assert "5/5 up" in output
    assert "the power is cut" in output and "receipt" not in output
    assert "2432902008176640000\n" in output
    assert "wrote a checkpoint" in output
    assert "paxos n=3 · durability buffered" in output
    (turns,) = re.findall(r"^\[\d(?:, \d){5}\]$", output, re.MULTILINE)
    assert sorted(json.loads(turns)) == [0, 0, 1, 1, 2, 2]
    assert "<svg" in (clone / "plot.svg").read_text()


def test_systemd_unit_starts_reloads_and_stops_the_cluster(clone: Path) -> None:
    """Run the unit's commands in the order in which systemd runs them."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(UNIT.read_text().replace("%h/env", sys.prefix))
    start, ready, reload = (shlex.split(unit["Service"][key]) for key in ("ExecStart", "ExecStartPost", "ExecReload"))
    (clone / "zcluster.toml").write_text("nodes = 1\nworkers = 0\n")

    with subprocess.Popen(start, cwd=clone, stdout=subprocess.DEVNULL) as main:
        try:
            for command in (ready, [*ZCLUSTER, "put", "key", "value"], reload, [*ZCLUSTER, "get", "key"]):
                subprocess.run(command, cwd=clone, check=True, timeout=120)
            assert main.poll() is None
        finally:
            main.terminate()  # KillMode=mixed signals only this process
    assert main.returncode == 0
    assert subprocess.run([*ZCLUSTER, "status"], check=False).returncode == 3


def test_every_example_is_listed() -> None:
    listed = re.findall(r"^\| `(.*?\.py)`", (ROOT / "examples" / "README.md").read_text(), re.MULTILINE)
    papers = [f"papers/{test.name}" for test in (ROOT / "examples" / "papers").glob("*.py")]
    assert sorted(listed) == sorted([*papers, *(example.name for example in EXAMPLES)])


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: str(example.stem))
def test_example_runs(example: Path, tmp_path: Path) -> None:
    assert run(example, tmp_path)
