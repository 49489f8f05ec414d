"""`submit`, `run`, `shell` and `tasks` make the right calls, print the results and return the right exit code."""

from __future__ import annotations

import json
import sys
from concurrent.futures import Future
from pathlib import Path

import pytest

from tests.unit.cli.conftest import FakeCluster, Run
from zcluster.admin.status.replies import RouterReply, Task
from zcluster.cli.work.submit import load_function, parse_argument
from zcluster.errors import Degraded, InvalidInput

pytestmark = pytest.mark.medium


@pytest.fixture
def module(monkeypatch: pytest.MonkeyPatch) -> str:
    """A user's module in the current directory."""
    Path("mine_for_cli.py").write_text(
        "class Box:\n    @staticmethod\n    def double(x):\n        return x * 2\n"
        "def fail():\n    raise LookupError('no such thing')\n"
        "def kinds(*a):\n    return [type(x).__name__ for x in a]\n"
        "def nothing():\n    pass\nNUMBER = 3\n"
    )
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delitem(sys.modules, "mine_for_cli", raising=False)
    return "mine_for_cli"


def test_submit_output(run: Run, cluster: FakeCluster, module: str) -> None:
    assert run("submit", "math:factorial", "5").stdout == "120\n"
    assert run("submit", f"{module}:Box.double", "2").stdout == "4\n"
    assert run("submit", f"{module}:Box.double", "ab").stdout == "abab\n"
    assert run("submit", f"{module}:nothing").stdout == "None\n"
    assert json.loads(run("submit", "math:factorial", "5", "--json").stdout)["result"] == 120


def test_arguments_are_json_else_text(run: Run, cluster: FakeCluster, module: str) -> None:
    done = run("submit", f"{module}:kinds", "1", "-1.5", "true", "null", "[1]", '{"a":1}', "plain", '"2"', "NaN")
    assert done.stdout == "['int', 'float', 'bool', 'NoneType', 'list', 'dict', 'str', 'str', 'str']\n"
    assert parse_argument("[" * 50) == "[" * 50


def test_result_without_json_form(run: Run, cluster: FakeCluster) -> None:
    assert json.loads(run("submit", "builtins:complex", "1", "2", "--json").stdout)["result"] == "(1+2j)"


def test_task_exception_is_10(run: Run, cluster: FakeCluster, module: str) -> None:
    done = run("submit", f"{module}:fail")
    assert (done.exit_code, done.stdout) == (10, "")
    assert done.stderr.startswith(f"error: {module}:fail raised LookupError: no such thing")
    assert done.stderr.count("\n") == 1
    assert "far away" in run("submit", f"{module}:fail", "-v").stderr
    asked = run("submit", f"{module}:fail", "--json")
    assert (asked.exit_code, asked.stderr) == (10, "")
    error = json.loads(asked.stdout)["error"]
    assert (error["type"], error["message"]) == ("LookupError", "no such thing")
    assert "far away" in error["traceback"]


def test_task_raising_zcluster_error_is_10(run: Run, cluster: FakeCluster) -> None:
    Path("ours_for_cli.py").write_text("from zcluster.errors import NoQuorum\ndef f():\n    raise NoQuorum('x')\n")
    assert run("submit", "ours_for_cli:f").exit_code == 10


def test_task_timeout_is_7(run: Run, cluster: FakeCluster) -> None:
    cluster.client.never_done = True
    done = run("submit", "math:sqrt", "4", "--timeout", "1ms")
    assert (done.exit_code, done.stdout) == (7, "")
    assert "may still be running" in done.stderr


def test_submit_needs_workers(run: Run, cluster: FakeCluster) -> None:
    cluster.spec.settings.workers = 0
    assert run("submit", "math:sqrt", "4").exit_code == 6


@pytest.mark.parametrize(
    ("place", "message"),
    [
        ("math", "write MODULE:FUNCTION"),
        (":f", "write MODULE:FUNCTION"),
        ("no_such_module:f", "there is no module 'no_such_module'"),
        ("math:no_such", "module 'math' has no 'no_such'"),
        ("math:pi", "math:pi is not a function; its type is float"),
        ("broken_for_cli:f", "cannot be imported: SyntaxError"),
        ("needs_for_cli:f", "module 'needs_for_cli' cannot be imported: No module named 'absent_thing'"),
    ],
)
def test_unknown_function_is_2(monkeypatch: pytest.MonkeyPatch, place: str, message: str) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("broken_for_cli.py").write_text("def f(:\n")
    Path("needs_for_cli.py").write_text("import absent_thing\n")
    with pytest.raises(InvalidInput) as caught:
        load_function(place)
    assert message in str(caught.value)


def test_run_missing_script(run: Run, cluster: FakeCluster) -> None:
    assert run("run", "absent.py").exit_code == 2


def test_cancelled_task_is_10(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cancelled: Future[None] = Future()
    assert cancelled.cancel()
    monkeypatch.setattr(cluster.client, "submit_call", lambda *_: cancelled)
    done = run("submit", "math:sqrt", "4")
    assert (done.exit_code, done.stdout, done.stderr) == (10, "", "error: math:sqrt was cancelled\n")


NAP = {"id": 17, "function": "mine:nap", "client_pid": 300, "attempt": 2}
KNOWN = {
    "name": "router",
    "pid": 200,
    "workers": [
        {"name": "n1.w1", "pid": 211, "running": 1, "queued": 0, "done": 405},
        {"name": "n2.w1", "pid": 212, "running": 0, "queued": 0, "done": 407},
    ],
    "queued": 12301,
    "running": 1,
    "done_total": 812,
    "failed_total": 3,
    "tasks_per_s": 96.2,
    "clients": 1,
    "tasks": {"n1.w1": {**NAP, "seconds": 12.08}},
    "queue": [NAP, NAP, {**NAP, "function": "math:factorial"}],
}
EXPECTED = """\
12,301 queued · 1 running · 812 done (3 failed) · 96 tasks/s · 1 client
WORKER  PID  TASK  RUNS      FOR    TRY  CLIENT  HOLDS  DONE
n1.w1   211  17    mine:nap  12.1s  2    300     0      405
n2.w1   212  -     -         -      -    -       0      407
Next: mine:nap × 2 (from 17), math:factorial (17) and 12,298 more
"""


@pytest.fixture
def router(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """How many tasks it was asked for."""
    asked: list[int] = []

    def tasks(found: FakeCluster, count: int) -> RouterReply:
        asked.append(count)
        if cluster.raises is not None:
            raise cluster.raises
        return RouterReply.read(KNOWN)

    monkeypatch.setattr("zcluster.admin.inspect.tasks", tasks)
    return asked


def test_tasks_table(run: Run, router: list[int]) -> None:
    assert run("tasks", "-n", "3").stdout == EXPECTED
    assert router == [3]


def test_a_task_name_keeps_to_its_row(run: Run, router: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(NAP, "function", "a\n\u202eb")
    shown = run("tasks", "-n", "3").stdout
    assert (shown.count("\n"), r"a\n\u202eb" in shown, "\u202e" in shown) == (EXPECTED.count("\n"), True, False)


def test_tasks_json(run: Run, router: list[int]) -> None:
    found = json.loads(run("tasks", "--json").stdout)
    assert (found["version"], found["cluster"], found["queued"], len(found["queue"])) == (1, "default", 12301, 3)
    assert [worker["task"] for worker in found["workers"]] == [{**NAP, "seconds": 12.08}, None]


def test_tasks_without_router_is_4(run: Run, router: list[int], cluster: FakeCluster) -> None:
    cluster.raises = Degraded("the router does not answer")
    assert run("tasks").exit_code == 4
    cluster.running = False
    assert run("tasks").exit_code == 3


def test_tasks_cancel(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "zcluster.admin.inspect.cancel_task", lambda found, task_id: Task(**NAP) if task_id == NAP["id"] else None
    )
    assert run("tasks", "cancel", "17").stdout == "Cancelled 17: mine:nap\n"
    assert json.loads(run("tasks", "cancel", "17", "--json").stdout)["cancelled"] == [NAP]
    missing = run("tasks", "cancel", "17", "18")
    assert (missing.exit_code, missing.stdout) == (2, "Cancelled 17: mine:nap\n")
    assert "no task 18" in missing.stderr
    assert run("tasks", "cancel").exit_code == 2


@pytest.fixture
def restored(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the shell changes for the rest of its process."""
    monkeypatch.setenv("ZCLUSTER_NAME", "default")
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.mark.usefixtures("restored")
def test_shell_runs_piped_script(run: Run, cluster: FakeCluster) -> None:
    source = "kv.put('k', b'v')\nprint(client.kv.get('k'), submit(pow, 2, 5).result(), cluster.name, __name__)\n"
    done = run("shell", input=source)
    assert (done.exit_code, done.stdout, done.stderr) == (0, "b'v' 32 default __main__\n", "")


@pytest.mark.usefixtures("restored")
def test_shell_exception_is_1(run: Run, cluster: FakeCluster) -> None:
    done = run("shell", input="def f():\n    return 1 / 0\nprint('before')\nf()\n")
    assert (done.exit_code, done.stdout) == (1, "before\n")
    assert done.stderr.startswith('Traceback (most recent call last):\n  File "<stdin>", line 4, in <module>\n')
    assert done.stderr.endswith("ZeroDivisionError: division by zero\n")
    assert run("shell", input="def").exit_code == 1


@pytest.mark.usefixtures("restored")
def test_shell_exit_code(run: Run, cluster: FakeCluster) -> None:
    assert run("shell", input="raise SystemExit(7)").exit_code == 7


@pytest.mark.usefixtures("restored")
def test_shell_main_module(run: Run, cluster: FakeCluster) -> None:
    before = sys.modules["__main__"]
    source = "import sys\ndef mine(): pass\nprint(sys.modules[mine.__module__].mine is mine)\n"
    assert run("shell", input=source).stdout == "True\n"
    assert sys.modules["__main__"] is before


@pytest.mark.usefixtures("restored")
def test_shell_needs_running_cluster(run: Run, cluster: FakeCluster) -> None:
    assert run("shell", "--json", input="").exit_code == 2
    cluster.running = False
    assert run("shell", input="").exit_code == 3
