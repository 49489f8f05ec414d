"""`zcluster run`: the environment, output, signals and exit code of the script."""

import json
import signal
from pathlib import Path

import pytest

from tests.unit.cli.conftest import FakeCluster, Run

SCRIPT = """
import os, sys
sys.stdout.write(f"{os.environ['ZCLUSTER_NAME']} {'ZCLUSTER_DIRECTORY' in os.environ} {sys.argv[1:]}")
sys.stdout.flush()
sys.exit(23)
"""


def test_run_script(
    run: Run, cluster: FakeCluster, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("script.py").write_text(SCRIPT)
    monkeypatch.setenv("ZCLUSTER_DIRECTORY", "/of/another")
    done = run("-c", "default", "run", "script.py", "--json", "-x", "a b")
    assert done.exit_code == 23
    assert capfd.readouterr().out == "default False ['--json', '-x', 'a b']"


def test_run_inside_task_uses_its_cluster(
    run: Run, cluster: FakeCluster, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("script.py").write_text("import os\nprint(os.environ['ZCLUSTER_DIRECTORY'], flush=True)")
    monkeypatch.setenv("ZCLUSTER_DIRECTORY", str(cluster.directory))
    assert run("run", "script.py").exit_code == 0
    assert capfd.readouterr().out == f"{cluster.directory}\n"
    assert f"zcluster -c {cluster.directory} start n1" in run("kill", "n1").stderr


def test_run_json(run: Run, cluster: FakeCluster, capfd: pytest.CaptureFixture[str]) -> None:
    Path("script.py").write_text(SCRIPT)
    done = run("run", "--json", "script.py")
    assert (done.exit_code, json.loads(done.stdout)["exit_code"]) == (23, 23)
    captured = capfd.readouterr()
    assert (captured.out, captured.err) == ("", "default False []")


def test_run_killed_script(run: Run, cluster: FakeCluster) -> None:
    Path("script.py").write_text("import os\nos.kill(os.getpid(), 9)\n")
    assert run("run", "script.py").exit_code == 137


def test_run_forwards_sigterm(run: Run, cluster: FakeCluster) -> None:
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    Path("script.py").write_text(
        "import os, signal, sys\nsignal.signal(signal.SIGTERM, lambda *_: sys.exit(42))\n"
        "os.kill(os.getppid(), signal.SIGTERM)\nsignal.pause()\n"
    )
    try:
        assert run("run", "script.py").exit_code == 42
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
