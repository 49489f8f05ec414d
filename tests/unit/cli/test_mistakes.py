"""Mistyped options are never data, suggestions are harmless, and `help` explains every command."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from tests.unit.cli.conftest import FakeCluster, Run
from zcluster.admin import directory
from zcluster.cli.main import VERBS, root
from zcluster.cli.shared.suggestions import READ_ONLY, suggest_command
from zcluster.config import make_settings

pytestmark = pytest.mark.medium


def command_paths() -> Iterator[tuple[str, ...]]:
    ctx = click.Context(root)
    for name in VERBS:
        yield (name,)
        command = root.get_command(ctx, name)
        if isinstance(command, click.Group):
            yield from ((name, below) for below in command.list_commands(ctx))


def test_every_command_refuses_an_unknown_option(run: Run, cluster: FakeCluster) -> None:
    for path in [(), *command_paths()]:
        done = run(*path, "--zzz=1")
        assert (done.exit_code, "no option '--zzz'" in done.stderr) == (2, True), path


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("put k --tll=10m", "did you mean --ttl?"),
        ("put k -x", "goes after `--`"),
        ("put k -5ms", "no option '-5ms'"),
        ("put k \u2014ttl=10m", "did you mean --ttl?"),
        ("cas k old --delte", "did you mean --delete?"),
        ("keys -count", "did you mean --count?"),
        ("submit builtins:print --timout=1", "did you mean --timeout?"),
        ("del --prefix --yes", "--prefix needs a value"),
        ("del --prefix -yes", "--prefix needs a value"),
        ("bench kv -o --quiet", "--output=--quiet"),
    ],
)
def test_a_mistyped_option_changes_nothing(run: Run, cluster: FakeCluster, line: str, message: str) -> None:
    before = {"k": b"old", "--yes!": b"", "-yes!": b""}
    cluster.client.kv.data.update(before)
    done = run(*line.split(), input="new")
    assert (done.exit_code, cluster.client.kv.data) == (2, before)
    assert message in done.stderr


@pytest.mark.parametrize(
    ("line", "stored"),
    [
        ("put k -1", {"k": b"-1"}),
        ("put -7 -1.5e-3 -q", {"-7": b"-1.5e-3"}),
        ("put k -.5 --timeout 1", {"k": b"-.5"}),
        ("put -- --ttl -count", {"--ttl": b"-count"}),
        ("put --timeout 1 -- --timeout --json", {"--timeout": b"--json"}),
        ("put k -- --", {"k": b"--"}),
        ("incr k --by -3", {"k": b"-3"}),
    ],
)
def test_numbers_and_words_after_two_dashes_are_data(
    run: Run, cluster: FakeCluster, line: str, stored: dict[str, bytes]
) -> None:
    assert run(*line.split()).exit_code == 0
    assert cluster.client.kv.data == stored


@pytest.mark.parametrize(
    "word", ["health", "head", "stat", "show", "look", "locks", "backups", "partitions", "report", "step", "out", "dow"]
)
def test_a_harmless_word_leads_to_no_change(word: str) -> None:
    assert suggest_command(word, VERBS) in {None, *READ_ONLY}


@pytest.mark.parametrize(
    ("word", "meant"), [("set", "put"), ("rm", "del"), ("dwon", "down"), ("kil", "kill"), ("STATUS", "status")]
)
def test_slips_and_synonyms_lead_to_their_command(run: Run, word: str, meant: str) -> None:
    assert f"did you mean {meant!r}?" in run(word).stderr


def test_sub_commands_and_options_are_suggested_with_the_same_care(run: Run) -> None:
    assert "cancel" not in run("tasks", "panel").stderr
    assert "--purge" not in run("down", "--pure-lookup").stderr + run("down", "--pause").stderr


def test_help_is_what_the_option_shows(run: Run) -> None:
    for path in [(), *command_paths()]:
        done = run("help", *path)
        assert (done.exit_code, done.stdout) == (0, run(*path, "--help").stdout), path
    assert json.loads(run("help", "put", "--json").stdout)["help"].startswith("Usage: zcluster put")
    assert run("help", "statsu").exit_code == run("help", "put", "more").exit_code == 2


@pytest.mark.parametrize(
    ("line", "code", "option"),
    [
        ("bench kv -c 64", 3, "--callers"),
        ("bench -c 64 tasks", 3, "--callers"),
        ("-c 64 bench streams", 3, "--callers"),
        ("bench kv -c64 --engine raft", 2, "--callers"),
        ("bench kv --vary nodes=1,3 -c 64", 2, "--callers"),
        ("bench sweep -c 64", 3, "--callers-max"),
        ("chaos -c 64", 3, "--callers"),
    ],
)
def test_number_after_c_may_mean_callers(run: Run, home: Path, line: str, code: int, option: str) -> None:
    done = run(*line.split())
    assert done.exit_code == code
    assert done.stderr.startswith(f"error: use `{option} 64` for that many callers, because -c names a cluster; ")
    assert code != 3 or done.stderr.endswith(" zcluster -c 64 up\n")
    assert f"{option} 64" in run(*line.split(), "--json").stdout
    assert not (home / "64").exists()


@pytest.mark.parametrize("line", ["bench kv -c 7", "bench kv -c blue", "bench kv", "get k -c 64"])
def test_name_after_c_does_not_mean_callers(run: Run, line: str) -> None:
    directory.create("7", make_settings())
    done = run(*line.split())
    assert done.exit_code == 3
    assert "--callers" not in done.stderr
