"""The end of `bench kv`, `tasks` and `streams`: tables, warnings, files and the exit code, however it has ended."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any

from zcluster.base.text.engine_words import leader_word
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.text.formatting import plural
from zcluster.bench import balancing, engines, pictures, verdicts
from zcluster.bench.comparison import RECOVERY, RESTART
from zcluster.bench.loops import Result
from zcluster.bench.power_cut import loss_text, total_of
from zcluster.bench.relevance import missing_checkpoint
from zcluster.bench.report import (
    check_objectives,
    header,
    ms_text,
    shared_settings,
    stall_warning,
    table,
    too_few_requests,
)
from zcluster.bench.rounds import Measured, Plan, median_result, to_json_of
from zcluster.bench.spreadsheet import rounds_csv
from zcluster.bench.streams import rates_table
from zcluster.bench.timeline import checkpoint_sentence
from zcluster.cli.bench.plan import objectives_of
from zcluster.cli.bench.shared import (
    check_files_differ,
    no_result,
    reason,
    report_caveats,
    report_other_work,
    report_stalls,
    result_warnings,
    why_nothing,
    write_picture,
)
from zcluster.cli.shared.app import CHECK_FAILED, App
from zcluster.cli.shared.arguments import write_result, write_text
from zcluster.config import FALLBACK_BALANCE
from zcluster.errors import Error


class Layout(Enum):
    SINGLE = auto()
    VARIANTS = auto()
    ENGINES = auto()
    POLICIES = auto()


class Report:
    """A run fills `measured` within `keeping_results`, and then calls `conclude`."""

    def __init__(self, app: App, options: Mapping[str, Any]) -> None:
        self.measured: list[Measured] = []
        self._app = app
        self._options = options
        self._objectives = objectives_of(options)
        self._cut_short: BaseException | None = None
        check_files_differ(options)

    @contextmanager
    def keeping_results(self) -> Iterator[None]:
        """Postpone Ctrl-C or an error until the end of `conclude`, if there is any result."""
        try:
            yield
        except (KeyboardInterrupt, Error) as error:
            self._cut_short = error
            self.measured = [each for each in self.measured if each.results]
            if not self.measured:
                if "output" in self._options and isinstance(error, KeyboardInterrupt):
                    self._app.warn(escape(f"there is no result yet, so {self._options['output']} is not written"))
                raise

    def conclude(self, layout: Layout, plan: Plan | None) -> int:
        """Show and save the results, and return the exit code. The running cluster has no `plan`."""
        app, measured = self._app, self.measured
        kills = plan.kills if plan else 0
        encoded = self._show(layout, plan)
        encoded |= report_stalls(app, list(_stall_warnings(measured, kills)))
        of_all = []
        if plan and plan.compares_checkpoints and not any(each.result().checkpoints for each in measured):
            of_all.append(missing_checkpoint(plan.variants))
        encoded |= report_caveats(app, {each.label: _caveats(each) + of_all for each in measured})
        encoded |= report_other_work(app, is_temporary=plan is not None)
        missed = self._check_objectives(measured[:1] if layout is Layout.POLICIES else measured)
        if self._objectives:
            encoded["slo"] = {"objectives": [objective.text for objective in self._objectives], "missed": missed}
            encoded["slo"] |= self._report_kills_left_out()
        runs = _named_runs(measured)
        advice = "" if plan else f"; see: {app.command} status"
        empty = [_named(name, why_nothing(result)) + advice for name, result in runs if not result.operations]
        if self._cut_short is not None:
            encoded |= {"partial": True, "error": reason(self._cut_short)}
            app.warn("the measurement was cut short, so this result is partial")
        elif empty:
            encoded["error"] = no_result("; ".join(empty))
        failed_policies = [
            f"{each.label} failed, so its figures are partly those of {FALLBACK_BALANCE}: {each.policy_error}"
            for each in measured
            if each.policy_error
        ]
        broken = [
            _named(
                each.label, "a power cut lost acknowledged writes under fsync; that is a bug in zcluster or the disk"
            )
            for each in measured
            if each.results[0].settings.get("durability") == "fsync" and any(loss.lost for loss in each.losses)
        ]
        if len(empty) < len(runs):  # otherwise an earlier file is worth more
            write_result(self._options.get("output"), encoded)
            if "csv" in self._options:
                write_text(self._options["csv"], rounds_csv(measured, kills, encoded))
            self._draw([*result_warnings(encoded), *empty, *failed_policies])
        app.emit(encoded)
        failures = [*(empty or [f"missed {sentence}" for sentence in missed]), *failed_policies, *broken]
        for failure in empty + broken if app.json else failures:
            app.error(failure)
        if self._cut_short is not None:
            raise self._cut_short  # this adds the reason, and the exit code
        return CHECK_FAILED if failures else 0

    def _show(self, layout: Layout, plan: Plan | None) -> dict[str, Any]:
        """Print the figures, and return their JSON."""
        app, measured = self._app, self.measured
        by_label = {each.label: each for each in measured}
        compared = verdicts.common_rounds(measured)
        encoded = to_json_of(measured[0])
        ending = []
        if plan is None:
            lines = _single_lines(measured[0])
        elif len(plan.variants) == 1:
            lines = [_conditions(measured), *_single_lines(measured[0])]
        elif layout is Layout.POLICIES:
            lines = [
                balancing.trials_text([_trial(each, verdicts.mean_result(each)) for each in compared], app.columns())
            ]
            encoded = balancing.trials_to_json([_trial(each, each.result()) for each in measured])
        else:
            lines = [_conditions(measured), engines.rounds_line(plan, by_label)]
            lines += verdicts.variants_table(compared, app.columns())
            ending = [verdicts.conclusion(compared)]
            if len(compared) == 1:
                ending = [f"Only {compared[0].label} was measured, so there is no verdict."]
        if "timeline" in self._options and encoded["kind"] != "tasks":
            lines += [_named(each.label, checkpoint_sentence(each.timeline, each.results[0])) for each in measured]
        app.explain(escape_lines("\n".join(lines + ending)))
        if layout is Layout.POLICIES:  # scripts read the table that this has always had
            for sentence in verdicts.sentences(compared):
                app.say(escape(sentence))
        if layout is Layout.ENGINES:
            encoded = engines.both_to_json(by_label)
        if layout is not Layout.SINGLE:
            encoded["variants"] = verdicts.variants_to_json(measured)
        return encoded | {"conclusion": verdicts.conclusion(compared)}

    def _check_objectives(self, judged: Sequence[Measured]) -> list[str]:
        """Return the missed objectives. Warn if those on percentiles were met by a closed loop that has stalled."""
        missed = []
        for each in judged:
            label = each.label if len(judged) > 1 else ""
            missed += [_named(label, sentence) for sentence in check_objectives(each.result(), self._objectives)]
        percentiles = [objective.text for objective in self._objectives if objective.percentile != "max"]
        has_stalled = any(result.mode == "closed" and stall_warning(result) for _, result in _named_runs(judged))
        if percentiles and has_stalled and not missed:
            self._app.warn(
                f"{escape(', '.join(percentiles))} was met, but in a closed loop, which hides the stall: callers send "
                "nothing while they wait. An open loop (--rate R) counts every request that was due meanwhile"
            )
        fewest = min(result.latency.count for _, result in _named_runs(judged))
        for warning in [] if missed else too_few_requests(self._objectives, fewest):
            self._app.warn(escape(warning))
        return missed

    def _report_kills_left_out(self) -> dict[str, Any]:
        """Warn that the objectives do not cover the kills, if there were any. Return the fields for the result."""
        waits_us = []
        for each in self.measured:
            waits_us += [max(outage.result.latency.max, 1000 * outage.ms) for outage in each.outages]
        if not waits_us:
            return {}
        longest = ms_text(max(waits_us))
        self._app.warn(
            f"--slo judges only the load before the failovers; the longest wait during them was {longest} ms"
        )
        return {"max_during_kills_us": round(max(waits_us), 3)}

    def _draw(self, warnings: list[str]) -> None:
        if self._cut_short is not None:
            warnings.append(f"the result is partial: {reason(self._cut_short)['message']}")
        compared = verdicts.common_rounds(self.measured)
        for name, draw in (("svg", pictures.variants_svg), ("timeline", pictures.timeline_svg)):
            if name in self._options:
                write_picture(self._app, self._options[name], draw(compared, _conditions(compared), warnings))


def _conditions(measured: Sequence[Measured]) -> str:
    firsts = [each.results[0] for each in measured]
    shared = shared_settings([{"delay_ms": 0, **first.settings, "callers": first.callers} for first in firsts])
    return header(shared["callers"], shared)


def _single_lines(measured: Measured) -> list[str]:
    result = measured.result()
    lines = [table(result)]
    if len(measured.results) > 1:
        lines.insert(0, f"{len(measured.results)} rounds, each on a new temporary cluster; medians")
    if result.operations and "records_per_s" in result.rates:
        lines.append(rates_table(result.rates))
    shown = {name: score.text + score.spread for name, (score,) in verdicts.scores([measured]).items()}
    if RESTART in shown:
        lines.append(f"restart {shown[RESTART]} ms · {plural(result.checkpoints or 0, 'checkpoint')}")
    if measured.outages:
        fault = {"kill": "SIGKILL", "pause": "SIGSTOP", "isolate": "isolation"}[measured.outages[0].fault]
        kills = f"{len(measured.outages)} × {fault} of the {leader_word(result.settings['engine'])}"
        recovery = f"recovery {shown[RECOVERY]} ms" if measured.recovery_ms else "no recovery"
        lines.append(f"{recovery} · {kills}")
    if measured.losses:
        lines.append(loss_text(total_of(measured.losses)))
    return lines


def _caveats(measured: Measured) -> list[str]:
    """Return the caveats, and the first error of all rounds."""
    if first_error := measured.result().first_error:
        return [*measured.caveats, f"some calls failed; the first with {first_error}"]
    return measured.caveats


def _trial(measured: Measured, result: Result) -> balancing.Trial:
    round_trip = median_result(measured.round_trips) if measured.round_trips else None
    return balancing.Trial(measured.label, result, measured.policy_error, round_trip)


def _named(name: str, text: str) -> str:
    return f"{name}: {text}" if name else text


def _named_runs(measured: Sequence[Measured]) -> list[tuple[str, Result]]:
    return [
        (each.label and f"{each.label}, round {number}", result)
        for each in measured
        for number, result in enumerate(each.results, start=1)
    ]


def _stall_warnings(measured: Sequence[Measured], kills: int) -> Iterator[str]:
    round_trips = [(f"{each.label}, one at a time", result) for each in measured for result in each.round_trips]
    for name, result in _named_runs(measured) + round_trips:
        if warning := stall_warning(result):
            yield _named(name, warning)
    for each in measured:
        for number, outage in enumerate(each.outages):
            if warning := outage.warning():
                yield f"{each.label}, round {number // kills + 1}, {outage.fault} {number % kills + 1}: {warning}"
