"""Global options work in any position. Every error has a message, an exit code and JSON, and hides its traceback."""

from __future__ import annotations

import json
import re
import shlex
from functools import cache
from pathlib import Path

import click
import pytest

import zcluster
from tests.unit.cli.conftest import FakeCluster, Run
from zcluster import config, errors
from zcluster.admin.access import Control
from zcluster.admin.directory import create
from zcluster.cli.main import SECTIONS, VERBS, root
from zcluster.cli.shared.app import App
from zcluster.errors import Degraded


@pytest.mark.medium
def test_verbs_are_documented() -> None:
    context = click.Context(root)
    for name, place in VERBS.items():
        command = root.get_command(context, name)
        assert command is not None
        assert command.name == name
        assert command.help
        assert not place.summary.endswith(".")


def help_pages(command: click.Command, context: click.Context) -> list[tuple[click.Command, str]]:
    """Render the help of a command, and of all commands below it."""
    pages = [(command, command.get_help(context))]
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            pages += help_pages(below, click.Context(below, context, name))
    return pages


@pytest.mark.medium
def test_every_help_shows_its_examples_line_by_line() -> None:
    examples = 0
    for command, page in help_pages(root, click.Context(root, info_name="zcluster")):
        assert "\\b" not in page and page.replace("\n", "").isprintable(), command.name
        shown = [line.strip() for line in page.splitlines()]
        for paragraph in (command.help or "").split("\n\n"):
            lines = [line.strip() for line in paragraph.replace("\b", "").strip().splitlines()]
            if "\b" in paragraph or sum(line.startswith("zcluster ") for line in lines) > 1:
                examples += 1
                assert [line for line in lines if line not in shown] == [], command.name
    assert examples > 10


@pytest.mark.medium
def test_help_names_no_repository_files() -> None:
    shown = [page for _, page in help_pages(root, click.Context(root, info_name="zcluster"))]
    assert len(shown) > len(VERBS)
    assert [
        line for text in shown for line in text.splitlines() if re.search(r"\b(docs|examples|bin)/|\.md\b", line)
    ] == []


def test_help_lists_verbs(run: Run) -> None:
    shown = run("--help")
    assert shown.exit_code == 0
    for section, verbs in SECTIONS.items():
        assert f"{section}:" in shown.stdout
        for name, place in verbs.items():
            assert f"  {name:<10}  {place.summary}" in shown.stdout


def test_help_opens_with_the_engines_and_the_first_commands(run: Run) -> None:
    _, description, first, *_, last = run("--help").stdout.split("\n\n")
    assert "Raft" in description and "Paxos" in description
    assert [line.split()[0] for line in first.splitlines()[1:4]] == ["up", "bench", "status"]
    assert "--cluster" in last


def test_help_lists_the_cluster_its_faults_and_benchmarks_before_applications(run: Run) -> None:
    verbs = re.findall(r"^  ([a-z][\w-]+)  ", run("--help").stdout, re.MULTILINE)
    of_cluster = ("bench", "scale", "messages", "partition", "stage", "chaos", "sim", "check", "checkpoint")
    of_applications = ("deploy", "apps", "call", "gateway", "jobs", "streams", "actors", "mapreduce")
    assert max(map(verbs.index, of_cluster)) < min(map(verbs.index, of_applications))


def test_help_without_verb(run: Run) -> None:
    assert run().stdout == run("--help").stdout


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (("scale", "-1"), "error: a number here cannot be negative: -1\nSee: zcluster scale --help"),
        (("slow", "n1", "-5ms"), "error: a number here cannot be negative: -5ms\nSee: zcluster slow --help"),
        (("scale", "x"), "error: Invalid value for '[N]': 'x' is not a whole number\nSee: zcluster scale --help"),
        (
            ("logs", "-n", "x"),
            "error: Invalid value for '-n' / '--lines': 'x' is not a whole number\nSee: zcluster logs --help",
        ),
        (("partition", "--isolate"), "error: Option '--isolate' requires an argument.\nSee: zcluster partition --help"),
    ],
)
def test_usage_errors(run: Run, arguments: tuple[str, ...], text: str) -> None:
    done = run(*arguments)
    assert (done.exit_code, done.stderr.strip()) == (2, text)


@pytest.mark.parametrize("arguments", [["--version"], ["version"], ["status", "--version"], ["put", "--version"]])
def test_version_anywhere(run: Run, arguments: list[str]) -> None:
    shown = run(*arguments)
    assert (shown.exit_code, shown.stdout) == (0, f"zcluster {zcluster.__version__}\n")


@pytest.mark.parametrize("arguments", [["--json", "--version"], ["--version", "--json"], ["version", "--json"]])
def test_version_as_json(run: Run, arguments: list[str]) -> None:
    assert json.loads(run(*arguments).stdout) == {"version": 1, "zcluster": zcluster.__version__}


@pytest.mark.parametrize(
    "arguments",
    [
        ["--json", "-c", "default", "kill", "n1"],
        ["kill", "--json", "--cluster=default", "n1"],
        ["kill", "n1", "-c", "default", "--json"],
        ["-c", "other", "--json", "kill", "n1", "-c", "default"],
    ],
)
def test_global_options_before_and_after_the_verb(run: Run, cluster: FakeCluster, arguments: list[str]) -> None:
    done = run(*arguments)
    assert done.exit_code == 0
    assert json.loads(done.stdout) == {"version": 1, "cluster": "default", "killed": ["n1"], "signal": "SIGKILL"}


def test_cluster_from_environment(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_NAME", "other")
    assert run("pause", "n1").exit_code == 3
    assert run("pause", "n1", "-c", "default").exit_code == 0


def test_empty_cluster_name(run: Run, cluster: FakeCluster) -> None:
    done = run("-c", "", "down", "--purge")
    assert (done.exit_code, cluster.calls) == (2, [])


def test_quiet_leaves_results_only(run: Run, cluster: FakeCluster) -> None:
    done = run("-q", "kill", "n1")
    assert (done.stdout, done.stderr) == ("", "")


ERRORS = [
    (errors.InvalidInput("m"), 2),
    (errors.TooLarge("m"), 2),
    (errors.WrongType("m"), 2),
    (errors.NotRunning("m"), 3),
    (errors.Degraded("m"), 4),
    (errors.NoQuorum("m"), 5),
    (errors.Conflict("m"), 6),
    (errors.FormatTooNew("m"), 6),
    (errors.Timeout("m"), 7),
    (errors.Unknown("m"), 7),
    (errors.WorkerDied("m"), 10),
    (errors.StorageError("m"), 1),
    (TimeoutError("m"), 7),
    (PermissionError(13, "m"), 1),
]


@pytest.mark.parametrize(("error", "code"), ERRORS, ids=lambda value: type(value).__name__)
def test_error_exit_codes(run: Run, cluster: FakeCluster, error: BaseException, code: int) -> None:
    cluster.raises = error
    plain = run("pause", "n1")
    advice = "See: zcluster doctor\n" if isinstance(error, PermissionError) else ""
    assert (plain.exit_code, plain.stdout, plain.stderr) == (code, "", f"error: m\n{advice}")
    asked = run("pause", "n1", "--json")
    kind = "Timeout" if isinstance(error, TimeoutError) else type(error).__name__
    assert (asked.exit_code, asked.stderr) == (code, "")
    assert json.loads(asked.stdout) == {"version": 1, "error": {"type": kind, "message": "m"}}


def test_missing_current_directory(
    run: Run, cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    done = run("submit", "math:sqrt", "4")
    assert (done.exit_code, done.stdout) == (2, "")
    assert done.stderr == "error: the current directory no longer exists; change to another one\n"


def test_other_errors_do_not_blame_the_current_directory(run: Run, cluster: FakeCluster) -> None:
    cluster.raises = FileNotFoundError(2, "No such file or directory")
    done = run("pause", "n1")
    assert (done.exit_code, "current directory" in done.stderr) == (1, False)


def test_interrupt_is_130(run: Run, cluster: FakeCluster) -> None:
    cluster.raises = KeyboardInterrupt()
    done = run("pause", "n1")
    assert (done.exit_code, done.stdout, done.stderr) == (130, "", "")


def test_internal_error(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.raises = ZeroDivisionError("oops")
    done = run("pause", "n1")
    assert done.exit_code == 1
    assert done.stderr.splitlines()[0] == "error: unexpected ZeroDivisionError: oops"
    assert "-v" in done.stderr
    assert "Traceback" not in done.stderr
    assert "Traceback" in run("pause", "n1", "-v").stderr
    monkeypatch.setenv("ZCLUSTER_DEBUG", "1")
    assert "Traceback" in run("pause", "n1").stderr


def test_unknown_cluster_is_3(run: Run) -> None:
    for verb in (["status"], ["put", "k", "v"], ["kill", "n1"], ["logs"], ["submit", "math:sqrt", "4"]):
        done = run(*verb, "-c", "nope")
        assert done.exit_code == 3
        assert done.stderr.endswith("start it: zcluster -c nope up\n")


def test_stopped_cluster_is_3(run: Run, cluster: FakeCluster) -> None:
    cluster.running = False
    done = run("get", "k")
    assert (done.exit_code, done.stderr) == (3, "error: cluster 'default' is stopped; start it: zcluster up\n")


@pytest.mark.parametrize(
    "arguments", [["nope"], ["put"], ["up", "--nope"], ["up", "-n", "x"], ["bench"], ["wait", "-t", "soon"]]
)
def test_wrong_usage_is_2(run: Run, arguments: list[str]) -> None:
    done = run(*arguments)
    assert done.exit_code == 2
    assert done.stderr.startswith("error: ")
    assert done.stderr.splitlines()[1].startswith("See: zcluster")
    asked = run(*arguments, "--json")
    assert (asked.exit_code, asked.stderr) == (2, "")
    assert json.loads(asked.stdout)["error"]["type"] == "Usage"


def test_mistyped_verb(run: Run) -> None:
    assert "did you mean 'status'?" in run("statsu").stderr


def test_advice_uses_called_program(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_COMMAND", "bin/zcluster")
    monkeypatch.setenv("PATH", "/nowhere")
    assert run("status").stderr.endswith("start it: bin/zcluster up\n")


def test_json_without_verb(run: Run) -> None:
    done = run("--json")
    assert (done.exit_code, done.stderr) == (2, "")
    assert json.loads(done.stdout)["error"]["type"] == "Usage"


def test_completion(run: Run, cluster: FakeCluster, home: object) -> None:
    def complete(words: str, word: str) -> list[str]:
        environment = {"_ZCLUSTER_COMPLETE": "bash_complete", "COMP_WORDS": words, "COMP_CWORD": word}
        return [line.split(",", 1)[1] for line in run(env=environment).stdout.splitlines()]

    assert complete("zcluster sta", "1") == ["status", "start", "stage"]
    assert complete("zcluster kill l", "2") == ["leader"]
    assert complete("zcluster wait --for h", "3") == ["healthy"]
    assert complete("zcluster up --engine ", "3") == ["raft", "paxos"]
    assert complete("zcluster chaos --faults kill,pa", "3") == ["kill,pause", "kill,partition"]
    assert complete("zcluster sim --faults kill,c", "3") == ["kill,crash", "kill,clock"]
    assert complete("zcluster partition --isolate n", "3") == ["n1", "n2", "n3"]


@pytest.mark.parametrize("name", ["engine", "balance", "transport", "durability", "preferred_leader"])
def test_offered_settings_are_valid(name: str, cluster: FakeCluster) -> None:
    up = root.get_command(click.Context(root), "up")
    assert up is not None
    (option,) = [each for each in up.params if each.name == name]
    offered = [item.value for item in option.shell_complete(click.Context(up, obj=App()), "")]
    assert offered
    for value in offered:
        config.make_settings(**{name: value})


def test_completion_scripts_exist_for_each_shell(run: Run) -> None:
    for shell in ("zsh", "fish"):
        assert "_ZCLUSTER_COMPLETE" in run("completion", shell).stdout


ARGUMENTS = {
    "archive": ["--new-base"],
    "backup": ["FILE"],
    "config": ["set", "leases_max", "5"],
    "kill": ["n1"],
    "transfer": ["followers"],
    "put": ["k", "v"],
    "scale": ["3"],
    "del": ["--prefix", "p"],
    "deploy": ["shop"],
    "stage": ["hold-elections"],
}


@cache
def advised_verbs() -> list[str]:
    """What follows `{config.command(...)}`, `{command}` or `{app.command}` in any text of the package, and `Fix`es."""
    sources = [path.read_text() for path in Path(zcluster.__file__).parent.rglob("*.py")]
    sources = [source for source in sources if "command" in source or "Fix(" in source]
    pattern = r"(?:\{[^{}]*command[^{}]*\} |\bFix\(\")([a-z]+)"
    found = {verb for source in sources for verb in re.findall(pattern, source)}
    return sorted(found & VERBS.keys())


def test_advised_verbs_are_found() -> None:
    assert {"up", "down", "start", "scale", "recover", "resume", "heal", "status", "wait"} <= set(advised_verbs())


@pytest.mark.parametrize("verb", advised_verbs())
def test_advised_commands_work(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str) -> None:
    def start(control: Control, **options: object) -> bool:
        raise Degraded(f"{control.directory} would start")

    monkeypatch.setattr(Control, "start", start)
    monkeypatch.setenv(config.SOCKETS_VARIABLE, str(tmp_path))
    path = tmp_path / "not at home"
    archive = str(tmp_path / "archive") if verb == "archive" else ""
    create("local", config.make_settings(nodes=1, workers=0, archive=archive), directory=path)
    program, *arguments = shlex.split(config.command(path))
    assert program == "zcluster"
    done = run(*arguments, verb, *ARGUMENTS.get(verb, []))
    assert done.exit_code == {"up": 4, "down": 0, "logs": 0, "recover": 0, "undeploy": 0, "config": 0}.get(verb, 3)
    if verb not in ("logs", "undeploy", "config"):
        assert str(path) in done.output
    if done.exit_code == 3:
        assert f"{config.command(path)} up" in done.output


def test_up_at_an_empty_path_is_refused(run: Run, tmp_path: Path) -> None:
    done = run("-c", f"{tmp_path}/nothing", "up")
    assert (done.exit_code, done.stdout) == (3, "")
    assert done.stderr == f"error: there is no cluster 'nothing' in {tmp_path}; list the named clusters: zcluster ls\n"
    assert not (tmp_path / "nothing").exists()
