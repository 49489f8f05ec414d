"""The `actors` commands: the list, and end.

NAME   ID            CLASS        STATE    WORKER  PID    RESTARTS  AGE  MEMORY
model  3fa1c09b27de  serve:Model  running  n1.w1   41207  0/3       2h   1.2G
"""

from typing import Final

import click

from zcluster.admin.status import overview
from zcluster.admin.status.plain import plain
from zcluster.admin.status.records import ActorStatus
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import age_text, plain_table, plural, shorten, size_text
from zcluster.cli.main import LITERAL, VerbGroup
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.values import not_found

HEADER: Final = ("NAME", "ID", "CLASS", "STATE", "WORKER", "PID", "RESTARTS", "AGE", "MEMORY")
CELL_CHARACTERS_MAX: Final = 60
CAUSE_CHARACTERS_MAX: Final = 300
CAUSE: Final = "it was ended with `zcluster actors end`"


@click.group("actors", cls=VerbGroup, invoke_without_command=True)
@click.option("--ended", is_flag=True, help="Also list the actors that have ended recently, with the causes.")
@pass_app
@click.pass_context
def actors(ctx: click.Context, app: App, ended: bool) -> None:
    """List the actors, the oldest first. RESTARTS shows how many an actor has used, and how many it is allowed."""
    from zcluster.actors import control

    if ctx.invoked_subcommand is not None:
        return
    cluster = app.running_cluster()
    described = overview.actors(cluster.directory, ended=ended)
    app.emit({"actors": plain(described)})
    for record in control.list_dormant(cluster.spec):
        app.say(escape(f"warning: {control.explain_dormant(cluster.spec, record)}"))
    if not described:
        app.explain('No actors. A program creates one with: client.options(name="model").actor(Model)')
        return
    notes = [
        escape(f"{_label(actor)}: {shorten(actor.cause, CAUSE_CHARACTERS_MAX)}") for actor in described if actor.cause
    ]
    if cluster.spec.settings.workers == 0 and any(actor.state != "dead" for actor in described):
        notes.append(f"Actors need a worker, and the cluster has none; add some: {app.command} scale --workers 1")
    app.explain(
        "\n".join([*plain_table(HEADER, [_row(actor) for actor in described]), *([""] if notes else []), *notes])
    )


def _label(actor: ActorStatus) -> str:
    """Return the start of the note that gives an actor's `cause`, such as "model ended"."""
    return f"{actor.name or actor.id} {'ended' if actor.state in ('ending', 'dead') else 'lost its process'}"


def _row(actor: ActorStatus) -> list[str]:
    return [
        shorten(actor.name or "-", CELL_CHARACTERS_MAX),
        actor.id,
        shorten(actor.class_name, CELL_CHARACTERS_MAX),
        actor.state,
        actor.worker or "-",
        str(actor.pid or "-"),
        f"{actor.restarts}/{actor.restarts_max}",
        age_text(actor.age_seconds),
        size_text(actor.rss_bytes),
    ]


@actors.command("end", context_settings=LITERAL)
@click.argument("names", nargs=-1, metavar="[NAME_OR_ID]...")
@click.option("--all", "every", is_flag=True, help="End all actors.")
@pass_app
def end(app: App, names: tuple[str, ...], every: bool) -> None:
    """End actors for good, whatever restarts they have left. Their state is lost, and their calls raise ActorDied.

    An actor has 5 s for its `finally` blocks and exit handlers. If a name is unknown, no actor is ended, and the exit
    code is 9.
    """
    from zcluster.actors import control

    if bool(names) == every:
        raise click.UsageError("give either the names or ids of actors, or --all")
    cluster = app.running_cluster("the actors to end")
    records = [*control.list_dormant(cluster.spec), *control.list_actors(cluster.spec)]
    known = {record.id: record for record in records} | {record.name: record for record in records if record.name}
    if unknown := [name for name in names if name not in known]:
        message = f"no actor {' or '.join(map(repr, unknown))}; list them: {app.command} actors"
        app.emit({"error": {"type": "NotFound", "message": message}})
        not_found(app, message)
    chosen = {record.id: record for record in (records if every else [known[name] for name in names])}
    if chosen:
        whom = next(iter(chosen.values())).label if len(chosen) == 1 else plural(len(chosen), "actor")
        app.confirm(f"End {whom}? The state is lost.")
        control.end_all(cluster.spec, chosen, CAUSE)
    app.emit({"ended": [{"id": record.id, "name": record.name or None} for record in chosen.values()]})
    app.show("\n".join(escape(f"Ended {record.label}") for record in chosen.values()) or "No actors")
