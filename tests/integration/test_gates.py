"""Each static check fails on a planted violation and passes on clean code."""

from __future__ import annotations

import doctest
import importlib
import importlib.machinery
import importlib.util
import inspect
import json
import os
import pkgutil
import re
import shutil
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path
from types import SimpleNamespace

import pytest

import zcluster
from tests.bin_scripts import ROOT, load_script

pytestmark = pytest.mark.medium

FORBIDDEN = ROOT / "bin" / "checks" / "forbidden.py"
EXTRAS = (
    *("asgiref", "distributed", "django", "google", "grpc", "httptools", "joblib", "nats", "ray"),
    *("python_multipart", "sqlalchemy", "starlette", "uvloop"),
)


def run_check(script: Path, root: Path) -> tuple[int, str]:
    done = subprocess.run(
        [sys.executable, str(script), "zcluster"], cwd=root, capture_output=True, text=True, check=False
    )
    assert done.stderr == ""
    return done.returncode, done.stdout


def plant(root: Path, name: str, text: str) -> None:
    path = root / "zcluster" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ('"""Read it. Raises: OSError."""\n', "1: a section runs on"),
        ('"""Read it.\n    Raises:\n        OSError: It is missing.\n"""\n', "2: a section runs on"),
        ('"""Read it.\n\nRaises:\n    InvalidInput: The input is invalid.\n"""\n', "4: this only restates"),
        ("import random\nx = random.random()\n", "random.random uses global state"),
        ("x = 1  # TO" + "DO later\n", "finish it or file an issue"),
        ('"""Module.\n\nFIX' + 'ME: all of it.\n"""\n', "finish it or file an issue"),
    ],
)
def test_forbidden_things_are_found(tmp_path: Path, text: str, complaint: str) -> None:
    plant(tmp_path, "node/a.py", text)
    code, output = run_check(FORBIDDEN, tmp_path)
    assert code == 1
    assert output.startswith("zcluster/node/a.py:")
    assert complaint in output


@pytest.mark.parametrize(
    ("file", "text", "rules"),
    [
        ("zcluster/node/a.py", "print('x')\n", ["T201"]),
        ("zcluster/cli/a.py", "print('x')\n", []),
        ("tests/a.py", "breakpoint()\n", ["T100"]),
        ("tests/a.py", "x = 1  # TODO later\n", ["FIX002"]),
        pytest.param("tests/a.py", "def f():\n" + "    f()\n" * 70, ["PLR0915"], id="long-function"),
    ],
)
def test_ruff_finds_debug_output_notes_for_later_and_long_functions(file: str, text: str, rules: list[str]) -> None:
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", f"--stdin-filename={file}", "--output-format=json"]
    done = subprocess.run(command, cwd=ROOT, input=text, capture_output=True, text=True, check=False)
    assert [problem["code"] for problem in json.loads(done.stdout)] == rules


def test_forbidden_leaves_seeded_randomness_alone(tmp_path: Path) -> None:
    plant(tmp_path, "node/b.py", "import random\ngenerator = random.Random(7)\nx = generator.random()\n")
    assert run_check(FORBIDDEN, tmp_path) == (0, "")


def test_help_of_the_tests_needs_no_set_up_and_lists_every_setting(tmp_path: Path) -> None:
    script = tmp_path / "bin" / "test"  # beside nothing that it could set up with
    script.parent.mkdir()
    shutil.copy(ROOT / "bin" / "test", script)
    done = subprocess.run([sys.executable, str(script), "--help"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    read = re.compile(r"environ(?:\.get\(|\[)\"(ZCLUSTER_TEST_[A-Z]+)\"")
    settings = {name for path in (ROOT / "tests").rglob("*.py") for name in read.findall(path.read_text())}
    settings.remove("ZCLUSTER_TEST_DYING")  # which the tests set for the processes they start
    settings.remove("ZCLUSTER_TEST_MACHINE")  # likewise
    assert len(settings) >= 4
    assert settings <= set(re.findall(r"^    (ZCLUSTER_TEST_[A-Z]+)=", done.stdout, re.MULTILINE))


CI_STAGES = {
    "newcomer": "newcomer",
    "static": "check --no-tests",
    "bytecode": "test --size=medium --collect-only*",
    "newest": "check-packages wheel",
    "released": "released-programs",
    "computing": "test --size=medium tests/sim tests/crash tests/unit * fail",
    "rest": "test --size=medium --ignore=tests/sim --ignore=tests/crash --ignore=tests/unit * fail",
}
"""A pattern for each stage's call, as the stand-ins of `run_ci` note it."""
ALL_STAGES = {name: call.replace("medium", "large") for name, call in CI_STAGES.items()} | {
    "newest": "check-packages wheel git uv",
    "downloads": "test --libraries --collect-only*",
    "docs": "docs",
    "libraries": "test --libraries fail",
    "python": "newcomer --size=medium *",
    "portable": "test --portable --size=medium tests/e2e * hidden",
    "differential": "differential --quick --conda",
}
STAND_IN = """
call=$(echo "${0##*/}" "$@" $HIDDEN $ZCLUSTER_TEST_SKIPS)
echo "$call" >>calls
case $call in $FAILING) echo "1 failed in 1s"; exit 3 ;; esac
echo "1 passed in 1s"
"""


def run_ci(root: Path, *arguments: str, failing: str = "") -> tuple[int, list[str], list[str]]:
    """Run .ci/run with stand-ins for all that it calls. Returns its exit code, its lines, and the calls."""
    scripts = {
        ".ci/install": "echo /bin/sh",  # the real one changes the machine. The shell stands in for Python
        ".ci/without-optional": 'HIDDEN=hidden exec "$@"',
        ".ci/newcomer": STAND_IN,
    }
    for name in ("test", "check", "check-packages", "docs", "differential", "released-programs"):
        scripts[f"bin/{name}"] = STAND_IN
    for name, text in scripts.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(f"#!/bin/sh\n{text}\n")
        (root / name).chmod(0o755)
    command = [shutil.copy(ROOT / ".ci" / "run", root / ".ci"), *arguments]
    done = subprocess.run(command, env=os.environ | {"FAILING": failing}, capture_output=True, text=True, check=False)
    assert done.stderr == ""
    return done.returncode, done.stdout.splitlines(), (root / "calls").read_text().splitlines()


@pytest.mark.parametrize(
    ("options", "failing"),
    [*(("", name) for name in ["none", *CI_STAGES]), *(("--all", name) for name in ["none", *ALL_STAGES])],
)
def test_ci_runs_and_times_every_stage_and_fails_with_any(tmp_path: Path, options: str, failing: str) -> None:
    stages = ALL_STAGES if options else CI_STAGES
    code, lines, calls = run_ci(tmp_path, *options.split(), failing=stages.get(failing, ""))
    order = [name for call in calls for name, pattern in stages.items() if fnmatch(call, pattern)]
    assert sorted(order) == sorted(stages) and len(calls) == len(stages)
    assert sorted(ALL_STAGES) == sorted(re.findall(r"stage_(\w+)\(", (ROOT / ".ci/run").read_text()))
    assert order.index("newcomer") < order.index("computing") < order.index("rest")
    verdicts = dict(re.findall(r"^(\w+) +(ok|FAILED) +\d+ s", "\n".join(lines), re.MULTILINE))
    assert verdicts == {name: "FAILED" if name == failing else "ok" for name in stages}
    endings = {"none": (0, "1 passed in 1s"), "rest": (3, "1 failed in 1s")}
    assert (code, lines[-1]) == endings.get(failing, (1, f".ci/run: failed: {failing}; see the lines above"))


@pytest.mark.parametrize(
    ("arguments", "call"),
    [
        ("docs", "docs"),
        ("libraries -k x", "test --libraries -k x fail"),
        ("--all newest", "check-packages wheel git uv"),
        ("-k x", "test -k x fail"),
    ],
)
def test_ci_runs_one_stage_or_chosen_tests(tmp_path: Path, arguments: str, call: str) -> None:
    assert run_ci(tmp_path, *arguments.split(), failing="*") == (3, ["1 failed in 1s"], [call])


def test_ci_installs_system_packages_in_one_script_only() -> None:
    """A test runs `.ci/run`, with a stand-in for `.ci/install`."""
    assert "apt-get" not in (ROOT / ".ci" / "run").read_text()


def test_ci_hides_every_optional_program_from_the_newcomers_tests(tmp_path: Path) -> None:
    for name in ("etcd", "nats-server", "chromium", "chromedriver", "python3.13"):
        (tmp_path / name).write_text("#!/bin/sh\necho 3.13\n")
        (tmp_path / name).chmod(0o755)
    probe = (
        "from tests.adapters.conftest import ETCD, NATS; from tests.e2e.browser import BROWSER, DRIVER\n"
        "from tests.bin_scripts import load_script\n"
        "print(sum(map(bool, [ETCD, NATS, BROWSER, DRIVER, load_script('differential').find_python('3.13')])))"
    )
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    found = [
        subprocess.check_output([*prefix, sys.executable, "-c", probe], cwd=ROOT, env=environment, text=True)
        for prefix in ([], [ROOT / ".ci" / "without-optional", sys.executable])
    ]
    assert found == ["5\n", "0\n"]


def test_each_given_python_is_tried_and_a_missing_micromamba_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    versions = {"new": "3.15.1", "one": "3.14.3", "other": "3.14.3", "free": "3.14.4t", "old": "3.13.9"}
    for name, version in versions.items():
        (tmp_path / name).write_text(f"#!/bin/sh\necho {version}\n")
        (tmp_path / name).chmod(0o755)
    choose = load_script("differential").choose_pythons
    monkeypatch.setenv("PATH", str(tmp_path))
    chosen = choose(["new", "one", "other", "free"], True)
    assert [python.name for python in chosen] == ["3.14.3", "3.14.3+", "3.14.4t", "3.15.1"]
    assert "micromamba is not installed" in capsys.readouterr().out
    shutil.copy(tmp_path / "new", tmp_path / "micromamba")
    assert [python.name for python in choose(["free"], True)] == ["3.14.4t", "conda-3.15"]
    with pytest.raises(SystemExit, match="old is not a Python"):
        choose(["old"], False)


def test_the_libraries_say_how_to_get_micromamba(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = load_script("test")
    monkeypatch.syspath_prepend(ROOT / "bin")
    monkeypatch.setattr(script, "LIBRARIES", tmp_path / "libraries")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SystemExit, match=r"micromamba is not on PATH.*brew install micromamba"):
        script.install_libraries()


@pytest.mark.parametrize(
    ("arguments", "kind", "size"),
    [
        ("", "--test", "small"),
        ("--delays", "--test", "small"),
        ("--portable", "--dev", "small"),
        ("--size=medium", "--dev", "medium"),
        ("tests/e2e/cli", "--dev", None),
        ("--computing", "--dev", None),
        ("--all", "--dev", None),
    ],
)
def test_only_the_plain_run_does_without_the_development_tools(
    tmp_path: Path, arguments: str, kind: str, size: str | None
) -> None:
    done = run_bin_test(tmp_path, 'echo "$@"', *arguments.split())
    assert (done.returncode, done.stderr) == (0, kind)
    assert ("static checks" in done.stdout) == (arguments == "--all")
    assert set(re.findall(r"--size=(\w+)", done.stdout)) == ({size} if size else set())
    assert ("tests/sim" in done.stdout) == (arguments == "--computing")


def run_bin_test(root: Path, python: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a copy of bin/test, for which the shell's commands in `python` stand in for pytest."""
    (root / "bin").mkdir(exist_ok=True)
    script = shutil.copy(ROOT / "bin" / "test", root / "bin")
    (root / "python").write_text(f"#!/bin/sh\n{python}\n")
    (root / "python").chmod(0o755)
    (root / "bin" / "setup-venv").write_text(f"import sys; sys.stderr.write(sys.argv[1]); print('{root}/python')")
    (root / "bin" / "check").write_text("print('static checks')")
    return subprocess.run([sys.executable, script, *arguments], capture_output=True, text=True, check=False)


def test_the_output_of_the_last_failure_is_kept_and_nothing_is_repeated(tmp_path: Path) -> None:
    kept = tmp_path / "build" / "last-failure.log"
    for name in ("first", "second"):
        done = run_bin_test(tmp_path, f"echo {name} failure; echo stacks >&2; exit 1", "tests/e2e")
        assert done.returncode == 1
        assert done.stdout == f"{name} failure\nstacks\nbin/test: failed; the output is kept in {kept}\n"
    assert run_bin_test(tmp_path, "echo passed", "tests/e2e").stdout == "passed\n"
    assert kept.read_text() == "second failure\nstacks\n"


PLAIN_PARTS = [part[-1] for part in load_script("test").PLAIN_PARTS]
"""The last argument of each."""


@pytest.mark.parametrize("failing", PLAIN_PARTS)
def test_the_plain_run_reports_all_its_parts_and_fails_with_any(tmp_path: Path, failing: str) -> None:
    done = run_bin_test(tmp_path, f'echo "$@"; case "$*" in *"{failing}") exit 1; esac')
    *calls, verdict = done.stdout.splitlines()
    assert [call.split()[-1] for call in calls] == PLAIN_PARTS
    assert done.returncode == 1 and verdict.startswith("bin/test: failed")


def test_the_plain_run_ends_with_the_total_of_its_parts(tmp_path: Path) -> None:
    last = 'case "$*" in *--ignore=tests/unit) echo "4 passed, 1 skipped in 61.50s (0:01:01)"; exit; esac'
    done = run_bin_test(tmp_path, f'{last}; echo "10 passed, 2 deselected in 3.10s"')
    assert done.stdout.splitlines()[-1] == "24 passed, 1 skipped in 61.50s"


def test_the_watchdog_ends_a_silent_run_but_not_a_long_one(tmp_path: Path) -> None:
    log, looks = tmp_path / "output", []
    log.touch()

    def wait(seconds: int) -> int:
        looks.append(seconds)
        if len(looks) <= 3:
            log.write_text("." * len(looks))
        raise subprocess.TimeoutExpired("pytest", seconds)

    with pytest.raises(subprocess.TimeoutExpired):
        load_script("test").wait_unless_silent(SimpleNamespace(wait=wait), log, 7)
    assert looks == [7] * 4


def test_a_part_without_tests_hides_no_verdict(tmp_path: Path) -> None:
    for code in (0, 1):
        done = run_bin_test(tmp_path, f'case "$*" in *--ignore=tests/unit) exit {code}; esac; exit 5')
        assert done.returncode == code


@pytest.mark.parametrize("option", ["--all", "--deep"])
def test_a_size_does_not_silently_narrow_a_whole_run(tmp_path: Path, option: str) -> None:
    done = run_bin_test(tmp_path, "echo ran", option, "--size=small")
    assert (done.returncode, done.stdout) == (2, "") and "leave out --size" in done.stderr


def test_a_run_whose_reader_has_left_ends_and_keeps_its_output(tmp_path: Path) -> None:
    run_bin_test(tmp_path, "seq 100000; exit 1", "--help")
    command = [sys.executable, tmp_path / "bin" / "test", "tests/e2e"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        process.stdout.close()
        assert (process.wait(60), process.stderr.read()) == (1, b"--dev")
    assert len((tmp_path / "build" / "last-failure.log").read_text().split()) == 100_000


def test_pytest_leaves_the_assertions_of_zcluster_as_they_are() -> None:
    assert "@pytest_ar" in globals()
    assert "@pytest_ar" not in vars(importlib.import_module("zcluster.sim.world"))


@pytest.mark.parametrize(
    ("source", "code"),
    [
        ("def test_a(): pytest.importorskip('no_such_library')", 1),
        ("@pytest.mark.skipif(True, reason='no browser')\ndef test_a(): pass", 1),
        ("pytest.skip('etcd is not installed', allow_module_level=True)", 2),
        ("def test_a(): pytest.skip('ray is not installed: bin/test --adapters')", 0),
    ],
    ids=["in a test", "by a mark", "a whole module", "for Ray"],
)
def test_skips_fail_a_run_that_forbids_them(tmp_path: Path, source: str, code: int) -> None:
    (tmp_path / "test_planted.py").write_text(f"import pytest\n{source}\n")
    environment = os.environ | {
        "ZCLUSTER_TEST_SKIPS": "fail",
        "PYTHONPATH": str(ROOT),
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", "pytest", "-p", "tests.skips", "-p", "no:cacheprovider"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout


def test_leftover_processes_of_a_test_run_are_found_and_killed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    script = load_script("test")
    script.LEFTOVER_GRACE_SECONDS = 0.0
    log = tmp_path / "log"
    environment = os.environ | {script.MARK: "planted"}
    child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE, env=environment)
    try:
        assert script.kill_leftovers("another", log) == 0
        assert script.kill_leftovers("planted", log) == 1
        assert child.wait(timeout=10) == -9
        assert f"left running: {child.pid}" in capsys.readouterr().out
        assert f"left running: {child.pid}" in log.read_text()
        assert script.kill_leftovers("planted", log) == 0
    finally:
        child.kill()
        child.wait()
        assert child.stdin is not None
        child.stdin.close()


def test_examples_in_docstrings_are_true() -> None:
    failed = []
    for found in pkgutil.walk_packages(zcluster.__path__, "zcluster."):
        if found.name.endswith("__main__") or (
            found.name == "zcluster.host.platform.linux" and sys.platform != "linux"
        ):
            continue
        try:
            module = importlib.import_module(found.name)
        except ModuleNotFoundError as error:  # of an extra
            assert (error.name or "").partition(".")[0] in EXTRAS
            continue
        if ">>>" in inspect.getsource(module) and doctest.testmod(module).failed:  # searching a module takes long
            failed.append(found.name)
    assert not failed
