"""The commands of docs/deploying.md for moving and rolling back do what the page says."""

from __future__ import annotations

import os
import re
import shlex
import site
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cli.commands import z, z_json
from tests.polling import until

pytestmark = pytest.mark.medium

PAGE = (Path(__file__).parents[3] / "docs" / "deploying.md").read_text()
_, ROLL_BACK, ROLL_FORWARD, LEAVE, ARRIVE, NEW_PYTHON = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
SECRET = "hunter2-in-the-env-file"
OLDER = """
import sys, zcluster

@zcluster.job(cron="30 2 * * *")
def nightly() -> None: ...

@zcluster.job
def where() -> str:
    return sys.prefix

@zcluster.job
def mail(to: str) -> None: ...
"""
NEWER = f"""{OLDER.replace("to: str", "to: str, copy: str = ''")}
@zcluster.job(cron="0 3 * * *")
def send_sms() -> None: ...
"""
LEDGER = """
import zcluster

@zcluster.consumer("orders", group="billing")
def bill(batch): ...
"""


@pytest.fixture
def site_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The current directory, which has two releases of `shop` and a name that a shell must quote."""
    directory = tmp_path / "it's $HOME; x"
    for number, source in (("1", OLDER), ("2", NEWER)):
        (directory / "releases" / number).mkdir(parents=True)
        (directory / "releases" / number / "shop.py").write_text(source)
    monkeypatch.chdir(directory)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    z("up", "--nodes", "1", "--workers", "1")
    yield directory
    z("--yes", "down", "--all", "--purge")


def paste(commands: str, directory: Path | None = None) -> str:
    """Run commands in a shell, which all must succeed, and return their output."""
    done = subprocess.run(
        ["bash", "-ec", commands],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        cwd=directory,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def problems() -> list[str]:
    return [problem["code"] for problem in z_json("status")["problem_details"]]


def apps() -> dict[str, dict[str, Any]]:
    return {app["module"]: app for app in z_json("apps")["apps"]}


def job_state(job_id: str) -> str:
    return z_json("jobs", "show", job_id)["state"]


def make_environment(directory: Path) -> None:
    """Create a virtual environment that borrows the packages of this one."""
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/python*/site-packages")
    (packages / "borrowed.pth").write_text(f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n")
    script = directory / "bin" / "zcluster"
    python = shlex.quote(str(directory / "bin" / "python"))
    script.write_text(f'#!/bin/sh\nexec {python} -P -m zcluster "$@"\n')
    script.chmod(0o755)


def test_a_restore_prints_the_deploys_and_status_warns_until_they_are_done(site_directory: Path) -> None:
    Path("lib").mkdir()
    Path("lib/ledger.py").write_text(LEDGER)
    Path(".env").write_text(f"PASSWORD={SECRET}\n")
    z("deploy", "shop", "--directory", "releases/1")
    z("deploy", "lib/ledger.py", "--env-file", ".env", "--grace", "1.5s")
    original = apps()["ledger"]

    paste(LEAVE)
    z("--yes", "down", "--purge")
    assert SECRET.encode() not in Path("move.zb").read_bytes()
    output = paste(ARRIVE)

    assert "nothing runs the schedule shop:nightly" in output
    assert "nothing runs consumer orders/billing" in output
    assert problems() == ["job_deployment_inactive"]
    assert apps()["ledger"]["state"] == "inactive"
    (printed,) = re.findall(r"^  (zcluster deploy ledger .*)", output, re.MULTILINE)
    assert "Settings: --grace 1.5s" in paste(printed, Path("/"))
    assert problems() == []
    for field in ("directory", "python", "env_file", "state"):
        assert apps()["ledger"][field] == original[field]


def test_apps_names_the_python_in_use_and_a_pending_restart(site_directory: Path) -> None:
    new_python = site_directory / "env-new" / "bin" / "python"
    make_environment(site_directory / "env-new")
    Path("ledger.py").write_text(LEDGER)
    z("deploy", "ledger")

    output = paste(NEW_PYTHON)

    assert "restart jobs" in output
    shop, ledger = apps()["shop"], apps()["ledger"]
    assert (shop["python"], shop["restart_pending"]) == (str(new_python), None)
    assert z_json("jobs", "enqueue", "shop:where", "--wait")["result"] == str(new_python.parents[1])
    assert ledger["python"] == sys.executable
    assert str(new_python) in ledger["restart_pending"]
    assert problems() == ["job_runner_restart_pending"]
    paste("env-new/bin/zcluster restart jobs")
    assert (apps()["ledger"]["python"], apps()["ledger"]["restart_pending"]) == (str(new_python), None)


@pytest.mark.medium(guide="deploying.md")
def test_a_rollback_loses_none_of_the_newer_jobs(site_directory: Path) -> None:
    z("deploy", "shop", "--directory", "releases/2")
    z("jobs", "schedule", "reminder", "shop:send_sms", "--cron", "@yearly")
    z("jobs", "pause")
    z("jobs", "enqueue", "shop:send_sms", "--id", "sms")
    z("jobs", "enqueue", "shop:mail", "ada", "bob", "--id", "mail")

    paste(ROLL_BACK)

    until(lambda: job_state("mail") == "failed")
    assert job_state("sms") == "cancelled"
    (problem,) = z_json("status")["problem_details"]
    assert (problem["code"], problem["facts"]["schedule"]) == ("job_schedule_not_deployed", "reminder")
    z("jobs", "unschedule", "reminder")

    paste(ROLL_FORWARD)

    until(lambda: job_state("mail") == "done")
    z("jobs", "unschedule", "shop:nightly", code=9)
    z("undeploy")
    assert problems() == ["job_schedule_not_deployed"] * 2
    z("jobs", "unschedule", "shop:nightly")
    z("jobs", "unschedule", "shop:send_sms")
    assert problems() == []
