"""The dashboard serves metrics to callers that send the metrics secret, and that secret grants nothing else."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path

import pytest

from tests.unit.cli.dashboard.serving import FakeCluster, ask
from zcluster.cli.dashboard.server import Dashboard
from zcluster.cli.dashboard.view import Language
from zcluster.metrics import serve


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Dashboard]:
    monkeypatch.setattr(serve, "expose", lambda cluster, accept: (f"# for {accept}\n".encode(), "text/plain"))
    with Dashboard(FakeCluster(tmp_path), Language("zcluster", str)) as made:
        thread = threading.Thread(target=made.serve_forever, args=(0.005,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


def test_prometheus_gets_metrics_with_the_secret_of_the_file(server: Dashboard) -> None:
    secret = serve.read_secret(server.cluster.directory)
    given = {"Authorization": f"Bearer {secret}", "Accept": "text/plain"}
    assert ask(server, "/metrics", token="", **given) == (HTTPStatus.OK, b"# for text/plain\n")


def test_neither_secret_opens_what_the_other_one_is_for(server: Dashboard) -> None:
    secret = serve.read_secret(server.cluster.directory)
    assert ask(server, "/metrics")[0] == HTTPStatus.UNAUTHORIZED  # with the page's token
    assert ask(server, "/state", token=secret)[0] == HTTPStatus.FORBIDDEN
    assert ask(server, "/state", token="", Authorization=f"Bearer {secret}")[0] == HTTPStatus.FORBIDDEN


def test_page_of_another_address_gets_no_metrics(server: Dashboard) -> None:
    given = {"Authorization": f"Bearer {serve.read_secret(server.cluster.directory)}"}
    assert ask(server, "/metrics", Host="evil.example:80", **given)[0] == HTTPStatus.FORBIDDEN
    assert ask(server, "/metrics", Origin="http://evil.example", **given)[0] == HTTPStatus.FORBIDDEN
