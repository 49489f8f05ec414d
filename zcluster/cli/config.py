"""The `config` commands: the settings that a new cluster would get, and those of an existing one."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from zcluster.cli.main import VerbGroup
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.archiving import warn_of_failing_archive, watching_previous_archive
from zcluster.cli.shared.settings import (
    as_toml,
    check_known,
    cluster_settings,
    gather,
    parse_value,
    warn_of_misspelt_variables,
    warn_of_unused,
    with_defaults,
)
from zcluster.config import RULES
from zcluster.system.setting_changes import BY_RESTART, BY_SCALING, with_changes

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.admin.settings import Change


@click.group("config", cls=VerbGroup)
def config() -> None:
    """Show the settings that a new cluster would get, or read and change those of an existing cluster."""


@config.command("show")
@click.option("--origin", is_flag=True, help="Show where each setting comes from.")
@click.option(
    "--config",
    "config_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Read settings from FILE instead of ./zcluster.toml.",
)
@pass_app
def show(app: App, origin: bool, config_file: Path | None) -> None:
    """Print the settings that a new cluster would get, in the format of zcluster.toml.

    Precedence, highest first: a flag of `up`, ZCLUSTER_<SETTING>, ./zcluster.toml,
    $XDG_CONFIG_HOME/zcluster/config.toml, the default. For an existing cluster, see: zcluster config get
    """
    settings = with_defaults(gather({}, config_file=config_file))
    warn_of_misspelt_variables(app)
    app.emit({"settings": {k: {"value": s.value, "origin": s.origin} for k, s in settings.items()}})
    different = [name for name, value in cluster_settings(app).items() if value != settings[name].value]
    if different:
        app.say("these are the settings that a new cluster would get")
        app.say(f'cluster "{app.name}" has other values of {", ".join(different)}; see: {app.command} config get')
    assignments = [f"{key} = {as_toml(sourced.value)}" for key, sourced in settings.items()]
    longest = max(map(len, assignments))
    for assignment, sourced in zip(assignments, settings.values(), strict=True):
        app.show(f"{assignment:<{longest}}  # {sourced.origin}" if origin else assignment)


def _complete_setting(context: click.Context, parameter: click.Parameter, typed: str) -> list[str]:
    return [name for name in RULES if name.startswith(typed)]


@config.command("get")
@click.argument("name", required=False, shell_complete=_complete_setting)
@pass_app
def get(app: App, name: str | None) -> None:
    """Print the settings of an existing cluster in the format of zcluster.toml, or the value of NAME alone.

    For a running cluster, a comment tells how much of each capacity is used.
    """
    from zcluster.admin.operations import read_status

    if name is not None:
        name = name.replace("-", "_")
        check_known(name)
    cluster = app.cluster()
    settings = msgspec.structs.asdict(cluster.spec.settings)
    warn_of_unused(app)
    if name is not None:
        app.emit({"cluster": cluster.name, "settings": {name: settings[name]}})
        app.show(str(settings[name]))
        return
    app.emit({"cluster": cluster.name, "settings": settings})
    capacities = read_status(cluster, measured=False).capacities
    for setting, value in settings.items():
        uses = []
        for capacity in capacities:
            if capacity.setting == setting:
                limit = f" of {capacity.limit:,}" if capacity.limit else ""
                uses.append(f"{capacity.name}: {capacity.used:,}{limit}")
        assignment = f"{setting} = {as_toml(value)}"
        app.show(f"{assignment:<32}  # {'; '.join(uses)}" if uses else assignment)


@config.command("set", context_settings={"ignore_unknown_options": True})
@click.argument("name", shell_complete=_complete_setting)
@click.argument("text", metavar="VALUE")
@pass_app
def set_setting(app: App, name: str, text: str) -> None:
    """Change a setting of an existing cluster, and say how: at once, by a rolling restart, or at the next start.

    Limits change at once. A rolling restart affects only the processes that use the setting; if you interrupt it, run
    the command again. A change that is not possible is refused with the reason, and exits 6. A size may have a unit,
    as in: zcluster config set quota_bytes 4G

    A restart waits for running jobs and tasks with rerun=False.

    Setting `archive` to its present value moves it to the server that the AWS_* variables now name.
    """
    from zcluster.admin.settings import change_setting

    name = name.replace("-", "_")
    value = parse_value(name, text)
    cluster = app.cluster()
    with_changes(cluster.spec, {name: value})  # before any question
    if cluster.running and value != getattr(cluster.spec.settings, name):
        _confirm(app, cluster, name, value)

    def show_restart(process: str, seconds: float | None) -> None:
        if seconds is None:
            app.transient(f"   restarting {process} …")
        else:
            app.step(f"{process} restarted", "", seconds)

    app.transient(f"   changing {name} …")
    try:
        with watching_previous_archive(app):
            change = change_setting(
                cluster, name, value, show_restart, lambda work: app.say(f"waiting: {work}"), warn=app.warn
            )
    except KeyboardInterrupt:
        app.say("interrupted; to finish the change, run the same command again")
        raise
    app.emit({"cluster": cluster.name, "setting": name, "value": value, **change._asdict()})
    app.say(_outcome(name, value, change))
    if RULES[name].warns_if_small and 0 < value < 1 << 20 and text.isdigit():
        app.say(f"warning: that is {value:,} bytes; a size may have a unit, as in {value}M")
    if name in ("archive", "archive_env_file"):
        warn_of_failing_archive(app, cluster)
    if change.applied != "next_start":
        _warn_of_little_room(app, cluster, name)
    warn_of_unused(app)


def _confirm(app: App, cluster: Cluster, name: str, value: Any) -> None:
    """Ask on a terminal before a change that ends tasks or actors.

    Raises:
        click.Abort: The user has declined.
    """
    from zcluster.cli.lifecycle.scale import confirm_evictions

    if name in BY_SCALING:
        counts = {name: value}
        confirm_evictions(app, cluster, counts.get("nodes"), counts.get("workers"))
    elif "worker" in BY_RESTART.get(name, ()) and cluster.spec.settings.workers:
        app.say("the workers must restart: running tasks are run again, and actors lose their state")
        app.confirm("Restart the workers?")


def _outcome(name: str, value: Any, change: Change) -> str:
    """Return the sentence that tells a setting's new value, and when it takes effect."""
    if value == change.previous and not change.restarted:
        return f"{name} is already {as_toml(value)}"
    restarted = ", ".join(change.restarted)
    how = {
        "at_once": "in force at once",
        "restart": f"in force now, after a restart of {restarted}" if restarted else "in force now",
        "scale": "in force after scaling, which is done",
        "next_start": "in force from the next start",
    }
    before = "" if value == change.previous else f" (was {as_toml(change.previous)})"
    return f"{name} is now {as_toml(value)}{before}: {how[change.applied]}"


def _warn_of_little_room(app: App, cluster: Cluster, name: str) -> None:
    """Warn if a capacity that the setting `name` limits is already nearly or fully used."""
    from zcluster.admin.operations import read_status
    from zcluster.admin.status.capacities import NEAR_PERCENT

    for capacity in read_status(cluster, measured=False).capacities:
        if capacity.setting == name and capacity.percent >= NEAR_PERCENT:
            used = f"{capacity.used:,} of {capacity.limit:,} are used already"
            app.say(f"warning: {used}. Nothing is deleted to make room; see: {app.command} status")
