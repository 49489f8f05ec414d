"""A deployed service and consumer as `status`, the metrics and the dashboard's page show them."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest

import zcluster
from tests.e2e.browser import needs_browser, open_browser
from tests.polling import eventually, until
from zcluster.admin.deploying.deploy import deploy
from zcluster.cli.dashboard.server import Dashboard
from zcluster.cli.dashboard.view import Language
from zcluster.cli.observe.events import sentence
from zcluster.metrics.serve import samples

MARKUP = "<img src=x onerror=document.title=1>"
MODULE = f"""
import zcluster

@zcluster.service()
class Divider:
    def invert(self, number):
        if not number:
            raise ValueError({MARKUP!r})
        return 1 / number

@zcluster.consumer("orders", group="billing", attempts=1)
def bill(batch):
    raise ValueError({MARKUP!r})

def refuse():
    raise ValueError({MARKUP!r})

@zcluster.job(retries=0)
def trip():
    zcluster.current_job().undo("car", refuse)
    refuse()
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[zcluster.LocalCluster]:
    """The service has answered three calls, of which one failed, and a record blocks the consumer."""
    directory = tmp_path_factory.mktemp("app")
    (directory / "watched_app.py").write_text(MODULE)
    with zcluster.LocalCluster(nodes=1, workers=1) as made, made.connect() as client:
        with chdir(directory):
            deploy(made, "watched_app")
        for number in (1, 2, 0):
            client.service("Divider").invert(number).exception(60)
        client.stream("orders").append(b"order")
        yield made


def test_status_and_metrics_show_a_service_and_a_blocked_consumer(cluster: zcluster.LocalCluster) -> None:
    for attempt in eventually():
        with attempt:
            status = cluster.status()
            assert [service["calls"] for service in status["services"]] == [3]
            assert [consumer["state"] for consumer in status["consumers"]] == ["blocked"]
    (service,), (consumer,) = status["services"], status["consumers"]
    assert (service["name"], service["replicas"], service["errors"], consumer["lag"]) == ("Divider", 1, 1, 1)
    assert service["latency_p50_seconds"] > 0
    assert "consumer_blocked" in [problem["code"] for problem in status["problem_details"]]
    expected = {"zcluster_service_calls_total": 3, "zcluster_group_lag": 1, "zcluster_consumer_up": 0}
    expected |= {"zcluster_method_errors_total": 1, "zcluster_method_wait_seconds_count": 3}
    until(lambda: expected.items() <= {one["name"]: one["value"] for one in samples(cluster)}.items())


def test_problems_of_jobs_and_groups_open_and_close(
    cluster: zcluster.LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def further_codes() -> list[str]:
        status = cluster.describe()
        return [problem.code for problem in status.open_problem_details if problem not in status.problem_details]

    monkeypatch.setattr("zcluster.admin.status.groups.BEHIND_S", 0.1)
    with cluster.connect() as client:
        job = client.jobs.enqueue("watched_app:trip")
        mails = client.stream("mails")
        with mails.group("sender") as group:
            mails.append(b"hello")
            assert group.next(timeout=60) is not None
        until(lambda: further_codes() == ["job_undo_failing", "consumer_absent"])
        job.cancel(running=True, undo=False)
        mails.delete()
        until(lambda: further_codes() == ["jobs_failed"])
        job.cancel()
        until(lambda: further_codes() == [])


@needs_browser
def test_the_page_shows_them_and_an_error_stays_text(cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    with Dashboard(cluster, Language("zcluster", sentence)) as server, open_browser(tmp_path) as page:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            page.driver.get(server.url)
            page.wait(lambda: MARKUP in page.text("#consumers"), "the blocking record's error")
            assert (page.text("#state"), page.text("#open")) == ("Healthy", "1 open problem")
            assert MARKUP in page.text("#problems")
            cells = "[...document.querySelectorAll('#services td')].slice(0, 3).map(cell => cell.textContent)"
            page.wait(lambda: page.ask(cells) == ["running", "1 of 1", "3"], "the service's row")
            assert "Divider.invert" in page.text("#methods") and MARKUP in page.text("#methods summary")
            page.ask("document.querySelector('#methods summary').click()")
            page.ask("drawApps()")
            assert page.ask("document.querySelector('#methods details').open")
            assert "in invert" in page.text("#methods pre")
            assert (page.ask("document.images.length"), page.complaints()) == (0, [])
        finally:
            server.shutdown()
            thread.join()
