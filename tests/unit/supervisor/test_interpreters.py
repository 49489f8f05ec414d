"""The Python that a status names for a job runner."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

from zcluster import config
from zcluster.supervisor.interpreters import describe_python
from zcluster.system.deployments import Deployment, Report


def test_a_replaced_python_needs_a_restart_but_a_removed_one_does_not_allow_it(tmp_path: Path) -> None:
    python = tmp_path / "python"
    for version in ("3.12", "3.13"):
        (tmp_path / version).touch()
    python.symlink_to("3.12")
    deployment = Deployment(module="shop", directory="/", python=str(python))
    report = Report(python=str(python), python_file=config.place_of(python))

    def described() -> tuple[bool, bool]:
        fields = describe_python(deployment, SimpleNamespace(pid=1), report)
        assert fields["python"] == str(python)
        return bool(fields["restart_pending"]), fields["python_gone"]

    assert described() == (False, False)
    python.unlink()
    assert described() == (False, True)
    python.symlink_to("3.13")
    assert described() == (True, False)


def test_a_job_runner_needs_a_restart_when_the_cluster_has_moved_to_another_environment(tmp_path: Path) -> None:
    report = Report(python=str(tmp_path / "python"))
    fields = describe_python(Deployment(module="shop", directory="/"), SimpleNamespace(pid=1), report)
    assert (fields["python"], fields["restart_pending"]) == (
        report.python,
        f"the cluster has moved to {sys.executable}",
    )


def test_a_job_runner_that_was_adopted_while_it_retires_needs_no_restart() -> None:
    fields = describe_python(None, SimpleNamespace(pid=1), Report(python="/gone/bin/python"))
    assert fields == {"python": "/gone/bin/python", "python_gone": False, "restart_pending": None}
