"""The dashboard's page shows only what is true, and each of its buttons does what it seems to do, once."""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.e2e.browser import ENTER, ESCAPE, LEFT, RIGHT, WAIT_S, Page, needs_browser, open_browser, serve_dashboard
from tests.e2e.cli.commands import z
from tests.polling import until
from zcluster.cli.dashboard.server import Dashboard

pytestmark = needs_browser

BARS = "timelineRows().flatMap(barsOf)"
# A bar's name is null if the router does not know the function, as when an earlier test's program has gone.
SLEEP_BARS = f"{BARS}.filter(bar => bar.name?.endsWith('sleep'))"
# The marks of cuts whose middle is not under a node.
VISIBLE_CUTS = """[...document.querySelectorAll('#ring :is(.cross, .link.wide)')].filter(mark => {
  const {x, y, width, height} = mark.getBoundingClientRect();
  return !document.elementFromPoint(x + width / 2, y + height / 2).closest('.node');
}).length"""
# Of all single cuts in clusters of each size, in one direction and in both, those whose cross does not show whole.
HIDDEN_CUTS = """[3, 4, 5, 6, 7, 8, 9].flatMap(size => {
  const nodes = Array.from({length: size}, (_, i) => ({...state.nodes[0], name: `n${i + 1}`}));
  const pairs = nodes.flatMap((a, i) => nodes.slice(i + 1).map(b => [a.name, b.name]));
  const choices = pairs.flatMap(pair => [[pair], [pair, pair.toReversed()]]);
  return choices.filter(cuts => {
    state = {...state, nodes, network: {...state.network, cuts, sides: cuts[0].map(name => [name])}};
    moving.key = '';
    drawRing();
    return VISIBLE_CUTS !== 2;
  }).map(cuts => [size, cuts]);
})""".replace("VISIBLE_CUTS", VISIBLE_CUTS)


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Page]:
    with open_browser(tmp_path_factory.mktemp("browser")) as page:
        yield page


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=3, workers=1, engine="raft") as made:
        yield made


@pytest.fixture
def server(cluster: zcluster.LocalCluster) -> Iterator[Dashboard]:
    cluster.up()
    with serve_dashboard(cluster) as made:
        yield made


@pytest.fixture
def page(browser: Page, server: Dashboard) -> Iterator[Page]:
    browser.complaints()
    browser.look(1280, 900)
    browser.driver.get(f"{server.url}#cluster")
    browser.see("#state", "Healthy")
    yield browser
    complaints = browser.complaints()
    browser.driver.get("about:blank")
    assert complaints == []


@pytest.fixture
def client(cluster: zcluster.LocalCluster, server: Dashboard) -> Iterator[zcluster.Client]:
    with cluster.connect() as made:
        yield made


def note_actions(page: Page) -> None:
    """From now on, the page's `sent` has the verb of each action, from the moment at which the page sends it."""
    page.driver.execute_script(
        """const fetched = fetch;
        window.sent = [];
        window.fetch = (path, options) => {
          if (options.body) sent.push(JSON.parse(options.body).verb);
          return fetched(path, options);
        };"""
    )


def replay_last(page: Page, kind: str) -> None:
    """Click the latest event of a kind."""
    place = f"list.events.findIndex(each => each.event === {kind!r})"
    page.wait(lambda: page.ask(place) >= 0, f"the event {kind}")
    page.ask(f"$('events').children[{place}].click()")
    page.wait(lambda: page.ask("replay.step?.event") == kind, "the replay")


def offered(page: Page, selector: str) -> Any:
    usable = "!each.disabled && each.checkVisibility({visibilityProperty: true})"
    return page.ask(f"[...document.querySelectorAll({selector!r})].filter(each => {usable}).map(b => b.textContent)")


@zcluster.job(cron="30 2 1 1 *")
def yearly() -> None:
    pass


@zcluster.job
def greet(name: str) -> None:
    if name == "nobody":
        raise ValueError(name)


@zcluster.job
def linger(gate: str) -> None:
    until(Path(gate).exists, 10 * WAIT_S)


def test_a_double_click_or_a_held_key_has_one_effect(
    page: Page, cluster: zcluster.LocalCluster, client: zcluster.Client
) -> None:
    note_actions(page)
    with client.jobs.run(yearly):
        page.click("Application")
        page.double_click("Run now", lambda: page.see("#job-outcome", "done"))
        page.ask("document.querySelector('#schedules button').focus()")
        page.repeat_enter()
        page.double_click("Pause", lambda: page.see("#queues", "Resume"))
        page.ask("[1, 2].map(() => document.querySelector('#queues td:last-child button').click())")
        page.see("#queues", "active")
        assert page.ask("sent") == ["run_schedule", "pause_queue", "resume_queue"]
        until(lambda: client.jobs.list("done"))
        assert client.jobs.search().total == 1

    page.click("Cluster")
    page.double_click("Send writes", lambda: page.see("#do-write", "Stop"))
    page.click("Stop the writes")
    first = cluster.wait_leader().name
    page.double_click("Kill", lambda: page.wait(lambda: page.ask("state.leader") not in (first, None), "a successor"))
    assert page.ask("sent.slice(3)") == ["write", "write", "kill"]
    assert [node.name for node in cluster.describe().nodes if node.down] == [first]


def test_a_replay_offers_no_action_and_its_keys_work_everywhere(page: Page, cluster: zcluster.LocalCluster) -> None:
    cluster.kill("leader")
    actions = "#faults fieldset button, #fixes [aria-label^=Run]"
    page.wait(lambda: {"Kill", "Run"} <= set(offered(page, actions)), "the actions")
    replay_last(page, "killed")
    assert offered(page, actions) == []
    assert page.ask("document.querySelectorAll('#ring .chosen').length") == 0

    page.driver.find_element("css selector", "h1").click()
    at = page.ask("replay.at")
    page.press(LEFT, LEFT, RIGHT)
    assert page.ask("replay.at") == at - 1
    page.press(ESCAPE)
    assert page.ask("replay.step") is None and "Kill" in offered(page, actions)

    page.click("Replay recent events")
    page.wait(lambda: page.ask("document.activeElement.id") == "replay-slider", "the replay")
    last = page.ask("replay.at")
    page.press(LEFT)
    assert page.ask("replay.at") == last - 1
    page.ask("$('replay-on').focus()")
    page.press(ENTER, LEFT)  # the last step disables the button that has the focus
    assert page.ask("replay.at") == last - 1
    page.click("Application")
    assert page.ask("replay.step") is None


def test_a_replay_shows_the_term_that_a_restarted_leader_had_then(page: Page, cluster: zcluster.LocalCluster) -> None:
    (name,) = [each for each in cluster.kill("leader") if "." not in each]
    cluster.start(name, wait=True)
    until(lambda: len({node.term for node in cluster.describe().nodes}) == 1)
    term = cluster.describe().term
    (third,) = {"n1", "n2", "n3"} - {name, cluster.wait_leader().name}
    cluster.slow(third, ms=1)
    replay_last(page, "slow")
    assert page.ask("replay.step.then.nodes.map(node => node.term)") == [f"term {term}"] * 3
    assert re.findall(r"term \d+", page.ask("$('ring').ariaLabel")) == [f"term {term}"]


def test_no_node_hides_a_cut(page: Page, cluster: zcluster.LocalCluster) -> None:
    cluster.partition("n1", "n2", bridge="n3")
    page.wait(lambda: page.ask("state.network.cuts.length") and page.ask(VISIBLE_CUTS), "the cut")
    assert page.ask(HIDDEN_CUTS) == []


def test_targets_follow_the_size_of_the_cluster(browser: Page) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, serve_dashboard(cluster) as server:
        browser.complaints()
        browser.driver.get(server.url)
        browser.see("#who", "n1")
        assert offered(browser, "#several") == []
        cluster.scale(3)
        browser.wait(lambda: offered(browser, "#who button")[1:] == ["n1", "n2", "n3"], "three targets")
        assert (len(offered(browser, "#several")), browser.complaints()) == (1, [])
        browser.driver.get("about:blank")


def test_tasks_are_counted_on_either_tab_and_chunks_are_called_chunks(
    browser: Page, server: Dashboard, cluster: zcluster.LocalCluster, client: zcluster.Client
) -> None:
    cluster.restart("router")  # so that no recording of an earlier test goes on
    browser.driver.get(f"{server.url}#application")
    browser.wait(lambda: browser.ask("tasks.since"), "a recording")
    assert client.submit(pow, 2, 5).result() == 32
    assert sum(client.map(abs, range(20_000), chunksize=500)) == 19_999 * 10_000
    browser.click("Cluster")
    browser.see("#functions", "40 chunks done")
    assert "1 task done" in browser.text("#functions")

    before = time.time()
    cluster.restart("router")
    browser.see("#tasks-note", "No task has finished since")
    assert browser.ask("clock(wallClock(tasks.since), 0)") in browser.text("#tasks-note")
    assert before - 1 <= browser.ask("wallClock(tasks.since)") / 1000 <= time.time() + 1
    browser.driver.get("about:blank")


def test_a_failed_job_hides_no_other_and_its_remedies_are_commands(
    page: Page, cluster: zcluster.LocalCluster, client: zcluster.Client
) -> None:
    with client.jobs.run(greet):
        done, failed = client.jobs.enqueue_many(greet, [("ada",), ("nobody",)])
        assert (done.wait().state, failed.wait().state) == ("done", "failed")
    page.click("Application")
    page.driver.refresh()
    page.type("#search-argument", "ada")
    page.see("#job-title", "“ada”")
    page.wait(lambda: done.id in page.text("#job-list") and failed.id not in page.text("#job-list"), "the job")

    page.see("#fixes", "or, to discard the failed jobs:")
    page.ask("navigator.clipboard.writeText = text => (window.copied ??= []).push(text)")
    page.ask("document.querySelectorAll('#fixes [aria-label^=Copy]').forEach(button => button.click())")
    commands = [shlex.split(text) for text in page.ask("copied")]
    assert {command[0] for command in commands} == {"zcluster"}
    (discard,) = [command for command in commands if "cancel" in command]
    z("-c", str(cluster.directory), *discard[1:])
    assert failed.info().state == "cancelled"


@pytest.mark.parametrize(
    ("began", "recorded", "bars"),
    [
        pytest.param(-3500, [[-4000, 0]], 1, id="it had begun"),
        pytest.param(-2900, [[-4000, 0]], 1, id="its function was being loaded"),
        pytest.param(-3500, [[-4000, -3000], [-1000, 0]], 1, id="it outlasts the recording"),
        pytest.param(-2000, [[-4000, -3000], [-1000, 0]], 2, id="another began between two recordings"),
        pytest.param(-500, [[-4000, -3000], [-1000, 0]], 2, id="another began in the next recording"),
    ],
)
def test_a_run_has_one_bar_after_the_routers_silence(page: Page, began: int, recorded: Any, bars: int) -> None:
    page.wait(lambda: page.ask("tasks.since"), "a recording")
    found = page.driver.execute_script(
        """const [began, recorded] = arguments, now = present();
        takeTasks({
          workers: ['w'], functions: [], recorded: recorded.map(times => times.map(ms => now + ms)),
          bars: [['w', 'm:f', '', LAST_SEEN, 1, now + Math.min(began, -3000), now - 3000, 1]],
          running: {w: {function: 'm:f', program: '', attempt: 1, began_ms: now + began}},
        });
        return barsOf('w').map(bar => bar.outcome);""",
        began,
        recorded,
    )
    assert len(found) == bars and found[-1] is None


def test_nothing_runs_after_a_power_cut(page: Page, cluster: zcluster.LocalCluster, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    with cluster.connect() as client, client.jobs.run(linger):
        page.wait(lambda: page.ask("tasks.since"), "a recording")
        client.submit(pow, 2, 5).result()
        client.jobs.enqueue(linger, str(gate))
        sleeping = client.submit(time.sleep, 3600)
        page.see("#tasks-sum", "2 of 3 workers busy")
        cluster.pause("router")
        page.see("#tasks-note", "it is not known what runs")
        cluster.resume("router")
        page.see("#tasks-sum", "2 of 3 workers busy")
        assert page.ask(f"{SLEEP_BARS}.map(bar => bar.outcome)") == [None]
        page.click("Application")
        page.wait(lambda: "Interrupt" in offered(page, "#job-list button"), "the running job")

        cluster.partition("n1", "n2", "n3")
        page.see("#unanswered", "The store does not answer")
        assert not {"Interrupt", "Pause", "Retry"} & set(offered(page, "#application-panel button"))
        cluster.power_cut()
        cut_ms, cut_wall_ms = time.monotonic() * 1000, time.time() * 1000
        page.see("#state", "Stopped")
        assert "running" not in page.ask("$('application-panel').innerText").lower()

        page.click("Cluster")
        page.wait(lambda: page.ask("tasks.problem ? present() : 0") > cut_ms + 3000, "a later time")
        assert not re.search("busy|running|waiting|queued", page.ask("$('timeline').parentElement.innerText"))
        (bar,) = page.ask(SLEEP_BARS)
        assert bar["outcome"].startswith("was running") and bar["ended"] <= cut_ms
        assert page.ask(f"Math.max(...{BARS}.map(bar => wallClock(bar.ended)))") <= cut_wall_ms + 1000
        assert page.ask("gaps(rightEdge() - 1000, rightEdge()).map(([from, to]) => Math.round(to - from))") == [1000]
        page.wait(lambda: page.text("#log-table tbody").count("no answer") == 15, "logs that do not answer")
        gate.touch()
        cluster.up()
        sleeping.cancel(running=True)
