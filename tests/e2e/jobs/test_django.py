"""`zcluster.django` in the real project `tests/django_project`, on a Python that Django 6 supports."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.bin_scripts import load_script
from tests.skips import NO_DJANGO

ROOT = Path(__file__).parents[3]
PROJECT = ROOT / "tests" / "django_project"
VISITS = """
from django.conf import settings
from django.db import connection
import zcluster
from zcluster.jobs import on_start

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite"}})

@on_start
def prepare():
    connection.cursor().execute("create temporary table visits (number)")

def visit():
    return connection.cursor().execute("insert into visits values (1)").lastrowid

@zcluster.service
class Visits:
    def add(self):
        return visit()

@zcluster.consumer("orders", group="visits", batch_size=1)
def consume(batch):
    batch.client.stream("visits").append(b"%d" % visit())
"""
COUNT_VISITS = """
import zcluster
from zcluster.admin.deploy import deploy

with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
    deploy(cluster, "visits")
    assert [client.service("Visits").add().result(60) for _ in range(2)] == [1, 2]
    with client.stream("visits").group("test") as group:
        for expected in (b"1", b"2"):
            client.stream("orders").append(b"")
            batch = group.next(60)
            assert batch[0].value == expected
            batch.commit()
"""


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


def test_services_and_consumers_keep_the_sql_session_of_on_start(tmp_path: Path) -> None:
    (tmp_path / "visits.py").write_text(VISITS)
    subprocess.run([python_with_django(), "-c", COUNT_VISITS], cwd=tmp_path, timeout=200, check=True)


def test_guide_shows_code_that_is_tested() -> None:
    places = (PROJECT, ROOT / "examples" / "web", ROOT / "tests" / "libraries")
    sources = [path.read_text() for place in places for path in place.rglob("*.py")]
    for block in re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "web.md").read_text(), re.DOTALL):
        for part in block.strip().split("\n\n\n"):
            assert any(part in source for source in sources), part
