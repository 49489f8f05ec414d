"""The tests of the Django application `outlet` pass behind PgBouncer, and Django can drop their database."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.adapters.postgres_server import DATABASE, USER, PgBouncer

MANAGE = "manage.py test --no-input orders.with_unittest", "Ran 5 tests"
PYTEST = "-m pytest -W error --ds=mysite.settings orders/with_pytest.py", "3 passed"


@pytest.mark.parametrize(
    ("command", "summary", "is_pooled"),
    [(*MANAGE, False), (*PYTEST, True), pytest.param(*MANAGE, True, marks=pytest.mark.deep)],
    ids=["manage", "pytest-pooled", "manage-pooled"],
)
def test_application(postgresql, tmp_path, command, summary, is_pooled):
    project = shutil.copytree(Path(__file__).parent / "outlet", tmp_path / "outlet")
    postgresql.administer(f"alter user {USER} createdb")
    with PgBouncer(postgresql, default_pool_size=3, server_idle_timeout=1) as pooler:
        database = postgresql.django_settings | {"DISABLE_SERVER_SIDE_CURSORS": True}
        if is_pooled:
            database["PORT"] = pooler.port
        variables = os.environ | {"OUTLET_DATABASE": json.dumps(database)}
        words = [sys.executable, *command.split()]
        done = subprocess.run(words, cwd=project, env=variables, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert summary in done.stdout + done.stderr
    assert not postgresql.execute("select from pg_database where datname = %s", f"test_{DATABASE}")
