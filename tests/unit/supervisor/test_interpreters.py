"""The Python that a status names for a job runner."""

from __future__ import annotations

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
