"""The `get` command, which prints a value.

It writes exactly the bytes that are stored, so that `zcluster put k < file; zcluster get k > copy` copies a file.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import parse_duration
from zcluster.cli.shared.values import key_argument, not_found, timeout_option, value_fields

if TYPE_CHECKING:
    from zcluster.errors import Error, Timeout


def parse_consistency(text: str) -> Any:
    """Parse `linearizable`, `cached`, `lease`, `eventual` or `bounded:50ms` for `kv.get`.

    Raises:
        InvalidInput: The text is none of these.
    """
    from zcluster.errors import InvalidInput

    if text in ("linearizable", "cached", "lease", "eventual"):
        return text
    kind, _, span = text.partition(":")
    try:
        if kind == "bounded":
            from zcluster.client.kv.blocking import bounded

            return bounded(ms=int(parse_duration(span or "?") * 1000))
    except ValueError:
        pass
    raise InvalidInput(f"consistency {text!r}: use linearizable, cached, lease, eventual, or bounded:50ms")


@verb("get", context_settings=LITERAL)
@key_argument
@click.option(
    "--consistency",
    metavar="HOW",
    help="Read consistency: linearizable (default), cached, lease, bounded:50ms, eventual.",
)
@click.option(
    "--node", metavar="NODE", help="Ask only this node (n3, leader), whose value may be stale. Implies eventual."
)
@click.option("--meta", is_flag=True, help="Also print the revision that wrote the value.")
@timeout_option
@pass_app
def get(app: App, key: str, consistency: str | None, node: str | None, meta: bool, timeout: float) -> None:
    """Write the value of KEY to standard output, byte for byte; exit 9 if the key does not exist.

    Control characters are escaped only if the output is a terminal.
    """
    from zcluster.errors import Timeout

    how = None
    if consistency is not None:
        how = parse_consistency(consistency)
    revision = 0
    with app.connect() as client:
        try:
            if meta:
                value, revision = client.kv.get(key, meta=True, consistency=how, node=node, timeout=timeout)
            else:
                value = client.kv.get(key, consistency=how, node=node, timeout=timeout)
        except Timeout as late:
            if node is not None:  # it needs no quorum
                raise
            raise _why_late(app, late) from None
    made_by = {"revision": revision} if meta else {}
    app.emit({"key": key, "found": value is not None, **value_fields(value), **made_by})
    if value is None:
        not_found(app, f"no key {key!r}")
    if not app.json:
        app.show_value(value)
        if sys.stdout.isatty() and not value.endswith(b"\n"):
            app.say()  # for the prompt's sake; what goes to a file or pipe has the stored bytes alone
        if meta:
            app.say(f"revision {revision}")


def _why_late(app: App, late: Timeout) -> Error:
    """Explain a read's timeout from the cluster's status, which the client lacks.

    Returns:
        NoQuorum, or `late`.
    """
    from zcluster.errors import Error, NoQuorum

    if app.connected_to is None:
        return late
    try:
        from zcluster.admin.cluster import Cluster
        from zcluster.admin.status.judge import may_have_quorum
        from zcluster.admin.status.records import NO_QUORUM

        status = Cluster(app.connected_to).describe()
    except Error, OSError, ImportError:  # an import fails if no descriptor is left
        return late
    if status.state == NO_QUORUM and not may_have_quorum(status):
        return NoQuorum(f"there is no quorum: {late}")
    return late
