"""`LazyClient`, and what docs/frameworks.md says about Flask and Celery."""

import inspect
import os
import pickle
import re
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pytest

import zcluster
from tests.e2e.cli.commands import z

pytestmark = pytest.mark.zcluster(nodes=1, workers=1)

PAGE = (Path(__file__).parents[3] / "docs" / "frameworks.md").read_text()
TWO_SMALL_CLUSTERS = """
import pytest

pytestmark = pytest.mark.zcluster(nodes=1, workers=1)
test_with_the_next_cluster = test_sign_up
"""
CONNECTED_BEFORE_THE_FORK = """
import shop

shop.client.kv.get("key")
application = shop.create_app()
"""
FURTHER_JOBS = """
import os

@zcluster.job
def variables() -> list[str | None]:
    return [os.environ.get("FROM_SHELL"), os.environ.get("FROM_FILE")]

@zcluster.job
def text(length) -> str:
    return length and "x" * length
"""


def section(heading):
    return PAGE.partition(f"# {heading}")[2].partition("\n##")[0]


@pytest.fixture
def project(tmp_path):
    application, test, chord = re.findall(r"```python\n(.*?)```", section("Flask") + section("A chord"), re.DOTALL)
    (tmp_path / "shop.py").write_text(application)
    (tmp_path / "test_shop.py").write_text(test + TWO_SMALL_CLUSTERS)
    (tmp_path / "feeds.py").write_text(chord + FURTHER_JOBS)
    (tmp_path / "wsgi.py").write_text(CONNECTED_BEFORE_THE_FORK)
    return tmp_path


def our_cells(heading):
    """Return the code in the last column of a section's table."""
    return re.findall(r"`(.*?)`", " ".join(re.findall(r"([^|]*)\|$", section(heading), re.MULTILINE)))


@pytest.mark.parametrize("command", ["flask --app shop routes", "pytest test_shop.py"])
def test_commands_and_tests_of_the_application_need_no_running_cluster(project, command):
    line = [sys.executable, "-m", *command.split()]
    done = subprocess.run(line, cwd=project, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_forked_workers_with_threads_share_the_client_and_the_listed_calls_work(project, zcluster_cluster):
    z("deploy", "shop", cwd=project)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/users/"
        options = ["--preload", "--workers=2", "--threads=4", f"--bind=fd://{listener.fileno()}"]
        command = [sys.executable, "-m", "gunicorn", *options, "wsgi"]
        environment = os.environ | {"HOME": str(project)}  # for its control socket
        with subprocess.Popen(command, cwd=project, env=environment, pass_fds=[listener.fileno()]) as server:
            try:
                with httpx.Client(timeout=60, trust_env=False) as web, ThreadPoolExecutor(8) as threads:
                    answers = list(threads.map(web.post, [url + name for name in "abcdefgh"]))
            finally:
                server.terminate()
    with zcluster.LazyClient() as client:
        results = [client.jobs.get(answer.json()["job"]).result(60) for answer in answers]
        assert results == [f"Welcome, {name}" for name in "abcdefgh"]

        names = {"client": client, "f": "shop:welcome", "x": "ada", "when": datetime.now(UTC)}
        exec("\n".join(our_cells("Calls")), names)
        assert names["job"].result() == "Welcome, ada"


@zcluster.job
def greet(name: str) -> None:
    pass


@pytest.mark.zcluster(nodes=1, workers=2)
def test_the_chord_and_the_facts_about_values_and_variables(project, zcluster_cluster, monkeypatch):
    (project / ".env").write_text("FROM_FILE=yes")
    monkeypatch.setenv("FROM_SHELL", "yes")
    z("deploy", "feeds", "--env-file", ".env", cwd=project)
    content = b"x" * (2**20 + 1)
    (project / "large").write_bytes(content)
    os.mkfifo(project / "hung")
    hung, missing, large = ((project / name).as_uri() for name in ("hung", "missing", "large"))
    with zcluster_cluster.connect() as client:
        jobs = client.jobs
        assert jobs.enqueue("feeds:variables").result(60) == [None, "yes"]
        for length, error in ((len(content), "TooLarge"), (0, "WrongType")):
            assert jobs.enqueue("feeds:text", length).wait(60).error.startswith(error)
        with pytest.raises(zcluster.WrongType):
            jobs.enqueue(greet, 7)

        paths = jobs.enqueue("feeds:refresh", [missing, large], str(project)).result(90)
        assert {url: Path(path).read_bytes() == content for url, path in paths.items()} == {large: True}
        chord = jobs.enqueue("feeds:refresh", [hung], str(project), 1)
        assert chord.result(60) == {}
        assert [jobs.get(step.child).wait(60).state for step in chord.steps() if step.child] == ["cancelled"]


def test_the_listed_options_exist():
    options = {cell.removesuffix("=") for cell in our_cells("Options") if re.fullmatch(r"\w+=", cell)}
    assert {"retries"} < options <= set(inspect.signature(zcluster.job).parameters)


def test_a_lazy_client_connects_again_after_a_failure_and_after_close(monkeypatch):
    with pickle.loads(pickle.dumps(zcluster.LazyClient())) as client:
        stream = client.stream("orders")
        assert "not connected" in repr(client)
        with pytest.raises(zcluster.NotRunning):
            stream.append(b"")
        with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
            monkeypatch.setenv("ZCLUSTER_NAME", str(cluster.directory))
            with ThreadPoolExecutor(8) as threads:
                (kv,) = set(threads.map(lambda _: client.kv, range(8)))
            assert client.options(retries=1).submit(lambda: stream.append(b"")).result(60) == 0
            monkeypatch.setenv("ZCLUSTER_DIRECTORY", str(cluster.directory))
            assert client.kv is kv
            client.close()
            with pytest.raises(zcluster.Closed):
                kv.get("key")
            assert stream.append(b"") == 1
