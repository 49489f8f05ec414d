"""`zcluster.django` in the real project `tests/django_project`, on a Python that Django 6 supports."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.test_gates import load_script
from tests.skips import NO_DJANGO

ROOT = Path(__file__).parents[2]
PROJECT = ROOT / "tests" / "django_project"

pytestmark = pytest.mark.slow


def python_with_django() -> Path:
    environments = load_script("differential")
    for version in environments.VERSIONS:
        if version != "3.11" and (python := environments.find_python(version)):
            return environments.prepare_environment(version, python, ["django"], "django")
    pytest.skip(NO_DJANGO)


def test_scenarios_of_the_project(tmp_path: Path) -> None:
    python = python_with_django()
    project = shutil.copytree(PROJECT, tmp_path / "project")
    environment = os.environ | {"ZCLUSTER_HOME": str(tmp_path / "home")}
    command = [python, "manage.py", "test", "--no-input", "shop.scenarios"]
    try:
        done = subprocess.run(
            command, cwd=project, env=environment, capture_output=True, text=True, timeout=280, check=False
        )
    finally:
        subprocess.run([sys.executable, "-m", "zcluster", "-q", "--yes", "down", "--all"], env=environment, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"Ran {(PROJECT / 'shop' / 'scenarios.py').read_text().count('def test_')} tests" in done.stderr


def test_guide_shows_code_that_is_tested() -> None:
    places = (PROJECT, ROOT / "examples" / "web", ROOT / "tests" / "libraries")
    sources = [path.read_text() for place in places for path in place.rglob("*.py")]
    for block in re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "web.md").read_text(), re.DOTALL):
        for part in block.strip().split("\n\n\n"):
            assert any(part in source for source in sources), part
