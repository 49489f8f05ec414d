"""Turn the options of a `bench` command into loads and variants. Bad input is refused before a cluster starts."""

import itertools
import json
import math
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import redirect_stdout, suppress
from difflib import get_close_matches
from typing import Any, Final, NamedTuple

import click

from zcluster.admin.directory import check_balance
from zcluster.admin.status.records import Capacity
from zcluster.base.text.escaping import escape
from zcluster.bench.balancing import policy_names
from zcluster.bench.failover import KILL
from zcluster.bench.function import FunctionWork, connecting_to
from zcluster.bench.loops import UNDER_WAY_BYTES_MAX, UNDER_WAY_MAX, Load
from zcluster.bench.quota import fit_keys, fit_stream
from zcluster.bench.recorder import PERCENTILES
from zcluster.bench.relevance import unused_settings
from zcluster.bench.report import Objective, parse_objective, variant_label
from zcluster.bench.streams import StreamWork
from zcluster.bench.variants import OwnTasks, Variant, Work
from zcluster.bench.workload import KvWork, check_fits
from zcluster.cli.bench.shared import BOTH, SETTING_OPTIONS
from zcluster.cli.data.get import parse_consistency
from zcluster.cli.shared.app import App
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.settings import Sourced, as_toml, gather, parse_value
from zcluster.cli.work.submit import load_function, parse_argument
from zcluster.config import ENGINES, NodeSpec, Settings, check_accept_quorum, find_directory, make_settings
from zcluster.errors import InvalidInput
from zcluster.node.memory import default_quota
from zcluster.system.setting_changes import check_preferred

SETTINGS: Final = Settings.__struct_fields__
LOAD_OPTIONS: Final = (
    *("callers", "processes", "rate", "duration", "warmup", "read_ratio", "value_size", "keys", "distribution"),
    *("requests", "consistency", "batch", "function", "arg", "fault"),
)
VARIANTS_MAX: Final = 32
WITHOUT_SETTINGS: Final = "To measure without your settings from files and variables, add --no-use-settings"
VARIED_LOAD: Final = Load(duration_s=2.0, warmup_s=0.5)
"""Clusters differ more than the seconds of one cluster do, so many short rounds tell more than a few long ones."""

Options = Mapping[str, Any]
"""By the names of click's parameters. An option that was not given is left out."""


class Choice(NamedTuple):
    """One value of a setting or an option, and the same as a label shows it."""

    value: Any
    shown: Any


def given_options(parameters: Options) -> dict[str, Any]:
    return {name: value for name, value in parameters.items() if value not in (None, ())}


def objectives_of(options: Options) -> list[Objective]:
    return [parse_objective(part) for text in options.get("slo", ()) for part in text.split(",")]


def choices_of(options: Options) -> dict[str, list[Choice]]:
    """Return the values of each setting that has an option of its own, and of each name of --vary."""
    choices = {}
    for name in SETTING_OPTIONS:
        if name in options:
            values = options[name] if isinstance(options[name], tuple) else [options[name]]
            choices[name] = list(dict.fromkeys(choice for value in values for choice in _parsed(name, str(value))))
    for text in options.get("vary", ()):
        name, _, listed = text.partition("=")
        name = name.strip().lstrip("-").replace("-", "_")
        if not listed.strip():
            raise click.UsageError(f"--vary {text!r}: write NAME=a,b, such as nodes=1,3,5")
        parsed = [choice for part in _split(name, listed) for choice in _parsed(name, part.strip())]
        if name in choices or name in options:
            raise click.UsageError(f"{name} is given twice; put all of its values into one --vary {name}=a,b")
        choices[name] = parsed
    return choices


def _split(name: str, listed: str) -> list[str]:
    """Split at commas, but not at those inside the JSON of an argument."""
    if name == "arg" and isinstance(values := parse_argument(f"[{listed}]"), list):
        return [json.dumps(value) for value in values]
    if name == "arg" and ("[" in listed or "{" in listed):
        raise click.UsageError("--vary arg: beside a list or an object, write each value as JSON, with text in quotes")
    return listed.split(",")


def _parsed(name: str, text: str) -> list[Choice]:
    """Parse one value, which may stand for several."""
    ctx = click.get_current_context()
    parameters = {str(each.name): each for each in ctx.command.params if each.name in LOAD_OPTIONS}
    if name in parameters:
        value = parameters[name].type(text, parameters[name], ctx)
        return [Choice((value,) if parameters[name].multiple else value, text)]
    if name == "delay":
        return [Choice(DURATION.convert(text, None, ctx), text)]
    if name not in SETTINGS:
        known = [*SETTINGS, "delay"]
        guess = "".join(f"did you mean {close}? " for close in get_close_matches(name, [*parameters, *known], n=1))
        raise InvalidInput(
            f"cannot vary {name!r}; {guess}The load has: {', '.join(parameters)}. A cluster has: {', '.join(known)}"
        )
    if name == "balance":
        return [Choice(policy, policy) for policy in policy_names([text])]
    if name == "engine" and text == BOTH:
        return [Choice(engine, engine) for engine in ENGINES]
    value = parse_value(name, text)
    return [Choice(value, value if name in ("nodes", "workers") else text or '""')]


def make_variants(kind: str, options: Options, choices: Mapping[str, Sequence[Choice]], **usual: Any) -> list[Variant]:
    """Return a variant for each combination of the choices. `usual` has the settings that apply unless chosen."""
    varying = [name for name, values in choices.items() if len(values) > 1]
    if math.prod(map(len, choices.values())) > VARIANTS_MAX:
        raise InvalidInput(f"at most {VARIANTS_MAX} variants are compared; give fewer values of {' or '.join(varying)}")
    configured, caveats = _configured(options, choices)
    if kind == "tasks" and "nodes" in configured:
        usual["workers"] = 1
    variants = []
    labels: Counter[str] = Counter()
    for combination in itertools.product(*choices.values()):
        chosen = dict(zip(choices, combination, strict=True))
        values = {name: choice.value for name, choice in chosen.items()}
        settings = _settings(kind, usual, configured, {name: values[name] for name in values if name in SETTINGS})
        own_options = {**options, **values}
        load, work = load_and_work(kind, own_options)
        label = variant_label({name: choice.shown for name, choice in chosen.items()}, varying or list(chosen)[:1])
        labels[label] += 1
        if labels[label] > 1:  # a repeated value shows the noise of the machine
            label += f" ({labels[label]})"
        work = fitted(work, load, own_options, settings)
        delay_ms = _checked_delay_ms(values.get("delay", 0), settings)
        variants.append(Variant(label, values, settings, load, work, delay_ms, caveats, own_options.get("fault", KILL)))
    if "delay" in choices and any(isinstance(each.work, OwnTasks) for each in variants):
        raise InvalidInput("delay slows only the replicas' messages; add a --function that uses data")
    if "delay" in choices and all(each.settings.nodes == 1 for each in variants):
        raise InvalidInput("delay slows the replicas' messages, so it needs several nodes; use --vary nodes=3")
    awaits_timeout = any(each.fault != KILL for each in variants) and options.get("failover") != 0
    unused = list(unused_settings(variants, awaits_timeout=awaits_timeout, is_sweep="callers_max" in options))
    return [variant._replace(caveats=[*variant.caveats, *unused]) for variant in variants]


def _configured(options: Options, chosen: Collection[str]) -> tuple[dict[str, Sourced], list[str]]:
    """Return the settings that `up` would take from files and variables, and a caveat for an archive among them.

    The `chosen` settings are left out, and so is the archive, which belongs to a real cluster.
    """
    if not options.get("use_settings", True):
        return {}, []
    try:
        configured = {name: sourced for name, sourced in gather({}).items() if name not in chosen}
    except InvalidInput as error:
        raise InvalidInput(f"{error}. {WITHOUT_SETTINGS}") from None
    caveats = []
    archive = configured.pop("archive", None)
    if archive is not None and archive.value:
        caveats.append(f"{_listed({'archive': archive})} is left out; to measure an archive: --vary archive=,PLACE")
    if configured:
        click.get_current_context().ensure_object(App).say(escape(f"using {_listed(configured)}"))
    return configured, caveats


def _listed(configured: Mapping[str, Sourced]) -> str:
    by_origin: dict[str, list[str]] = {}
    for name, sourced in configured.items():
        by_origin.setdefault(sourced.origin, []).append(f"{name} = {as_toml(sourced.value)}")
    return "; ".join(f"{', '.join(values)} in {origin}" for origin, values in by_origin.items())


def _settings(kind: str, usual: Options, configured: Mapping[str, Sourced], chosen: Options) -> Settings:
    """Return a variant's settings. A refusal says so if the configured ones have caused it."""
    values = {name: sourced.value for name, sourced in configured.items()}
    if kind == "tasks" and values.get("workers") == 0:
        raise InvalidInput(f"no task would run with workers = 0 in {configured['workers'].origin}; add --workers 1")
    try:
        return _checked_settings(kind, {**usual, **values, **chosen})
    except InvalidInput as error:
        with suppress(InvalidInput):
            _checked_settings(kind, {**usual, **chosen})
            error = InvalidInput(f"{error}. {WITHOUT_SETTINGS}")
        raise error from None


def _checked_delay_ms(seconds: float, settings: Settings) -> float:
    ms = round(seconds * 1000, 6) if settings.nodes > 1 else 0
    if 2 * ms >= settings.election_timeout_ms:
        raise InvalidInput(
            f"no leader lasts with a delay of {ms:,g} ms and election_timeout_ms = {settings.election_timeout_ms}; "
            f"lower the delay, or raise election_timeout_ms well above {2 * ms:g}"
        )
    return ms


def _checked_settings(kind: str, values: Options) -> Settings:
    settings = make_settings(**values)
    check_accept_quorum(settings)
    check_preferred(settings, tuple(NodeSpec(f"n{number}", number) for number in range(1, settings.nodes + 1)))
    check_balance(values)
    if kind == "tasks" and not settings.workers:
        raise click.UsageError("--workers must be at least 1, or no task would run")
    return settings


def load_and_work(kind: str, options: Options) -> tuple[Load, Work]:
    if "processes" in options and "callers" in options:
        raise click.UsageError("each of --processes has one caller; use either --processes or --callers")
    if "requests" in options and "duration" in options:
        raise click.UsageError("--requests and --duration both set the length of a run; use only one of them")
    work = _work(kind, options)
    usual = VARIED_LOAD if "vary" in options else Load()
    usual_callers = min(usual.callers, options.get("requests", usual.callers))
    is_unlimited = "rate" in options and "callers" not in options
    load = Load(
        callers=options.get("processes", options.get("callers", usual_callers)),
        rate=options.get("rate"),
        duration_s=options.get("duration", usual.duration_s),
        requests=options.get("requests"),
        warmup_s=options.get("warmup", usual.warmup_s),
        in_processes="processes" in options,
        under_way_max=options.get("under_way_max", UNDER_WAY_MAX if is_unlimited else 0),
        percentiles=tuple(each.percentile for each in objectives_of(options) if each.percentile not in PERCENTILES),
    ).check()
    if isinstance(work, KvWork | StreamWork):
        load = load.limited_to(UNDER_WAY_BYTES_MAX // max(1, work.request_bytes))
    return load, work


def _work(kind: str, options: Options) -> Work:
    size = options.get("value_size", 256)
    if kind == "kv":
        if "consistency" in options and "read_ratio" not in options:
            raise click.UsageError("--consistency applies to reads; add --read-ratio, such as 0.9")
        return KvWork(
            read_ratio=options.get("read_ratio", 0.0),
            value_size=size,
            key_space=options.get("keys", 10_000),
            consistency=parse_consistency(options.get("consistency", "linearizable")),
            distribution=options.get("distribution", "uniform"),
        ).check()
    if kind == "streams":
        return StreamWork(record_size=size, batch=options.get("batch", max(1, min(100, (1 << 20) // max(1, size)))))
    if "function" in options:
        return _function_work(options)
    if "arg" in options:
        raise click.UsageError("--arg needs --function MODULE:FUNCTION")
    return OwnTasks.MIXED if "balance" in options else OwnTasks.NOOP


def _function_work(options: Options) -> FunctionWork:
    """Import --function for the running cluster. For temporary ones, that waits until the first of them is up."""
    ctx = click.get_current_context()
    name = options["function"]
    arguments = tuple(map(parse_argument, options.get("arg", ())))
    if "vary" in options:
        return FunctionWork(name, None, arguments, load_function)
    with redirect_stdout(sys.stderr), connecting_to(str(find_directory(ctx.ensure_object(App).name).absolute())):
        return FunctionWork(name, load_function(name), arguments)


def fitted(work: Work, load: Load, options: Options, settings: Settings, capacities: Sequence[Capacity] = ()) -> Work:
    """Return the work as it fits a cluster's limits. Without `capacities`, the cluster counts as empty."""
    free = {
        "store_bytes": settings.quota_bytes or default_quota(settings.nodes),
        "streams_bytes": settings.streams_bytes_max,
    }
    free |= {each.name: each.limit - each.used for each in capacities if each.limit}
    if isinstance(work, KvWork):
        check_fits(settings, work)
        return fit_keys(work, load, free["store_bytes"], may_use_fewer="keys" not in options and "vary" not in options)
    if isinstance(work, StreamWork):
        return fit_stream(work.check(settings.record_bytes_max), free["streams_bytes"])
    return work
