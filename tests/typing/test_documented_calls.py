"""mypy and pyright in strict mode accept every documented call, and reject the usual mistakes."""

from __future__ import annotations

import inspect
import json
import re
import subprocess
import sys
from pathlib import Path
from typing import get_overloads, get_type_hints

import pytest

import zcluster
from zcluster.admin.local import OtherSettings
from zcluster.api import AsyncClient
from zcluster.config import Settings
from zcluster.tasks.client.signatures import AsyncMapOptions, MapOptions
from zcluster.tasks.options import TaskOptions

ROOT = Path(zcluster.__file__).parents[1]
PROGRAM = Path(__file__).with_name("documented_calls.py")
REJECTED = {number for number, line in enumerate(PROGRAM.read_text().splitlines(), 1) if line.endswith("# rejected")}


def run_checker(*arguments: str) -> str:
    command = [sys.executable, "-E", "-m", *arguments]  # -E: mypy needs the names that tests/portable removes
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, check=False)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout


def test_mypy_rejects_only_the_mistakes() -> None:
    report = run_checker("mypy", "--strict", str(PROGRAM))
    assert {int(line) for line in re.findall(rf"{PROGRAM.name}:(\d+): error", report)} == REJECTED, report


def test_pyright_rejects_only_the_mistakes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")  # its wrapper would ask PyPI for a newer version
    (tmp_path / PROGRAM.name).write_text(PROGRAM.read_text())
    (tmp_path / "pyrightconfig.json").write_text(json.dumps({"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}))
    report = run_checker("pyright", "--pythonpath", sys.executable, "--project", str(tmp_path))
    assert {int(line) for line in re.findall(rf"{PROGRAM.name}:(\d+):\d+ - error", report)} == REJECTED, report


def test_local_cluster_has_a_typed_keyword_for_every_setting() -> None:
    named = inspect.signature(zcluster.LocalCluster).parameters.keys()
    assert set(OtherSettings.__annotations__) == set(Settings.__struct_fields__) - named


@pytest.mark.parametrize(
    ("typed", "method"),
    [
        (TaskOptions, zcluster.Client.options),
        (MapOptions, zcluster.Client.map),
        (MapOptions, zcluster.Executor.map),
        (AsyncMapOptions, AsyncClient.map),
    ],
)
def test_typed_keywords_are_those_of_the_method(typed: type, method: object) -> None:
    assert set(typed.__annotations__) == set(inspect.getfullargspec(method).kwonlyargs)


def test_options_spelled_out_for_editors_have_their_declared_types() -> None:
    spelled_out = get_type_hints(get_overloads(zcluster.Client.options)[1])
    del spelled_out["return"]
    assert spelled_out
    assert spelled_out.items() <= get_type_hints(TaskOptions).items()
