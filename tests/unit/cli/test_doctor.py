"""Each check of `doctor` detects its problem, and a check that crashes is reported as a finding."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.skips import needs_proc
from tests.unit.cli.conftest import Run
from zcluster.cli.observe import doctor
from zcluster.cli.observe.doctor import FAIL, OK, WARN
from zcluster.host import platform


def test_a_failed_check_is_8(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        doctor, "examine", lambda name: [doctor.Finding("y", OK, "fine"), doctor.Finding("x", FAIL, "broken")]
    )
    done = run("doctor")
    assert (done.exit_code, done.stdout) == (8, " ✓ y          fine\n ✗ x          broken\n")


def test_a_check_that_breaks_is_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    def check_sync() -> doctor.Finding:
        raise RuntimeError("oops")

    monkeypatch.setattr(doctor, "check_sync", check_sync)
    assert doctor.examine("default")[-1] == doctor.Finding("sync", FAIL, "RuntimeError: oops")


def test_unknown_platform_mode_starts_no_cluster(run: Run, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_PLATFORM", "protable")
    assert doctor.check_system().verdict == FAIL
    assert "set it to portable" in run("up").stderr
    assert not home.exists()


@pytest.mark.parametrize(
    ("file", "text", "check"),
    [
        ("zcluster.toml", "nodes = 99", "settings"),
        ("zcluster.toml", "accept_quorum = 2", "settings"),
        ("../home/default/cluster.json", "[" * 100_000, "cluster"),
        ("../home/default", "a file", "cluster"),
        ("../home", "a file", "home"),
    ],
    ids=["range", "combination", "damaged", "no directory", "no home"],
)
def test_doctor_fails_where_up_does(run: Run, file: str, text: str, check: str) -> None:
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).write_text(text)
    done = run("doctor")
    assert (done.exit_code, f"✗ {check}" in done.stdout, run("up").exit_code) == (8, True, 2)


def test_a_socket_path_that_is_too_long_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    deep = tmp_path / ("d" * 90)
    deep.mkdir()
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(deep))
    finding = doctor.check_sockets()
    assert finding.verdict == FAIL
    assert str(platform.SOCKET_PATH_BYTES_MAX) in finding.text


def test_the_socket_check_leaves_no_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    short = tmp_path / "r"
    short.mkdir()
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(short))
    finding = doctor.check_sockets()
    left = [p for p in short.rglob("*") if p.name != "zcluster"]
    assert left == []
    assert finding.verdict in (OK, FAIL)  # by how long the temporary path of this test is


def test_a_home_that_cannot_hold_data_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "file_system", lambda path: "tmpfs")
    assert "in memory" in doctor.check_home().text
    monkeypatch.setattr(doctor, "file_system", lambda path: "nfs4")
    assert "on a network" in doctor.check_home().text
    monkeypatch.setattr(os, "access", lambda path, mode: False)
    assert doctor.check_home().verdict == FAIL


def test_a_slow_disk_is_found_with_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "SLOW_SYNC_MS", -1.0)
    assert "--durability buffered" in doctor.check_sync().text


@pytest.mark.parametrize(("package", "verdict"), [("zcluster", WARN), ("zCluster", OK)])
def test_a_second_distribution_is_found(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, package: str, verdict: str
) -> None:
    assert doctor.check_installation().verdict == OK
    information = tmp_path / "zcluster-0.5.1.dist-info"
    information.mkdir()
    (information / "METADATA").write_text("Name: zcluster\nVersion: 0.5.1\n")
    (information / "top_level.txt").write_text(f"{package}\n")
    monkeypatch.syspath_prepend(tmp_path)
    finding = doctor.check_installation()
    assert finding.verdict == verdict
    assert "zcluster 0.5.1" in finding.text
    assert ("pip uninstall zcluster zcluster-local" in finding.text) is (verdict == WARN)


@needs_proc
def test_the_file_system_of_a_path_is_that_of_its_nearest_mount() -> None:
    assert doctor.file_system(Path("/proc/self")) == "proc"
    assert doctor.existing(Path("/proc/no/such/place")) == Path("/proc")
