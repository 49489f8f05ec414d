"""The page of measurements says where each figure is from, and a baseline shows what became slower."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from benchmarks import cached_reads, grid, headlines, hosts, jobs, python_build, report, store, sweep, tasks
from benchmarks.__main__ import Runner, say_outcome
from benchmarks.scorecard import (
    ETCD,
    ONE_NODE,
    OWN,
    REDIS,
    Outcome,
    Results,
    Run,
    all_experiments,
    cell_with_spread,
    slower,
)

pytestmark = pytest.mark.medium

RUN = Run("2031-01-02 03:04:05 UTC", "1234abcd", "tree", "2 cores of Abacus, Linux", "3.11.0", "etcd 3")
PUTS, PUT_TIME = store.PUTS[256], store.PUT_TIME[1]


@pytest.fixture
def results() -> Results:
    return {
        "store.one": Outcome(RUN, {PUT_TIME: {OWN: [700.0], ETCD: [1_000.0], ONE_NODE: [600.0], REDIS: [400.0]}}),
        "store.many": Outcome(RUN, {PUTS: {OWN: [1.0, 41_234.0, 90_000.0], ETCD: [5_000.0] * 3}}, {REDIS: "crashed"}),
        "tasks.submits": Outcome(
            RUN, {tasks.ROUND_TRIP: {OWN: [150.0]}, tasks.SUBMITS: {OWN: [41_234.0]}, "a count": {OWN: [1]}}
        ),
        "streams.one": Outcome(RUN, {}),
        "streams.small": Outcome(RUN, {}),
    }


@pytest.fixture
def pages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with copies of the published files, which `report` writes instead of them."""
    for name in ("RESULTS", "PAGE", "PICTURE", "README"):
        original = getattr(report, name)
        (tmp_path / original.name).write_bytes(original.read_bytes())
        monkeypatch.setattr(report, name, tmp_path / original.name)
    monkeypatch.setattr(report, "PLOT", tmp_path / report.PLOT.name)
    return tmp_path


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def test_every_experiment_has_a_table_on_the_page() -> None:
    blocks = {match[2] for match in report.BLOCK.finditer(report.PAGE.read_text())}
    assert blocks == {"run", "grid", *report.TABLES}
    shown = {name for table in report.TABLES.values() for name in report.named_by(table.sources)}
    assert shown | {grid.NAME, sweep.NAME} == set(all_experiments())


def test_headlines_get_five_alternating_rounds_and_other_figures_three(tmp_path: Path, monkeypatch) -> None:
    turns: dict[str, list[str]] = {name: [] for name in all_experiments()}
    monkeypatch.setattr(Runner, "_measure", lambda _, name, system, checkout: turns[name].append(system) or {})
    for name, experiment in all_experiments().items():
        Runner(RUN, tmp_path, baseline=None).alternate(name, experiment)
        assert name == sweep.NAME or min(map(turns[name].count, experiment.systems)) >= 3
    for headline in headlines.HEADLINES:
        for name in headline.experiments:
            sides = {headline.own, *headline.peers}
            order = [system for system in turns[name] if system in sides]
            first = order[: len(sides)]
            assert set(first) == sides
            assert order == (first + first[::-1]) * 2 + first


def test_main_targets_name_systems_of_their_experiment() -> None:
    for experiment in all_experiments().values():
        for target in (each for each in experiment.targets if each.main):
            assert {system for _, system in filter(None, (target.figure, target.reference))} <= set(experiment.systems)


@pytest.mark.parametrize(
    ("rounds", "text"),
    [
        ([], ""),
        ([200], "200"),
        ([210, 100, 200], "200±50%"),
        ([190, 200, 600], "200±200%"),
        ([0, 0, 2], "0 (0 to 2)"),
        ([1, 2, None], "2 (1 to not in time)"),
        ([None, None], "not in time"),
    ],
)
def test_spread_covers_every_round(rounds: list[float | None], text: str) -> None:
    assert cell_with_spread({PUTS: {OWN: rounds}}, PUTS, OWN) == text


def test_a_headline_takes_each_side_at_its_best_load(results: Results) -> None:
    results["store.callers"] = Outcome(RUN, {store.PUTS[64]: {OWN: [20_000.0], ETCD: [9_000.0]}})
    assert "| 41,000 | etcd (Go client) 9,000 |" in report.summary(results)


def test_a_target_may_use_a_peer_of_an_earlier_experiment(capsys: pytest.CaptureFixture[str]) -> None:
    earlier = {"jobs.backlog": Outcome(RUN, {jobs.BACKLOG: {jobs.CELERY: [500.0]}})}
    outcome = Outcome(RUN, {hosts.BACKLOG: {hosts.ONE_ON_POSTGRES: [1_000.0]}})
    say_outcome(hosts.EXPERIMENTS["backlog"], outcome, Outcome(RUN), earlier)
    assert "2.00 x Celery, MISSED" in capsys.readouterr().out


def test_a_run_publishes_its_worst_cell_and_its_plot(results: Results, pages: Path) -> None:
    ratios = {"slow": [2.0, 2.0, 3.0], "noisy": [1.0, 1.0, 9.0], "fast": [0.5] * 3}
    results[grid.NAME] = Outcome(RUN, {f"{name}: ratio": {OWN: rounds} for name, rounds in ratios.items()})
    report.publish(results)
    assert "| the worst cell: slow |  |  | 2±50% |" in report.PAGE.read_text()
    assert "In 2 of 3 cells" in report.PAGE.read_text()
    assert report.PLOT.name not in report.README.read_text()

    report.publish(results | {sweep.NAME: Outcome(RUN, picture="<svg/>")})
    assert report.PLOT.name in report.README.read_text()
    assert report.PLOT.read_text() == "<svg/>"


def test_chart_is_that_of_the_stored_results() -> None:
    assert report.PICTURE.read_text() == report.picture(report.load()), "run: python -m benchmarks.report"


def test_targets_compare_medians_in_the_right_direction(results: Results, capsys: pytest.CaptureFixture[str]) -> None:
    for name in ("store.one", "store.many"):
        say_outcome(all_experiments()[name], results[name], Outcome(RUN, {}), results)

    verdicts = [line for line in capsys.readouterr().out.splitlines() if line.startswith("  * ")]
    assert verdicts == [  # Redis has no figure in store.many, so its targets there get no verdict
        f"  * {PUT_TIME}: {OWN} 0.70 x {ETCD}, met (at most 0.75)",
        f"  * {PUT_TIME}: {ONE_NODE} 1.50 x {REDIS}, MISSED (at most 1.1)",
        f"  * {PUTS}: {OWN} 8.25 x {ETCD}, met (at least 8)",
    ]


def test_page_names_its_run_once_and_says_what_is_missing(results: Results, pages: Path) -> None:
    report.publish(results)

    page = report.PAGE.read_text()
    assert [page.count(fact) for fact in (RUN.started, RUN.commit, RUN.machine)] == [1, 1, 1]
    assert "Experiment store.many failed for Redis." in page and "Experiment jobs.one was not measured." in page
    assert "| tasks per second | 41,000 |" in report.README.read_text()
    assert len(ElementTree.parse(report.PICTURE).findall("{*}polyline")) == 2
    assert report.load(report.RESULTS) == results
    assert report.page(page, report.load(report.RESULTS)) == page


@pytest.mark.parametrize("name", ["store.many", "streams.one"])
def test_figures_of_two_runs_are_not_published(results: Results, pages: Path, name: str) -> None:
    before = contents(pages)
    results[name].run = replace(RUN, started="2032-01-01 00:00:00 UTC")
    with pytest.raises(ValueError, match="one run"):
        report.publish(results)
    assert contents(pages) == before


def test_a_standalone_table_names_its_own_run(results: Results, pages: Path) -> None:
    later = replace(RUN, started="2032-01-01 00:00:00 UTC")
    report.publish(results | {"durability.disk": Outcome(later, {PUTS: {"zcluster-buffered": [1.0]}})})
    page = report.PAGE.read_text()
    assert f"**The run:** {RUN.started}" in page and f"Measured separately: {later.started}" in page


def test_a_table_of_two_runs_says_which_experiment_is_from_the_other(results: Results, pages: Path) -> None:
    later = replace(RUN, started="2032-01-01 00:00:00 UTC")
    report.publish(results | {"store.one": Outcome(later, {})})
    assert f"Experiment store.one was measured separately: {later.started}" in report.PAGE.read_text()


def test_pages_show_the_stored_results() -> None:
    for path in (report.PAGE, report.README):
        assert path.read_text() == report.page(path.read_text(), report.load()), "run: python -m benchmarks.report"


def test_headlines_begin_with_processes_and_name_a_faster_peer(results: Results) -> None:
    rates = {OWN: [3_333.0], ONE_NODE: [7_000.0], REDIS: [10_900.0]}
    results["store.processes"] = Outcome(RUN, {store.PROCESS_PUTS[16]: rates})
    results["hosts.slow_commits"] = Outcome(RUN, {store.PROCESS_PUTS[16]: {hosts.ONE_ON_POSTGRES: [150.0]}})
    assert report.summary(results).splitlines()[2:4] == [
        "| writes per second, 16 processes, three nodes | 3,300 |  |",
        "| the same on one node | 7,000 | Redis (redis-py) 11,000 |",
    ]


@pytest.mark.parametrize(("minutes", "rounds"), [(60, 3), (0, 1)])
def test_every_system_gets_the_same_rounds_in_the_time_given(
    minutes: float, rounds: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("benchmarks.isolation.measure", lambda *_: {PUT_TIME: 1.0})
    runner = Runner(RUN, tmp_path, baseline=tmp_path, compared=["store.one"], minutes=minutes)
    experiment = store.EXPERIMENTS["one"]

    outcome, baseline = runner.alternate("store.one", experiment)
    assert outcome.measured[PUT_TIME] == {system: [1.0] * rounds for system in experiment.systems}
    assert baseline.measured[PUT_TIME] == {OWN: [1.0] * rounds, ONE_NODE: [1.0] * rounds}
    _, baseline = runner.alternate("store.many", store.EXPERIMENTS["many"])
    assert baseline.measured == {}


def test_quick_results_are_not_published(results: Results, pages: Path) -> None:
    before = contents(pages)
    results["store.one"].run = replace(RUN, quick=True)
    with pytest.raises(ValueError, match="quick"):
        report.publish(results)
    assert contents(pages) == before


def test_no_file_changes_if_one_cannot_be_written(pages: Path) -> None:
    before = contents(pages)
    with pytest.raises(FileNotFoundError):
        report.write_files({report.PAGE: "new", pages / "missing" / "chart": "new"})
    assert contents(pages) == before


@pytest.mark.parametrize(
    ("title", "now", "before", "is_slower"),
    [
        (PUTS, [70, 80, 85], [90, 100, 110], True),
        (PUTS, [90, 100, 110], [70, 80, 85], False),
        (PUTS, [70, 80, 95], [90, 100, 110], False),  # the rounds overlap
        (PUT_TIME, [90, 100, 110], [70, 80, 85], True),
        (PUT_TIME, [104, 105, 106], [99, 100, 101], False),  # too little
        (PUT_TIME, [None], [100], True),
        (PUT_TIME, [0], [0], False),
    ],
)
def test_slower_means_clearly_worse(title: str, now: list[float], before: list[float], is_slower: bool) -> None:
    baseline = {title: {OWN: before, ONE_NODE: before}}
    assert len(list(slower({title: {OWN: now}}, baseline))) == is_slower


@pytest.mark.parametrize(
    ("variables", "scheme", "is_optimized"),
    [
        ({"CONFIG_ARGS": "'--with-lto=full''--enable-optimizations''--disable-shared'"}, "venv", True),  # conda-forge
        ({"CONFIG_ARGS": "'--enable-shared' '--enable-optimizations'"}, "venv", True),
        ({"CONFIG_ARGS": "'--enable-shared' '--prefix=/usr'"}, "deb_system", True),
        ({"CONFIG_ARGS": "'--with-pydebug'", "Py_DEBUG": 1}, "deb_system", False),
        ({"CONFIG_ARGS": "'--enable-shared'", "PGO_PROF_USE_FLAG": "-fprofile-use"}, "venv", False),  # pyenv
        ({"CONFIG_ARGS": "'--enable-optimizations=no'"}, "venv", False),
        ({}, "venv", False),
    ],
)
def test_only_a_build_that_is_known_to_be_optimized_is_called_so(variables, scheme, is_optimized, monkeypatch) -> None:
    monkeypatch.setattr("sysconfig.get_config_var", variables.get)
    monkeypatch.setattr("sysconfig.get_scheme_names", lambda: (scheme,))
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    assert python_build.describe().endswith(", optimized)") == is_optimized


def test_skewed_calls_are_repeatable_and_have_the_stated_shape() -> None:
    calls = cached_reads.plan(seed=1, count=40_000)
    assert calls == cached_reads.plan(seed=1, count=40_000)
    assert calls != cached_reads.plan(seed=2, count=40_000)

    puts = [call for call in calls if call.is_put]
    assert len(puts) / len(calls) == pytest.approx(0.05, rel=0.1)
    for chosen in (calls, puts):
        by_key = Counter(call.key for call in chosen)
        assert by_key[cached_reads.KEYS[0]] / len(chosen) == pytest.approx(0.098, rel=0.2)  # 1 / sum(rank ** -0.99)
