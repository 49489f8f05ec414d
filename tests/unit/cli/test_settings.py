"""Settings are validated, and come from a flag, the environment, ./zcluster.toml, the user's file or the default."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import msgspec
import pytest

from tests.unit.cli.conftest import Run
from zcluster.admin.settings import Change
from zcluster.cli.config import _outcome
from zcluster.cli.shared.settings import Sourced, _files, gather, with_defaults
from zcluster.config import Settings, home
from zcluster.errors import InvalidInput

pytestmark = pytest.mark.medium


@pytest.fixture
def here() -> Path:
    """./zcluster.toml"""
    return Path.cwd() / "zcluster.toml"


@pytest.fixture
def own(tmp_path: Path) -> Path:
    """$XDG_CONFIG_HOME/zcluster/config.toml"""
    path = tmp_path / "config" / "zcluster" / "config.toml"
    path.parent.mkdir(parents=True)
    return path


def test_defaults() -> None:
    assert gather({"nodes": None}) == {}
    filled = with_defaults({})
    assert {k: s.value for k, s in filled.items()} == msgspec.structs.asdict(Settings())
    assert {s.origin for s in filled.values()} == {"default"}


def test_precedence(here: Path, own: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own.write_text("nodes = 1\nworkers = 1\nqueue_max = 11\nattempts_max = 1\n")
    here.write_text("nodes = 2\nworkers = 2\nqueue_max = 22\n")
    monkeypatch.setenv("ZCLUSTER_NODES", "3")
    monkeypatch.setenv("ZCLUSTER_WORKERS", "3")
    assert gather({"nodes": 4, "workers": None}) == {
        "nodes": Sourced(4, "flag", explicit=True),
        "workers": Sourced(3, "environment ZCLUSTER_WORKERS"),
        "queue_max": Sourced(22, str(here)),
        "attempts_max": Sourced(1, str(own)),
    }


def test_named_file_is_explicit(here: Path, tmp_path: Path) -> None:
    here.write_text("nodes = 2\n")
    other = tmp_path / "other.toml"
    other.write_text("workers = 2\n")
    assert gather({}, config_file=other) == {"workers": Sourced(2, str(other), explicit=True)}


def test_other_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_NAME", "x")
    monkeypatch.setenv("ZCLUSTER_WHATEVER", "y")
    monkeypatch.setenv("ZCLUSTER_NODES", "")
    assert gather({}) == {}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("nodez = 3\n", "unknown key 'nodez'; did you mean nodes?"),
        ("xyz = 3\n", "unknown key 'xyz'; known: nodes, workers"),
        ("checkpoint-byte = 3\n", "unknown key 'checkpoint-byte'; did you mean checkpoint_bytes?"),
        ("queue-max = 9\nqueue_max = 9\n", "queue-max and queue_max are the same setting"),
        ("checkpoint-seconds = '1ms'\n", "checkpoint-seconds: must be whole seconds, such as 30 or 5m, not '1ms'"),
        ("name = 'x'\n", "unknown key 'name'; choose a cluster with -c or ZCLUSTER_NAME"),
        ("[cluster]\nnodes = 3\n", "unknown key 'cluster'"),
        ("nodes = '3'\n", "nodes must be a whole number, not '3'"),
        ("nodes = true\n", "nodes must be a whole number, not True"),
        ("durability = 3\n", "durability must be text in quotes, not 3"),
        ("nodes = \n", "is not valid TOML"),
        ("nodes = 99\n", "nodes must be a whole number from 1 to 9, not 99"),
        ("heartbeat_ms = 500\nelection_timeout_ms = 600\n", "heartbeat_ms must be at most a third"),
    ],
)
def test_bad_file(here: Path, text: str, message: str) -> None:
    here.write_text(text)
    with pytest.raises(InvalidInput) as caught:
        gather({})
    assert str(here) in str(caught.value)
    assert message in str(caught.value)


def test_file_takes_hyphens_and_units(here: Path) -> None:
    here.write_text("checkpoint-bytes = '1M'\ncheckpoint_seconds = '5m'\n")
    found = {name: sourced.value for name, sourced in gather({}).items()}
    assert found == {"checkpoint_bytes": 1 << 20, "checkpoint_seconds": 300}


@pytest.mark.parametrize(
    ("restarted", "ending"), [(("router",), "in force now, after a restart of router"), ((), "in force now")]
)
def test_change_names_the_restarted_processes(restarted: tuple[str, ...], ending: str) -> None:
    assert _outcome("balance", "random", Change("auto", "restart", restarted)).endswith(ending)


def test_related_settings_judged_together(here: Path) -> None:
    here.write_text("heartbeat_ms = 500\nelection_timeout_ms = 3000\n")
    assert gather({})["heartbeat_ms"].value == 500


def test_bad_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_NODES", "three")
    with pytest.raises(InvalidInput, match="ZCLUSTER_NODES: must be a whole number, not 'three'"):
        gather({})
    monkeypatch.setenv("ZCLUSTER_NODES", "30")
    with pytest.raises(InvalidInput, match="environment ZCLUSTER_NODES: nodes must be"):
        gather({})


def test_bad_flag() -> None:
    with pytest.raises(InvalidInput, match=r"^durability 'often'"):
        gather({"durability": "often"})


def test_missing_named_file(tmp_path: Path) -> None:
    with pytest.raises(InvalidInput, match="there is no file"):
        gather({}, config_file=tmp_path / "absent.toml")
    with pytest.raises(InvalidInput, match="cannot read"):
        gather({}, config_file=tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\r\n", "\r"])
def test_file_with_bom_or_crlf(here: Path, encoding: str, newline: str) -> None:
    here.write_bytes(f"nodes = 5{newline}# größer{newline}".encode(encoding))
    assert gather({}) == {"nodes": Sourced(5, str(here))}


def test_file_not_utf8(here: Path) -> None:
    here.write_bytes("nodes = 5  # größer".encode("cp1252"))
    with pytest.raises(InvalidInput, match=r"zcluster\.toml, line 1 is not UTF-8 text; save the file as UTF-8"):
        gather({})


def test_config_show_is_toml(run: Run, here: Path) -> None:
    here.write_text("durability = 'interval:10ms'\n")
    shown = run("config", "show")
    assert shown.exit_code == 0
    assert tomllib.loads(shown.stdout) == msgspec.structs.asdict(Settings(durability="interval:10ms"))


def test_config_show_origins(run: Run, here: Path) -> None:
    here.write_text("nodes = 5\n")
    lines = run("config", "show", "--origin").stdout.splitlines()
    assert lines[0].split(maxsplit=3) == ["nodes", "=", "5", f"# {here}"]
    assert lines[1].split(maxsplit=3) == ["workers", "=", "1", "# default"]
    settings = json.loads(run("config", "show", "--json").stdout)["settings"]
    assert settings["nodes"] == {"value": 5, "origin": str(here)}


def test_config_show_says_first_that_a_cluster_has_other_settings(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    without_cluster = run("config", "show")
    monkeypatch.setattr("zcluster.cli.config.cluster_settings", lambda app: {"engine": "paxos", "nodes": 3})
    shown = run("config", "show")
    whose, advice, *_ = shown.output.splitlines()
    assert whose == "these are the settings that a new cluster would get"
    assert "other values of engine;" in advice and advice.endswith("config get")
    assert shown.stdout == without_cluster.output


def test_sizes_have_units(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("zcluster.toml").write_text('quota_bytes = "1.5G"')
    monkeypatch.setenv("ZCLUSTER_VALUE_BYTES_MAX", "2MiB")
    shown = run("config", "show").stdout.splitlines()
    assert {f"quota_bytes = {3 << 29}", f"value_bytes_max = {2 << 20}"} <= set(shown)
    assert "'lots' is not a size" in run("up", "--quota-bytes", "lots").stderr


def test_a_user_without_a_home_directory_has_the_defaults(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """As in a container that is started with a user id of which its image knows nothing."""
    for name in ("HOME", "ZCLUSTER_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert home() == Path("/.local/state/zcluster")
    assert _files(None, {}, tmp_path)[0] == (Path("/.config/zcluster/config.toml"), False)
