"""The dashboard's page shows and controls a real cluster in a real browser."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.browser import Page, needs_browser, open_browser, serve_dashboard
from tests.e2e.tasks.other_programs import HOLD_WORKERS, other_program
from zcluster.cli.dashboard.server import Dashboard

pytestmark = needs_browser

MARKUP = "<img src=x onerror=document.title='broken'>"
CONTROLS = {"button", "checkbox", "slider", "listbox", "textbox", "searchbox", "combobox", "tab", "application", "link"}


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with open_browser(tmp_path_factory.mktemp("browser")) as page:
        yield page


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[zcluster.LocalCluster]:
    nodes, workers = getattr(request, "param", (3, 1))
    with zcluster.LocalCluster(nodes=nodes, workers=workers, engine="raft") as made:
        yield made


@pytest.fixture
def server(cluster: zcluster.LocalCluster) -> Iterator[Dashboard]:
    with serve_dashboard(cluster) as made:
        yield made


@pytest.fixture
def page(browser: Page, server: Dashboard) -> Iterator[Page]:
    """The dashboard of `cluster`, as soon as it shows something; at the end nothing may have gone wrong in it."""
    browser.complaints()
    browser.look(1280, 900)
    browser.driver.get(server.url)
    browser.wait(lambda: browser.text("#state") == "Healthy", "a healthy cluster")
    yield browser
    assert browser.complaints() == []
    browser.driver.get("about:blank")


def roles(page: Page) -> dict[str, str]:
    """What the ring shows, by node."""
    script = (
        "[...document.querySelectorAll('#ring .node')].map(n => [...n.querySelectorAll('.in')].map(t => t.textContent))"
    )
    return dict(page.ask(script))


def test_kill_the_leader_and_look_back(page: Page, cluster: zcluster.LocalCluster) -> None:
    before = cluster.wait_leader().name
    page.click("Kill")
    page.wait(lambda: roles(page).get(before) == "killed", "the dead leader")
    page.wait(lambda: "leader" in roles(page).values(), "its successor")
    after = next(name for name, role in roles(page).items() if role == "leader")
    page.wait(lambda: after in page.text("#events .leader"), "the event that says so")

    page.click("Replay recent events")
    for _ in range(40):  # back until the old leader leads again
        if roles(page).get(before) == "leader":
            break
        page.press("\ue012")  # the left arrow: the focus is on the slider
    assert roles(page)[before] == "leader"
    assert roles(page)[after] == "follower"
    page.press("\ue00c")  # Escape
    page.wait(lambda: roles(page).get(before) == "killed", "the present")
    page.click("Run")  # what helps: zcluster start
    page.wait(lambda: page.text("#state") == "Healthy", "a whole cluster again")


def fail() -> None:
    raise ValueError("on purpose")


def test_tasks_are_drawn_and_names_stay_text(page: Page, cluster: zcluster.LocalCluster) -> None:
    page.wait(lambda: page.ask("tasks.since !== null"), "a recording")
    with cluster.connect() as client:
        named = client.options(name=MARKUP)
        assert named.submit(pow, 2, 5).result() == 32
        named.actor(dict)
        page.click("Application")
        page.wait(lambda: MARKUP in page.text("#actor-table"), "the actor")
        page.look(400, 900)
        assert page.ask(CLIPPED) == []
        page.look(1280, 900)
        page.click("Cluster")
        with pytest.raises(ValueError, match="on purpose"):
            client.submit(fail).result()
        running = client.submit(time.sleep, 3600)
        runs_it = "Object.keys(tasks.running).find(worker => tasks.running[worker].function.endsWith('sleep'))"
        victim = page.wait(lambda: page.ask(runs_it), "a running task")
        assert "sleep" in page.text("#functions")
        cluster.kill(victim)  # it runs again elsewhere
        page.wait(lambda: page.ask("Object.values(tasks.running).some(run => run.attempt > 1)"), "its second run")
        running.cancel(running=True)
    page.wait(lambda: page.ask("[...tasks.bars.values()].flat().some(b => b.outcome === 'cancelled')"), "its end")
    assert MARKUP in page.text("#functions")
    assert page.ask("document.querySelectorAll('img').length") == 0 and "broken" not in page.driver.title
    outcomes = set(page.ask("[...tasks.bars.values()].flat().map(bar => bar.outcome)"))
    assert {"returned", "raised an exception", "killed: its process died", "cancelled"} <= outcomes
    page.ask("$('timeline').focus()")
    page.press("\ue012")
    assert page.text("#tip b")  # what was chosen by keyboard is told

    failed_bar = "[...tasks.bars.values()].flat().find(bar => bar.outcome === 'raised an exception')"
    assert "ValueError('on purpose')" in page.ask(f"describeBar({failed_bar})")
    page.ask(f"tasks.chosen = {failed_bar}")
    page.press("\ue007")  # Enter
    assert 'in fail\n    raise ValueError("on purpose")' in page.text("#failures details[open] pre")


@pytest.mark.parametrize("cluster", [(5, 0)], indirect=True)
def test_isolations_add_up_and_the_replay_shows_drops_and_the_hold(page: Page, cluster: zcluster.LocalCluster) -> None:
    def shows(cuts: int) -> bool:
        ring = page.ask("document.querySelector('#ring').textContent")
        lines = page.ask("document.querySelectorAll('#ring .link.wide').length")
        return lines == cuts and "drops some to n2" in ring and "elections are held" in ring

    cluster.hold_elections()
    cluster.drop("n1", "n2", kinds="VoteReply")
    for cuts, node in enumerate(["n4", "n5"], 1):
        page.ask(f"choose('{node}')")
        page.click("Isolate")
        page.wait(partial(shows, cuts), "one more cut")
    page.click("Heal the network")
    page.wait(lambda: page.text("#state") == "Healthy", "a whole network")
    page.click("Replay recent events")
    page.wait(lambda: page.ask("document.activeElement.id") == "replay-slider", "the replay")
    page.wait(lambda: "elections are held" in page.text("#ring") or page.press("\ue012"), "the step before the heal")
    page.wait(partial(shows, 2), "both cuts, once the nodes have moved apart")


def split_off_leader(page: Page, cluster: zcluster.LocalCluster) -> str | None:
    """Return the old leader if it has an entry alone. It has none if the one write in flight has reached the others."""
    leader = cluster.wait_leader().name
    page.click("Split off")
    page.wait(lambda: page.ask("document.querySelectorAll('#ring .link.wide').length === 1"), "one cut")
    assert page.ask("document.querySelectorAll('#ring .cross').length") == 0
    page.wait(lambda: roles(page).get(leader) != "leader" and "leader" in roles(page).values(), "another leader")
    last = cluster.entries(leader)[-1]
    terms = {entry["index"]: entry["term"] for entry in cluster.entries(cluster.wait_leader().name)}
    return leader if terms.get(last["index"]) != last["term"] else None


@pytest.mark.parametrize("cluster", [(5, 0)], indirect=True)
def test_partition_is_one_cut_and_ends_what_was_never_committed(page: Page, cluster: zcluster.LocalCluster) -> None:
    page.click("Send writes")
    page.wait(lambda: page.ask("(log.samples.at(-1)?.nodes || []).filter(n => n.log?.last > 50).length === 5"), "logs")
    while not (leader := split_off_leader(page, cluster)):
        page.click("Heal the network")
        page.wait(lambda: page.text("#state") == "Healthy", "a whole network")
    page.click("Heal the network")
    ends = "new Set(log.samples.at(-1).nodes.map(node => node.log.runs.at(-1)[2]))"
    page.wait(lambda: page.ask(f"{ends}.size === 1"), "equal ends of all logs")
    page.wait(lambda: f"{leader}: entr" in page.text("#log-story"), "what the old leader had alone")
    page.wait(lambda: page.text("#state") == "Healthy", "a whole network")
    page.click("Stop the writes")


LAGGING_LOGS = """(() => {
  const node = (name, last) => ({name, log: {first: 1, last, runs: [[1, last, 1]], durable: last, committed: last,
    applied: last, checkpoint: last - 3}});
  const nodes = [node("n1", 1234567), node("n2", 1234566), node("n3", 47), {name: "n4", log: null}];
  log.samples.push({at_ms: present(), terms: {1: "term 1"}, nodes});
  log.edge = null;
  const context = $("log").getContext("2d"), drawn = {texts: [], cells: []};
  context.fillText = (text, x) => {
    const {actualBoundingBoxLeft: left, actualBoundingBoxRight: right} = context.measureText(text);
    drawn.texts.push([text, x - left, x + right]);
  };
  context.fillRect = (x, y, width, height) => width === height && drawn.cells.push([x + width, y]);
  drawLog();
  delete context.fillText;
  delete context.fillRect;
  const {top, height} = logLayout(nodes, $("log").clientWidth), box = $("log").getBoundingClientRect();
  drawn.lagging = drawn.cells.filter(([, y]) => y === top + 2 * height).map(([right]) => right);
  pointAtEntry({offsetX: Math.max(...drawn.lagging) - 2, offsetY: top + 2 * height + 2, clientX: 0, clientY: 0});
  drawn.tip = $("tip").firstChild.textContent;
  showTip(null);
  log.samples.pop();
  return {...drawn, width: box.width};
})()"""
CLIPPED = """[...document.querySelectorAll("section *:not(.unseen, .unseen *)")].filter(element => {
  const box = element.getBoundingClientRect();
  const frame = element.parentElement.closest("svg#ring, section").getBoundingClientRect();
  return box.width && (box.left < frame.left - 1 || box.right > frame.right + 1);
}).map(element => element.outerHTML.slice(0, 100))"""


def test_nothing_is_clipped_and_a_lagging_log_has_its_own_range(page: Page, cluster: zcluster.LocalCluster) -> None:
    with cluster.connect() as client:
        assert client.options(name="long" * 40).submit(int, "x" * 200).exception()
    cluster.slow("all", ms=5)
    cluster.flaky("all", loss=0.01)
    page.wait(lambda: page.text("#failures pre") and "flaky" in page.text("#ring"), "long texts")
    page.ask("document.querySelector('#failures details').open = true")
    for width in (400, 1280):
        page.look(width, 900)
        assert page.ask(CLIPPED) == []
        drawn = page.ask(LAGGING_LOGS)
        assert [text for text, left, right in drawn["texts"] if left < -1 or right > drawn["width"]] == []
        indexes = [left for text, left, _ in drawn["texts"] if text.startswith("1,234,5") and "behind" not in text]
        assert max(drawn["lagging"]) < min(indexes)
        assert any("ends at 47" in text for text, _, _ in drawn["texts"])
        assert drawn["tip"] == "Entry 47"


@pytest.mark.parametrize("cluster", [(1, 2)], indirect=True)
def test_router_shows_a_program_until_it_ends(page: Page, cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    page.see("#router-policy", "policy auto · programs take turns")
    name = f"{MARKUP}{'long' * 40}\u202e\n.py"
    with other_program(cluster, tmp_path / name, HOLD_WORKERS) as pid:
        cells = "[...document.querySelectorAll('#programs tbody tr > *')].map(cell => cell.textContent)"
        page.wait(lambda: page.ask(cells) == [f"{ascii(name)[1:-1]} ({pid})", "3", "2"], "the program")
        page.see("#shares", "100 %")
        for width in (400, 1280):
            page.look(width, 900)
            assert page.ask(CLIPPED) == []
    page.wait(lambda: not page.ask(cells), "its end")

    shares = {f"n1.w{number}": number / 2080 for number in range(1, 65)}
    assert page.ask(f"describeShares({shares})") == ["64 workers, from 0.0 % (n1.w1) to 3.1 % (n1.w64)"]
    workers = [{"node": "n1", "running": number % 2} for number in range(64)]
    node = f"drawNode({{...state, workers: {workers}}}, state.nodes[0], {{x: 0, y: 0}})"
    assert "32/64 busy" in page.ask(f"{node}.textContent")


def names(page: Page) -> list[tuple[str, str]]:
    """(role, name) of everything that can be used, as a screen reader is told."""
    tree: list[dict[str, Any]] = page.driver.execute_cdp_cmd("Accessibility.getFullAXTree", {})["nodes"]
    found = [(n.get("role", {}).get("value"), n.get("name", {}).get("value", "")) for n in tree if not n.get("ignored")]
    return [(role, name.strip()) for role, name in found if role in CONTROLS]


@pytest.mark.parametrize("cluster", [(1, 1)], indirect=True)
def test_every_screen_and_no_mouse(page: Page, tmp_path: Path) -> None:
    for width in (400, 1280, 3840):
        for scheme in ("light", "dark"):
            page.look(width, 900, scheme)
            assert page.ask("document.documentElement.scrollWidth") <= width
    page.look(1280, 900)
    found = names(page)
    assert len(found) > 15 and all(name for _, name in found), found
    page.ask("document.body.focus()")
    for _ in range(60):
        if page.ask("document.activeElement.id") == "do-pause":
            break
        page.press("\ue004")  # Tab
    page.press("\ue007")  # Enter
    page.wait(lambda: roles(page) == {"n1": "paused"}, "a paused node")
    page.click("Run")  # what helps: zcluster resume
    page.wait(lambda: roles(page) == {"n1": "leader"}, "its return")


@zcluster.job
def charge(note: str, gate: str) -> None:
    if not Path(gate).exists():
        raise ValueError(note)


@zcluster.job(cron="30 2 1 1 *", timezone="Europe/Berlin")
def yearly() -> None:
    pass


@zcluster.job(retries=2, backoff=0.01)
def look_up(key: str) -> None:
    message = f"no entry\nfor {key}"  # the traceback quotes the next line, which must have no backslash
    raise LookupError(message)


@zcluster.job
def sell(key: str) -> None:
    zcluster.current_job().enqueue("look up", look_up, key).result()


@pytest.mark.parametrize("cluster", [(1, 1)], indirect=True)
def test_equal_failures_are_grouped_and_a_job_has_an_address(page: Page, cluster: zcluster.LocalCluster) -> None:
    odd_id = f"a/b #c?&id=%41+é {MARKUP}"
    with cluster.connect() as client, client.jobs.run(look_up, sell):
        job = client.jobs.options(id=odd_id).enqueue(sell, "tea")
        for each in (job, *client.jobs.enqueue_many(sell, [("tea",), ("milk",)])):
            each.wait()
        page.wait(lambda: page.ask("/:sell JobFailed[^\\n]*for tea 2 times/.test($('failures').innerText)"), "a group")
        assert "\\n" not in page.text("#failures")

        page.click("Application")
        page.see("#queues [data-state=failed]", "6")
        page.ask("document.querySelector('#queues [data-state=failed]').click()")
        page.see("#job-failures", "failed in attempt 3: LookupError: no entry for tea")
        groups = "[...$('job-failures').children]"
        assert page.ask(f"{groups}.map(row => row.firstChild.textContent)") == ["2 jobs"] * 2 + ["1 job"] * 2
        page.ask(f"{groups}.find(row => /:sell.*for tea/.test(row.textContent)).firstChild.click()")
        page.wait(lambda: page.ask("jobs.page?.total") == 2, "the group's jobs")

        page.ask("[...$('job-list').children].find(row => row.innerText.includes('a/b')).querySelector('a').click()")
        page.see("#linked-job summary", odd_id)
        address = page.driver.current_url
        assert "\\n" not in page.text("#linked-job")
        page.click(job.steps()[0].child)
        page.see("#linked-job dl", "attempts 1 to 33 times: LookupError: no entry for tea")
        page.driver.back()
        page.see("#linked-job summary", odd_id)
        page.click("Close")
        assert not page.ask("$('linked-job').checkVisibility()")
        page.driver.get("about:blank")
        page.driver.get(address)
        page.see("#linked-job summary", odd_id)
        assert page.ask("document.querySelectorAll('img').length") == 0

        client.jobs.purge("failed")
        page.driver.refresh()
        page.see("#linked-job", f"there is no job {odd_id!r}")


@pytest.mark.parametrize("cluster", [(1, 1)], indirect=True)
def test_jobs_and_streams(page: Page, server: Dashboard, cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    assert page.text("[role=tab][aria-selected=true]") == "Cluster"
    gate = tmp_path / "gate"
    with cluster.connect() as client, client.jobs.run(charge, yearly):
        failed = client.jobs.options(id=MARKUP).enqueue(charge, MARKUP, str(gate))
        delayed = client.jobs.options(delay=3600).enqueue(charge, "", str(gate))
        client.stream(MARKUP).append_all([b"a", b"b", b"c"])
        client.stream(MARKUP).group("billing").seek(1)
        failed.wait()
        page.wait(lambda: page.ask("state.job_queues?.[0]?.counts.failed"), "the failure")
        page.driver.refresh()
        page.wait(lambda: page.text("[role=tab][aria-selected=true]") == "Application", "the application's tab")

        page.wait(lambda: f"ValueError: {MARKUP}" in page.text("#job-list"), "the failed job")
        page.ask("document.querySelector('#job-list .failed summary').click()")
        page.wait(lambda: "raise ValueError(note)" in page.text("#job-list pre"), "its traceback")
        page.wait(lambda: "30 2 1 1 * Europe/Berlin" in page.text("#schedules"), "the schedule")
        page.wait(lambda: page.text("#stream-table .group td:last-child") == "2", "the group's lag")
        assert page.text("#stream-table tbody th") == MARKUP
        assert page.ask("document.querySelectorAll('img').length") == 0
        page.look(400, 900)
        assert page.ask("document.documentElement.scrollWidth") <= 400
        assert page.ask(CLIPPED) == []
        assert all(name for _, name in names(page))

        page.ask("$('search-id').focus()")
        page.press(delayed.id[:-1])
        page.wait(lambda: delayed.id in page.text("#job-list") and MARKUP not in page.text("#job-list"), "one job")
        page.ask("document.querySelector('#job-functions [data-state=failed]').click()")
        page.wait(lambda: page.text("#job-title") == f"Failed jobs of {failed.info().function}", "a function's jobs")
        assert MARKUP in page.text("#job-list") and delayed.id not in page.text("#job-list")

        gate.touch()
        page.click("Pause")
        page.wait(lambda: "queue default is paused" in page.text("#problems"), "the pause")
        page.click("Retry")
        page.wait(lambda: page.text("#queues [data-state=waiting]") == "2", "the job that the pause holds")
        page.click("Resume")
        page.wait(lambda: page.text("#queues [data-state=done]") == "1", "the retried job's end")
        assert failed.info().state == "done"
        page.ask("document.querySelector('#queues [data-state=waiting]').click()")
        page.wait(lambda: delayed.id in page.text("#job-list"), "the waiting job")
        page.click("Cancel")
        page.wait(lambda: page.text("#job-title") == "Waiting jobs in default: none", "an empty list")
        assert delayed.info().state == "cancelled"

        server.read_only = True
        page.driver.refresh()
        page.wait(lambda: page.text("#job-list summary"), "the jobs")
        changes = "[...document.querySelectorAll('button:not([data-state], [role=tab])')]"
        assert page.ask(f"{changes}.filter(b => b.checkVisibility()).map(b => b.textContent)") == []
        page.click("Cluster")
        assert page.ask("$('ring').checkVisibility() && !$('do-kill').checkVisibility()")


@pytest.mark.parametrize("cluster", [(1, 0)], indirect=True)
def test_page_promises_no_data_after_a_power_cut(page: Page, cluster: zcluster.LocalCluster) -> None:
    cluster.power_cut()
    page.wait(lambda: page.text("#state") == "Stopped", "a stopped cluster")
    assert page.text("#problems").startswith("The power was cut; what was not synced is lost.")
    assert "kept" not in page.text("#problems")
