"""Write the results of a run into docs/reference/performance.md, its picture and the README's headlines.

The pages keep their text. Only the part between `<!-- NAME -->` and `<!-- end -->` is generated, from results.json.
After changing a table's layout, write them again with `python -m benchmarks.report`. Given the file of another run,
that command publishes it in place of results.json.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from benchmarks import chart, sweep
from benchmarks.isolation import ROOT, uninterrupted
from benchmarks.ratios import Figure, speedup_text
from benchmarks.scorecard import Outcomes, Results, Run
from benchmarks.tables import BOLD, HEADLINES, NOTES, TABLES, Cells, figure_text
from zcluster.bench.intervals import CONFIDENCE

RESULTS = ROOT / "benchmarks" / "results.json"
PAGE = ROOT / "docs" / "reference" / "performance.md"
PICTURE = PAGE.with_suffix(".svg")
PLOT = PAGE.with_name("sweep.svg")
README = ROOT / "README.md"
BLOCK = re.compile(r"(<!-- (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
NO_RUN = "No run has been published yet."


# -- files ------------------------------------------------------------------------------------------------------------
def load(path: Path = RESULTS) -> Results:
    return msgspec.json.decode(path.read_bytes(), type=Results)


def encode(results: Results) -> str:
    """Return JSON with one line for each experiment."""
    lines = (f'"{name}":{msgspec.json.encode(outcome).decode()}' for name, outcome in results.outcomes.items())
    return f'{{"run":{msgspec.json.encode(results.run).decode()},"outcomes":{{\n' + ",\n".join(lines) + "\n}}\n"


def write_files(texts: Mapping[Path, str]) -> None:
    """Replace all of these files or, if one cannot be written, none."""
    drafts = {path: path.with_name(f".{path.name}.new") for path in texts}
    with uninterrupted():
        try:
            for path, draft in drafts.items():
                draft.write_text(texts[path], encoding="utf-8")
            for path, draft in drafts.items():
                draft.replace(path)
        finally:
            for draft in drafts.values():
                draft.unlink(missing_ok=True)


def publish(results: Results) -> None:
    """Raises: ValueError, for the results of a quick run."""
    if results.run and results.run.quick:
        raise ValueError("the figures of a quick run mean nothing, and do not go on the page")
    pages = {path: page(path.read_text(encoding="utf-8"), results) for path in (PAGE, README)}
    if plot := plot_of(results.outcomes):
        pages[PLOT] = plot
    write_files({RESULTS: encode(results), PICTURE: chart.picture(results.outcomes), **pages})


# -- blocks -----------------------------------------------------------------------------------------------------------
def conditions(run: Run) -> str:
    commit = f"commit `{run.commit}`{' with uncommitted changes' if run.is_modified else ''}"
    if run.source_tree:
        commit = f"zcluster {run.release} at {commit} (source tree `{run.source_tree}`)"
    return (
        f"**The run:** {run.started}, {run.minutes:.0f} minutes, {commit}, {run.machine}, Python {run.python}. "
        f"A sync took {run.sync_us:,.0f} µs. Other programs used {run.other_cores:.2f} cores.\n\n"
        f"**The peers:** {run.peers}."
    )


def markdown(cells: Cells, notes: Sequence[str]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in cells]
    lines.insert(1, "|---|" + "---:|" * (len(cells[0]) - 1))
    return "\n".join([*lines, "", f"*{' '.join(notes)}*"])


def caption(of_table: Sequence[Figure], outcomes: Outcomes) -> Iterator[str]:
    """Name the experiments of a table and their rounds, and say what is missing from them."""
    figures = [figure for figure in dict.fromkeys(of_table) if figure.was_tried(outcomes)]
    if not figures:
        yield "The run has not measured this."
        return
    names = dict.fromkeys(figure.experiment for figure in figures)
    counts = [len(figure.rounds(outcomes)) for figure in figures]
    fewest = f"{min(counts)} to " if min(counts) < max(counts) else ""
    yield f"`{' '.join(names)}`, {fewest}{max(counts)} round{'s' * (max(counts) != 1)}."
    yield from (NOTES[name] for name in names if name in NOTES)
    for name, system in dict.fromkeys((figure.experiment, figure.system) for figure in figures):
        if system in outcomes[name].failures:
            yield f"Experiment {name} failed for {system}."
    for figure in figures:
        if lacking := sum(not value for value in figure.rounds(outcomes)):
            yield f"{figure.system} had no result in time in {lacking} of them, which its figures leave out."


def plot_of(outcomes: Outcomes) -> str:
    return outcomes[sweep.NAME].picture if sweep.NAME in outcomes else ""


def summary(run: Run, outcomes: Outcomes) -> str:
    """Return the README's table and its plot."""
    cells = [["", "zcluster", "peers", f"speedup ({CONFIDENCE:.0%} interval)"]]
    for row in HEADLINES:
        if tried := row.tried(outcomes):
            peers = (f"{name} {figure_text(each.other, outcomes, 2)}" for name, each in tried.items())
            speedups = (
                speedup_text(each.speedup(outcomes), BOLD).replace(" to ", "\N{EN DASH}") for each in tried.values()
            )
            cells.append([row.label, figure_text(row.figure, outcomes, 2), "<br>".join(peers), "<br>".join(speedups)])
    cores = run.machine.partition(", ")[0].replace("(R)", "")
    link = "[Performance](docs/reference/performance.md) has more."
    text = markdown(cells, [f"On {cores}, with every write synced.", link])
    if plot_of(outcomes):
        path = f"docs/reference/{PLOT.name}"
        text += f"\n\n`zcluster {sweep.COMMAND} --svg {PLOT.name}` draws the coroutines' writes:<br>"
        text += f'<a href="{path}"><img src="{path}" width="520" alt="Throughput and latency by callers"></a>'
    return text


def block(name: str, results: Results) -> str:
    if results.run is None:
        return NO_RUN
    if name == "run":
        return conditions(results.run)
    if name == "headlines":
        return summary(results.run, results.outcomes)
    notes = dict.fromkeys(caption(TABLES[name].figures(), results.outcomes))
    return markdown(TABLES[name].cells(results.outcomes), list(notes))


def page(text: str, results: Results) -> str:
    return BLOCK.sub(lambda match: f"{match[1]}\n{block(match[2], results)}\n\n{match[3]}", text)


if __name__ == "__main__":
    publish(load(*map(Path, sys.argv[1:2])))
