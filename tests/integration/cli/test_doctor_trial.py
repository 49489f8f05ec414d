"""The last check of `doctor`, which starts a cluster."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Run
from zcluster.cli.observe import doctor
from zcluster.cli.observe.doctor import FAIL, OK


def test_a_machine_that_runs_the_tests_can_run_zcluster(run: Run, home: Path) -> None:
    done = run("doctor", "--json")
    assert done.exit_code == 0
    report = json.loads(done.stdout)
    assert report["ok"] is True
    assert [c["name"] for c in report["checks"]][:4] == ["Python", "system", "libraries", "pidfd"]
    assert (report["checks"][-1]["name"], report["checks"][-1]["verdict"]) == ("trial", OK)
    assert not list(home.parent.glob(".zcluster*")) and not home.exists()


def test_the_trial_finds_what_no_other_check_does(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("sys.executable", str(tmp_path / "gone"))
    trial = doctor.examine("default")[-1]
    assert (trial.name, trial.verdict, "no longer exists" in trial.text) == ("trial", FAIL, True)
