"""The page of measurements is one run within its time, and a baseline shows what became slower."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from benchmarks import cached_reads, chart, durability, hosts, jobs, python_build, report, runner, store, sweep, tables
from benchmarks.__main__ import of_page, say_outcome
from benchmarks.isolation import Failed, TooSlow
from benchmarks.ratios import Comparison, Figure, speedup_text
from benchmarks.runner import ROUNDS_MAX, ROUNDS_MIN, OutOfTime, Progress, Runner
from benchmarks.scorecard import (
    ETCD,
    ONE_NODE,
    OWN,
    REDIS,
    Experiment,
    Figures,
    Outcome,
    Results,
    Run,
    all_experiments,
    cell_with_spread,
    slower,
)
from zcluster.bench.workload import KvWork

pytestmark = pytest.mark.medium

RUN = Run("2031-01-02 03:04 UTC", "1234abcd", False, "2 cores of Abacus, Linux", 150, "3.11.0", "etcd 3")
PUTS, PUT_TIME = store.PUTS[1_000], store.PUT_TIME[1]
DRIFT = [1.0, 2.0, 0.5, 4.0, 1.0, 0.25]
"""The machine's speed in each round. Its geometric mean is 1."""


@pytest.fixture
def results() -> Results:
    measured = {
        PUT_TIME: {OWN: [700.0], ETCD: [1_000.0], ONE_NODE: [600.0], REDIS: [400.0]},
        PUTS: {OWN: [41_234 * speed for speed in DRIFT], ETCD: [5_000 * speed for speed in DRIFT]},
    }
    return Results(RUN, {"store.callers": Outcome(measured, {REDIS: "crashed"})})


@pytest.fixture
def complete() -> Results:
    """A run that has every figure of the page, and in which all systems are equal."""
    outcomes = {name: Outcome({}) for name in tables.systems_by_experiment()}
    for table in tables.TABLES.values():
        for figure in table.figures():
            outcomes[figure.experiment].measured.setdefault(figure.title, {})[figure.system] = DRIFT
    return Results(RUN, outcomes)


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


class Machine:
    """Stands for the measurements and the clock. A measurement takes 10 s, and `rate` gives its figure."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0.0
        self.turns: list[tuple[str, str]] = []
        self.rate: Callable[[str, str], float] = lambda name, system: 1.0
        self._directory = directory
        monkeypatch.setattr(runner, "LOGS", directory)
        monkeypatch.setattr(Runner, "elapsed_s", property(lambda _: self.now_s))
        monkeypatch.setattr("benchmarks.isolation.measure", self._measure)

    def _measure(self, arguments: list[str], limit_s: float, checkout: Path, inputs: Path, log: Path) -> Figures:
        name, system = arguments[3:5]
        log.touch()
        self.turns.append((name, system))
        self.now_s += min(10, limit_s)
        if limit_s < 10:
            raise TooSlow
        return {PUTS: self.rate(name, system)}

    def run(self, *names: str, budget_s: float = math.inf) -> list[Progress]:
        """Do the page's run of experiments that compare zcluster with etcd."""
        experiment = Experiment(lambda *_: {}, (OWN, ETCD))
        page = {
            name: Progress(f"store.{name}", experiment, [Comparison(Figure(f"store.{name}", PUTS, OWN), ETCD)])
            for name in names
        }
        running = Runner(self._directory, budget_s=budget_s)
        with suppress(OutOfTime):
            for progress in running.schedule(page):
                running.add_round(progress)
        return list(page.values())


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setattr("benchmarks.runner.MORE_ROUNDS", {"store.web", "store.callers"})
    return Machine(tmp_path, monkeypatch)


def test_page_has_at_most_twelve_tables_in_their_order() -> None:
    assert [match[2] for match in report.BLOCK.finditer(report.PAGE.read_text())] == ["run", *tables.TABLES]
    assert len(tables.TABLES) <= 12


def test_the_run_measures_every_system_that_a_table_shows() -> None:
    measured = of_page(all_experiments())
    for name, shown in tables.systems_by_experiment().items():
        assert set(measured[name].systems) == shown


def test_no_figure_stands_in_two_tables() -> None:
    counts = Counter(
        key for table in tables.TABLES.values() for key in {(figure.title, figure.system) for figure in table.figures()}
    )
    assert [key for key, count in counts.items() if count > 1] == []


def test_readme_shows_comparisons_of_the_page() -> None:
    shown = {each for table in tables.TABLES.values() for each in table.comparisons()}
    assert {each for row in tables.HEADLINES for each in row.comparisons().values()} <= shown


@pytest.mark.parametrize(
    ("title", "own", "peer", "text"),
    [
        (PUTS, [2 * speed for speed in DRIFT], DRIFT, "**2.0** (2.0 to 2.0)"),  # the drift cancels out
        (PUT_TIME, [2 * speed for speed in DRIFT], DRIFT, "**0.50** (0.50 to 0.51)"),
        (PUT_TIME, [9, *DRIFT], [None, *DRIFT], "1.0 (0.99 to 1.0), undecided"),
        (PUTS, [16, 36] * 3, [1] * 6, "**24** (12 to 50)"),  # wide, but all above 1
        (PUTS, [0.96, 1.09] * 3, [1] * 6, "1.0 (0.91 to 1.1), undecided"),  # narrow, but around 1
        (PUTS, [1_234] * 6, [1] * 6, "**1,200** (1,200 to 1,200)"),
        (PUTS, [1] * 6, [37] * 6, "**0.027** (0.027 to 0.027)"),
        (PUTS, [9.99] * 6, [1] * 6, "**10** (9.9 to 10)"),
        (PUTS, [2], [1], "2.0 (one round), undecided"),
        (PUTS, [2], [], "not measured"),
    ],
)
def test_a_speedup_is_paired_and_undecided_only_around_1(title: str, own: list, peer: list, text: str) -> None:
    outcomes = {"name": Outcome({title: {OWN: own, ETCD: peer}})}
    assert speedup_text(Comparison(Figure("name", title, OWN), ETCD).speedup(outcomes), "**") == text


def test_experiments_and_their_systems_take_turns(machine: Machine) -> None:
    machine.run("a", "b")
    forward = [("a", OWN), ("a", ETCD), ("b", OWN), ("b", ETCD)]
    backward = [("a", ETCD), ("a", OWN), ("b", ETCD), ("b", OWN)]
    assert machine.turns == (forward + backward) * (ROUNDS_MIN // 2)


def test_the_chosen_experiments_share_the_remaining_time(machine: Machine) -> None:
    page = machine.run("few", "web", "callers", budget_s=20 * (3 * ROUNDS_MIN + 8) + 5)
    assert tables.systems_by_experiment().keys() >= tables.MORE_ROUNDS
    assert [each.rounds for each in page] == [ROUNDS_MIN, ROUNDS_MIN + 4, ROUNDS_MIN + 4]
    assert [each.outcome.seconds for each in page] == [20 * each.rounds for each in page]
    assert machine.run("web")[0].rounds == ROUNDS_MAX


@pytest.mark.parametrize(("budget_s", "rounds"), [(35, [1, 0]), (70, [2, 1]), (410, [14, 6])])
def test_the_run_ends_in_time_with_whole_rounds(budget_s: float, rounds: list[int], machine: Machine) -> None:
    page = machine.run("web", "few", budget_s=budget_s)
    assert machine.now_s <= budget_s
    for system in (OWN, ETCD):
        assert [len(each.outcome.measured.get(PUTS, {}).get(system, [])) for each in page] == rounds


def test_a_failing_system_loses_only_its_later_rounds(machine: Machine) -> None:
    def rate(name: str, system: str) -> float:
        tries = machine.turns.count((name, system))
        if system == ETCD and (tries > 2 if name == "broken" else tries == 2):
            raise Failed("crashed")
        return 1

    machine.rate = rate
    broken, flaky = machine.run("broken", "flaky")
    assert broken.outcome.measured == {PUTS: {OWN: [1] * ROUNDS_MIN, ETCD: [1, 1]}}
    assert flaky.outcome.measured == {PUTS: {OWN: [1] * ROUNDS_MIN, ETCD: [1] * ROUNDS_MIN}}
    assert (broken.outcome.failures, flaky.outcome.failures) == ({ETCD: "crashed"}, {})


def test_a_baseline_takes_turns_with_each_variant_of_zcluster(machine: Machine, tmp_path: Path) -> None:
    progress = Progress("store.few", store.EXPERIMENTS["few"])
    Runner(tmp_path, baseline=tmp_path).add_round(progress)
    assert progress.outcome.measured[PUTS] == {system: [1] for system in progress.experiment.systems}
    assert progress.baseline.measured[PUTS] == {OWN: [1], ONE_NODE: [1]}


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


def test_a_target_may_use_a_peer_of_an_earlier_experiment(capsys: pytest.CaptureFixture[str]) -> None:
    outcome = Outcome({hosts.BACKLOG: {hosts.ONE_ON_POSTGRES: [1_000.0]}})
    progress = Progress("hosts.backlog", hosts.EXPERIMENTS["backlog"], outcome=outcome)
    say_outcome(progress, {jobs.BACKLOG: {jobs.CELERY: [500.0]}})
    assert "2.00 x Celery, MISSED" in capsys.readouterr().out


def test_a_run_publishes_its_plot(results: Results, pages: Path) -> None:
    report.publish(results)
    assert report.PLOT.name not in report.README.read_text()

    results.outcomes[sweep.NAME] = Outcome(picture="<svg/>")
    report.publish(results)
    assert report.PLOT.name in report.README.read_text()
    assert report.PLOT.read_text() == "<svg/>"


def test_chart_is_that_of_the_stored_results() -> None:
    assert report.PICTURE.read_text() == chart.picture(report.load().outcomes), "run: python -m benchmarks.report"


def test_chart_marks_every_estimate_at_its_place(results: Results) -> None:
    results.outcomes["tasks.start"] = Outcome({tables.START.title: {OWN: [1_000], "ProcessPoolExecutor": [1]}})
    picture = ElementTree.fromstring(chart.picture(results.outcomes))
    texts = {text.text: text.get("x") for text in picture.findall("{*}text")}
    assert {"8.2 (8.2 to 8.3)", "1.4 (one round), undecided", "not measured"} <= texts.keys()
    places = [float(mark.get("d")[1:].split()[0]) for mark in picture.findall("{*}path")]
    assert len(places) == 3
    assert places[-1] == float(texts["0.001"])


def test_targets_compare_medians_in_the_right_direction(results: Results, capsys: pytest.CaptureFixture[str]) -> None:
    rate = store.PUTS[256]
    results.outcomes["store.many"] = Outcome({rate: {OWN: [1.0, 41_234.0, 90_000.0], ETCD: [5_000.0] * 3}})
    for name, outcome in results.outcomes.items():
        say_outcome(Progress(name, all_experiments()[name], outcome=outcome), {})

    verdicts = [line for line in capsys.readouterr().out.splitlines() if line.startswith("  * ")]
    assert verdicts == [  # Redis has no figure in store.many, so its targets there get no verdict
        f"  * {PUT_TIME}: {OWN} 0.70 x {ETCD}, met (at most 0.75)",
        f"  * {PUT_TIME}: {ONE_NODE} 1.50 x {REDIS}, MISSED (at most 1.1)",
        f"  * {rate}: {OWN} 8.25 x {ETCD}, met (at least 8)",
    ]


def test_page_names_its_run_once_and_says_what_is_missing(results: Results, pages: Path) -> None:
    results.outcomes[tables.OUTAGE.experiment] = Outcome({tables.OUTAGE.title: {OWN: [50, 50], ETCD: [None, 1_000]}})
    report.publish(results)

    page = report.PAGE.read_text()
    assert [page.count(fact) for fact in (RUN.started, RUN.commit, RUN.machine)] == [1, 1, 1]
    assert f"| {PUTS} | 41,200 | etcd 5,000 | **8.2** (8.2 to 8.3) |" in page
    assert "| Redis not measured | not measured |" in page
    assert "Experiment store.callers failed for Redis." in page
    assert "etcd had no result in time in 1 of them" in page
    assert "| 41,000 | etcd (Go client) 5,000<br>one Redis (C client) not measured |" in report.README.read_text()
    assert report.load(report.RESULTS) == results
    assert report.page(page, report.load(report.RESULTS)) == page


def test_each_row_of_the_readme_has_its_speedups(complete: Results) -> None:
    rows = [line for line in report.block("headlines", complete).splitlines() if line.startswith("| ")][1:]
    assert len(rows) == len(tables.HEADLINES)
    for line, row in zip(rows, tables.HEADLINES, strict=True):
        assert line.count("1.0 (0.99\N{EN DASH}1.0), undecided") == len(row.peers)


def test_what_a_run_has_not_tried_is_left_out(complete: Results) -> None:
    def shown() -> list[list[str]]:
        texts = [report.page(path.read_text(), complete) for path in (report.PAGE, report.README)]
        texts.append(chart.picture(complete.outcomes))
        assert not any("not measured" in text for text in texts)
        return [[mark for mark in marks if mark in text] for text in texts]

    marks = ["hung leader", "spawn ", "`spawn`", ">spawn<", "30,000 dicts", "lost in power cuts", "SIGSTOP"]
    assert shown() == [
        ["hung leader", "spawn ", "30,000 dicts", "lost in power cuts", "SIGSTOP"],
        ["hung leader", "`spawn`"],
        ["hung leader", ">spawn<", "30,000 dicts"],
    ]
    for name in ("failover.hang", "ported.forkserver", "durability.power_cut"):
        del complete.outcomes[name]
    del complete.outcomes["tasks.start"].measured[tables.START.title]["ProcessPoolExecutor-spawn"]
    assert shown() == [[], [], []]


def test_lost_writes_are_summed_and_none_is_a_result() -> None:
    measured = {
        durability.ACKNOWLEDGED: {"zcluster-fsync": [900, 1_100], "zcluster-buffered": [1_000, 2_000]},
        durability.LOST: {"zcluster-fsync": [0, 0], "zcluster-buffered": [0, 32]},
    }
    table = report.block("durability", Results(RUN, {"durability.power_cut": Outcome(measured)}))
    assert "| `fsync` | 0 of 2,000 |" in table
    assert "| `buffered` | 32 of 3,000 |" in table
    assert "no result" not in table


def test_the_plot_has_the_load_of_the_readmes_writes() -> None:
    assert KvWork() == store.WORK
    options = {word for word in sweep.COMMAND.split() if word.startswith("-")}
    assert options <= {"--engine", "--callers-max", "--rounds"}


def test_the_page_names_the_source_that_was_measured() -> None:
    text = report.conditions(replace(RUN, release="1.2.3", source_tree="5678ef", is_modified=True))
    assert f"zcluster 1.2.3 at commit `{RUN.commit}` with uncommitted changes (source tree `5678ef`)" in text


def test_pages_show_the_stored_results() -> None:
    for path in (report.PAGE, report.README):
        assert path.read_text() == report.page(path.read_text(), report.load()), "run: python -m benchmarks.report"


def test_quick_results_are_not_published(results: Results, pages: Path) -> None:
    before = contents(pages)
    results.run = replace(RUN, quick=True)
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
