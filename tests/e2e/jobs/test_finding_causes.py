"""Python, the shell and the dashboard each find the causes of the faults that are planted in `troubled`."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.browser import Page, needs_browser, open_browser, serve_dashboard
from tests.e2e.cli.commands import in_process, z
from tests.polling import until
from zcluster import Client
from zcluster.errors import InvalidInput

WAIT_S = 120
MARKUP = "<img src=x>\x1b[2J"
SHOWN_MARKUP = r"<img src=x>\x1b[2J"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[zcluster.LocalCluster]:
    place = tmp_path_factory.mktemp("shop")
    shutil.copy(Path(__file__).with_name("troubled.py"), place / "shop.py")
    with zcluster.LocalCluster(nodes=1, workers=1) as made:
        z("-c", str(made.directory), "deploy", "shop", cwd=place)
        yield made


@pytest.fixture(scope="module")
def client(cluster: zcluster.LocalCluster) -> Iterator[Client]:
    with cluster.connect() as connected:
        connected.stream("clicks").append_all([b"click"] * 10_000)
        connected.stream("refunds").append(b"refund")
        yield connected


def shell(client: Client, *words: str) -> str:
    return in_process("-c", client.spec.directory, *words).stdout


def failed(client: Client, function: str, *args: Any) -> zcluster.Job[Any]:
    job = client.jobs.enqueue(f"shop:{function}", *args)
    assert job.wait(WAIT_S).state == "failed"
    return job


def backing_off(client: Client) -> zcluster.Job[Any]:
    job = client.jobs.enqueue("shop:ship")
    until(lambda: job.info().awaits_retry, WAIT_S)
    return job


def found(client: Client, **conditions: Any) -> list[str]:
    return [info.id for info in client.jobs.search(order="oldest", **conditions).jobs]


def test_search_matches_parts_of_values_or_a_named_value_exactly(client: Client) -> None:
    plain = failed(client, "charge", 4711).id
    longer = failed(client, "charge", 47110).id
    large = failed(client, "charge", {"tags": ["Große Straße"], "customer": 4711}, "x" * 5000).id
    assert found(client, argument="4711") == [plain, longer, large]
    assert found(client, argument="customer=4711") == [plain, large]
    assert found(client, argument="GROSSE", error="Card Expired") == [large]
    assert found(client, argument="4711", error="KeyError") == found(client, argument="note=4711") == []


def test_search_takes_base64_quoted_values_and_names_with_hyphens(client: Client) -> None:
    job = failed(client, "charge", {"shop-id": 58, "link": "/?user=9"}, "YWJjZA==")
    for text in ("YWJjZA==", "note='YWJjZA=='", "shop-id=58", "?user=9"):
        assert found(client, argument=text) == [job.id], text
    assert found(client, argument="shop-id=5") == []


def test_hidden_arguments_match_nothing_and_hide_the_results_of_steps(client: Client) -> None:
    job = failed(client, "log_in", "hunter2")

    @zcluster.job(name="shop:log_in")
    def older_copy(password: str) -> None:
        """Its jobs' records do not say that the arguments are hidden."""

    client.jobs.options(delay=3600).enqueue(older_copy, "hunter2")
    assert found(client, argument="hunter2") == client.jobs.retry_all(argument="password=hunter2") == []
    assert "hunter2" not in shell(client, "jobs", "show", job.id, "--json")
    echo, check = job.steps(reveal=True)
    assert echo.result == "hunter2"
    assert (check.name, check.state, check.error[:11]) == ("check the password", "failed", "ValueError:")


def test_pages_leave_out_no_job_when_earlier_ones_go(client: Client) -> None:
    jobs = client.jobs.options(queue="paged").enqueue_many("shop:charge", zip(range(1100)))
    first = client.jobs.search("waiting", queue="paged", limit=3)
    assert ([info.args for info in first.jobs], first.total) == ([[1099], [1098], [1097]], 1100)
    jobs[1097].cancel()
    words = ("jobs", "list", "waiting", "--queue=paged", "--newest", "--limit=1097", f"--after={first.next}", "--json")
    rest = json.loads(shell(client, *words))
    assert ([job["args"][0] for job in rest["jobs"]], rest["next"]) == (list(range(1096, -1, -1)), None)
    with pytest.raises(InvalidInput, match="same order"):
        client.jobs.search(order="oldest", after=first.next)
    client.jobs.cancel_all(queue="paged")
    client.jobs.purge("cancelled", queue="paged")


def test_retry_all_takes_only_the_matches(client: Client) -> None:
    wanted, other = failed(client, "charge", "ann"), failed(client, "charge", "anne")
    with pytest.raises(InvalidInput, match="empty"):
        client.jobs.retry_all(argument="")
    assert shell(client, "jobs", "retry", "--all", "--argument", "customer=ann") == f"Retried {wanted.id}\n"
    assert (wanted.result(WAIT_S), other.info().state) == (12, "failed")


def test_retry_all_leaves_a_job_that_has_changed_since_the_search(client: Client) -> None:
    jobs = [failed(client, "charge", "changing") for _ in range(27)]
    assert client.jobs.retry_all(argument="changing", progress=lambda _: jobs[-1].cancel()) == jobs[:-1]
    assert jobs[-1].info().state == "cancelled"


def test_retry_now_ends_a_back_off_but_no_delay(client: Client) -> None:
    job, delayed = backing_off(client), client.jobs.options(delay=3600).enqueue("shop:ship")
    assert not job.retry() and not delayed.retry(now=True)
    shell(client, "jobs", "retry", "--now", job.id)
    assert job.wait(WAIT_S).state == "done"
    job = backing_off(client)
    assert client.jobs.retry_all("waiting", function="shop:ship") == [job]


def test_output_has_each_attempt_and_the_logs_have_each_line_once(client: Client) -> None:
    job = failed(client, "charge", "printer")
    assert shell(client, "logs", "-n", "100000").count("about printer") == 1
    job.retry()
    job.wait(WAIT_S)
    assert (job.output()[0].attempt, job.output()[0].text) == (1, f"asking the bank about printer {MARKUP}")
    logged, unfinished = job.output(limit=2)
    assert logged.text.endswith("the bank hesitates") and (unfinished.attempt, unfinished.text) == (2, "paid")
    log = client.spec.path / "logs" / "job-output.log"
    log.rename(f"{log}.1")
    assert shell(client, "jobs", "output", job.id).count(f"printer {SHOWN_MARKUP}") == 2


def test_output_has_the_end_of_a_progress_bar_and_follows_a_reopened_stream(client: Client) -> None:
    for _ in range(2):
        job = client.jobs.enqueue("shop:draw_progress")
        job.result(WAIT_S)
        assert [line.text for line in job.output()] == ["a,b", "100%"]


def test_logs_have_each_line_of_a_replica_once(client: Client) -> None:
    client.service("Model").say("hello from a replica").result(WAIT_S)
    until(lambda: "hello from a replica" in shell(client, "logs", "jobs", "-n", "100000"), WAIT_S)
    assert shell(client, "logs", "-n", "100000").count("hello from a replica") == 1


def test_output_tells_overlapping_jobs_apart_and_outlasts_a_kill(client: Client) -> None:
    jobs = [*client.jobs.enqueue_many("shop:greet", zip("ab")), client.jobs.enqueue("shop:crash")]
    for job in jobs:
        job.wait(WAIT_S)
    assert [[line.text for line in job.output()] for job in jobs] == [["a was here"], ["b was here"], ["last words"]]


def test_steps_have_times_results_children_and_the_wait(client: Client) -> None:
    job = failed(client, "order", "stepper")
    reserve, payment = job.steps()
    assert reserve.result == ["shelf", 7] and reserve.ended_at - reserve.started_at >= 0.05
    assert (payment.state, payment.error) == ("failed", f"ValueError: card expired {MARKUP}")
    child = client.jobs.get(payment.child, payment.child_queue).info()
    assert (child.parent, child.parent_queue) == (job.id, "orders")
    job.retry()
    until(lambda: len(job.steps()) == 3, WAIT_S)
    assert [(step.kind, step.state) for step in job.steps()[1:]] == [("child", "done"), ("receive", "waiting")]
    assert not job.retry(now=True)
    assert re.search(rf"payment +child {child.id} +done .* 12\n", shell(client, "jobs", "show", job.id))


def test_trends_name_the_reason(client: Client) -> None:
    with client.stream("clicks").group("index") as group:
        until(lambda: group.trend(0.5).direction == "catching up", WAIT_S)
        until(lambda: "per record" in group.trend(0.01).reason, WAIT_S)
    stuck = r"refunds +books +1 +0/s +no progress .*KeyError: 'currency'"
    until(lambda: re.search(stuck, shell(client, "streams", "trend", "--for", "10ms")), WAIT_S)
    job = client.jobs.options(queue="unserved").enqueue("shop:ship")
    assert client.jobs.trend("unserved", 0.01).backlog == 1
    assert re.search(r"unserved .*no progress .*no job runner", shell(client, "jobs", "trend", "--for", "10ms"))
    job.cancel()


def test_async_calls_give_the_same_answers(client: Client) -> None:
    job, waiting = failed(client, "order", "awaited"), backing_off(client)

    async def ask() -> None:
        jobs = client.aio.jobs
        same = await jobs.get(job.id)
        assert await jobs.search(argument="awaited") == client.jobs.search(argument="awaited")
        assert (await same.steps(), await same.output()) == (job.steps(), job.output())
        assert [one.id for one in await jobs.retry_all(argument="awaited")] == [job.steps()[1].child, job.id]
        assert await (await jobs.get(waiting.id)).retry(now=True)
        assert (await jobs.trend("empty", 0.01)).direction == "caught up"
        assert (await client.aio.stream("refunds").group("books").trend(0.01)).backlog == 1

    asyncio.run(ask())


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with open_browser(tmp_path_factory.mktemp("browser")) as page:
        yield page


@pytest.fixture
def page(browser: Page, cluster: zcluster.LocalCluster) -> Iterator[Page]:
    with serve_dashboard(cluster) as server:
        browser.complaints()
        browser.look(1280, 900)
        browser.driver.get(server.url)
        yield browser
        assert browser.complaints() == []
        assert browser.ask("document.querySelectorAll('img').length") == 0
        browser.driver.get("about:blank")


@needs_browser
def test_page_shows_the_cause_of_a_failure_a_lag_and_a_slow_method(page: Page, client: Client) -> None:
    job = failed(client, "order", "ada")
    page.type("#search-argument", "customer=ada")
    page.wait(lambda: page.text("#job-title").endswith("“customer=ada”"), "the customer's jobs")
    page.driver.find_element("xpath", "//summary[b='shop:order']").click()
    page.click(job.steps()[1].child)
    page.see("#linked-job", 'raise ValueError(f"card expired')
    page.see("#linked-job .output", f"asking the bank about ada {SHOWN_MARKUP}")
    page.click(job.id)
    page.see("#linked-job .steps", "['shelf', 7]")

    for cause in ("catching up by", "per record", "no progress", "KeyError: 'currency'"):
        page.see("#backlogs", cause)

    client.service("Model").say("quickly").result(WAIT_S)
    client.service("Model").predict().result(WAIT_S)
    page.see("#methods", "Model.predict")
    rows = page.ask("[...document.querySelectorAll('#methods tbody tr')].map(r => [...r.cells].map(c => c.innerText))")
    mean_runs = {name: run for name, _wait, run, *_ in rows}
    assert float(mean_runs["Model.predict"].removesuffix(" s")) >= 1.2 and "Model.say" in mean_runs


@needs_browser
def test_page_retries_jobs_and_asks_before_a_fault(page: Page, client: Client, cluster: zcluster.LocalCluster) -> None:
    jobs = [failed(client, "charge", "acme") for _ in range(21)]
    other = failed(client, "charge", "zenith")
    page.type("#search-argument", "acme")
    page.driver.find_element("css selector", "#search-state [value=failed]").click()
    page.see("#job-title", "“acme”: the latest 20 of 21")
    page.click("Next")
    page.see("#job-list", jobs[0].id)
    page.click("Retry all 21")
    page.question().accept()
    page.see("#job-outcome", "Retried 21 jobs")
    assert [job.result(WAIT_S) for job in jobs] == [12] * 21 and other.info().state == "failed"

    waiting = backing_off(client)
    page.type("#search-id", waiting.id)
    page.see("#job-list", "the carrier is down")
    page.click("Retry now")
    assert waiting.wait(WAIT_S).state == "done"
    page.click("Run now")
    until(lambda: client.jobs.list("done", function="shop:report"), WAIT_S)

    page.click("Cluster")
    page.click("Kill")
    assert "runs shop" in page.question().text
    page.question().dismiss()
    assert "Kill" not in page.text("#outcome") and cluster.describe().state == "healthy"
    page.click("Send writes")
    page.question().accept()
    page.click("Stop the writes")
