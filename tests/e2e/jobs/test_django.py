"""`zcluster.django` in the real project `tests/django_project`, in an environment of its own."""

from __future__ import annotations

import json
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import sysconfig
from contextlib import closing
from pathlib import Path

import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.postgres_server import DATABASE, USER, PostgreSQL, run_statement
from tests.bin_scripts import load_script

ROOT = Path(__file__).parents[3]
PROJECT = ROOT / "tests" / "django_project"
LIBRARIES = ("django", "psycopg[binary]", "pytest-django")
MANAGE = "-m django test --no-input with_unittest", "Ran 2 tests"
PYTEST = "-m pytest -W error -p no:zcluster -p zcluster.testing.plugin with_pytest.py", "5 passed"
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
from zcluster.admin.deploying.deploy import deploy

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
LEAVE_OPEN = """
import asyncio, threading
from contextlib import nullcontext
import zcluster
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from zcluster.jobs import around

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite"}})

def insert(how):
    connection.cursor().execute("insert into payments values (%s)", [how])

@around
def commit_later(run):
    if run.id == "hook":
        with transaction.atomic():
            yield
    else:
        yield

@zcluster.job
def book(how):
    if "manual" in how:
        transaction.set_autocommit(False)
    if how == "open":
        transaction.atomic().__enter__()
    with transaction.atomic() if how == "atomic" else nullcontext():
        insert(how)
    if how == "manual commit":
        transaction.commit()

@zcluster.job
async def book_async(how):
    await sync_to_async(book)(how)

@zcluster.job(overlap=2)
async def overlapping(how):
    await sync_to_async(book)(how)

@zcluster.job
def in_step(how):
    zcluster.current_job().step("book", book, how)
    if how == "manual":
        transaction.commit()

@zcluster.consumer("orders", group="plain", attempts=1, dead_letters="bad")
def consume(batch):
    book("open")

@zcluster.consumer("orders", group="async", attempts=1, dead_letters="bad")
async def consume_async(batch):
    await book_async("open")

@zcluster.service
class Plain:
    def book(self, how):
        book(how)

@zcluster.service
class Awaited:
    async def book(self, how):
        await book_async(how)

    async def give_up(self):
        has_written, self.may_commit = threading.Event(), threading.Event()

        @sync_to_async
        @transaction.atomic
        def linger():
            insert("late")
            has_written.set()
            self.may_commit.wait()

        self.task = asyncio.create_task(linger())
        await asyncio.to_thread(has_written.wait)

    async def finish(self):
        self.may_commit.set()
        await self.task
"""
SEE_FAILURES = """
import sqlite3
import zcluster
from zcluster.admin.deploying.deploy import deploy

database = sqlite3.connect("db.sqlite", autocommit=True)
database.execute("create table payments (how)")

def check(how, error):
    rows = database.execute("delete from payments returning how").fetchall()
    if how in ("open", "manual"):
        assert "transaction" in str(error) and not rows, (how, error, rows)
    else:
        assert not error and rows == [(how,)], (how, error, rows)

with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
    deploy(cluster, "bookings")
    for how in ("open", "manual", "manual commit", "atomic"):
        for function in ("book", "book_async", "overlapping", "in_step"):
            check(how, client.jobs.enqueue(f"bookings:{function}", how).wait(60).error)
        for service in ("Plain", "Awaited"):
            check(how, client.service(service).book(how).exception(60))
    check("atomic", client.jobs.options(id="hook").enqueue("bookings:book", "atomic").wait(60).error)
    client.service("Awaited").give_up().result(60)
    check("late", client.service("Awaited").finish().exception(60))
    client.stream("orders").append(b"tea")
    with client.stream("bad").group("test", batch_size=1) as group:
        for _ in range(2):
            group.next(60).commit()
database.close()
"""


def python_with_django() -> Path:
    version, python = sysconfig.get_python_version(), os.path.realpath(sys.executable)
    return load_script("differential").prepare_environment(version, python, LIBRARIES, "django")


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


def test_work_that_returns_without_committing_its_writes_fails(tmp_path: Path) -> None:
    (tmp_path / "bookings.py").write_text(LEAVE_OPEN)
    subprocess.run([python_with_django(), "-c", SEE_FAILURES], cwd=tmp_path, timeout=200, check=True)


@pytest.mark.medium(only=["manage"])
@pytest.mark.parametrize(("command", "summary"), [MANAGE, PYTEST], ids=["manage", "pytest"])
def test_work_under_test_leaves_the_real_databases_alone(tmp_path: Path, command: str, summary: str) -> None:
    """The simulator has neither Django's test runners nor the processes whose settings name the real databases."""
    require("postgres")
    words = [python_with_django(), *command.split()]
    project = shutil.copytree(ROOT / "tests" / "django_aliases", tmp_path / "project")
    with PostgreSQL() as server:
        server.administer(f"alter user {USER} createdb")
        urls = {
            name: server.url.removesuffix(DATABASE) + name for name in ("real_default", "real_archive", "real_unused")
        }
        for name, url in urls.items():
            server.execute(f"create database {name}")
            run_statement(url, "create table invoices as select 7 id")
        variables = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "SERVER": json.dumps(server.django_settings)}
        done = subprocess.run(
            words, cwd=project, env=variables, capture_output=True, text=True, timeout=280, check=False
        )
        print(done.stdout, done.stderr)
        assert [name for name, url in urls.items() if not run_statement(url, "select from invoices")] == []
    assert done.returncode == 0
    assert summary in done.stdout + done.stderr


ON_SQLITE = "-m pytest -W error -p no:zcluster -p zcluster.testing.plugin with_pytest.py"


@pytest.mark.medium(only=["manage"])
@pytest.mark.parametrize(
    ("command", "emptied"),
    [
        ("-W error -m django test --buffer with_unittest", ["wanted"]),
        ("without_runner.py", []),
        (ON_SQLITE, ["wanted"]),
        (f"{ON_SQLITE} -o zcluster_protect_databases=false", ["careless", "wanted", "pooled"]),
    ],
    ids=["manage", "no-runner", "pytest", "setting-off"],
)
def test_a_real_database_is_used_only_on_request(tmp_path: Path, command: str, emptied: list) -> None:
    project = shutil.copytree(ROOT / "tests" / "django_sqlite", tmp_path / "project")
    aliases = ("default", "memory", "careless", "wanted", "pooled")

    def query(alias: str, statement: str) -> list:
        with closing(sqlite3.connect(project / f"{alias}.db")) as database:
            return database.execute(statement).fetchall()

    for alias in aliases:
        query(alias, "create table invoices as select 7 id")
    words, variables = [python_with_django(), *command.split()], os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
    done = subprocess.run(words, cwd=project, env=variables, capture_output=True, text=True, timeout=280, check=False)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert [alias for alias in aliases if not query(alias, "select id from invoices")] == emptied


@pytest.mark.medium(only=["manage"])
@pytest.mark.parametrize(
    "command",
    ["-m django test fenced", "-m pytest -p no:zcluster -p zcluster.testing.plugin fenced.py"],
    ids=["manage", "pytest"],
)
def test_an_ordinary_test_cannot_reach_the_running_cluster(tmp_path: Path, command: str) -> None:
    project = shutil.copytree(ROOT / "tests" / "django_sqlite", tmp_path / "project")
    words = [python_with_django(), *command.split()]
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        variables = os.environ | {"DJANGO_SETTINGS_MODULE": "early_settings", "ZCLUSTER_NAME": str(cluster.directory)}
        done = subprocess.run(
            words, cwd=project, env=variables, capture_output=True, text=True, timeout=280, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert list(client.kv.list()) == ["allowed"]
        assert not client.jobs.list()


def test_guide_shows_code_that_is_tested() -> None:
    places = (PROJECT, ROOT / "examples" / "web", ROOT / "tests" / "libraries")
    sources = [path.read_text() for place in places for path in place.rglob("*.py")]
    sections = (ROOT / "docs" / "frameworks.md").read_text().split("\n## ")
    # test_from_celery.py runs the code of the two sections that are left out.
    text = "".join(section for section in sections if not section.startswith(("Flask", "Coming from Celery")))
    for block in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
        for part in block.strip().split("\n\n\n"):
            assert any(part in source for source in sources), part
