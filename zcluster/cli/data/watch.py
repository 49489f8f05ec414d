"""The `watch` command."""

from __future__ import annotations

import sys
from itertools import count
from typing import TYPE_CHECKING, Any

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import INTERRUPTED, App, close_when_unread, json_line, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.values import line_text, value_fields, value_text

if TYPE_CHECKING:
    from zcluster.client.kv.watch import Change


@verb("watch", context_settings=LITERAL)
@click.argument("prefix", default="")
@click.option("--values", is_flag=True, help="Also print the values.")
@click.option("--previous", is_flag=True, help="Also print the values, and the value before each change.")
@click.option("--since", type=click.IntRange(0), metavar="REVISION", help="Start with the changes after this revision.")
@click.option("--limit", type=click.IntRange(1), metavar="N", help="Exit after N changes.")
@click.option("--timeout", type=DURATION, metavar="TIME", help="Exit 7 if nothing changes for this long.")
@pass_app
def watch(
    app: App, prefix: str, values: bool, previous: bool, since: int | None, limit: int | None, timeout: float | None
) -> None:
    """Print changes to the keys that begin with PREFIX (default: all keys), one per line, until Ctrl-C.

    Each line has the revision, `put` or `delete`, and the key, separated by tabs. The value and the previous value
    follow if requested. With --json each line is an object that always has the value (null if the key was deleted).

    \b
    zcluster watch jobs/ --limit 1 --timeout 1m      wait for the next change
    """
    from zcluster.errors import Closed, Timeout

    with app.connect("changes") as client, client.kv.watch(prefix, since=since, previous=previous) as changes:
        unread = close_when_unread(changes.close)
        try:
            for _ in count() if limit is None else range(limit):
                change = changes.next(timeout)
                app.clear_transient()
                click.echo(_json(change, previous) if app.json else _line(change, values or previous))
                sys.stdout.flush()
        except KeyboardInterrupt:  # the usual end; a reader of objects gets no error among them
            sys.exit(INTERRUPTED)
        except Timeout:
            raise Timeout(f"no change under the prefix {prefix!r} arrived within {timeout:g} s") from None
        except Closed:
            if unread.is_set():
                raise BrokenPipeError("the output has no reader") from None


def _json(change: Change, previous: bool) -> str:
    fields: dict[str, Any] = {"revision": change.revision, "key": change.key, **value_fields(change.value)}
    return json_line(fields | (value_fields(change.previous, "previous") if previous else {}))


def _line(change: Change, values: bool) -> str:
    columns = [str(change.revision), "delete" if change.value is None else "put", line_text(change.key)]
    if change.previous is not None:
        columns += [value_text(change.value or b""), value_text(change.previous)]
    elif values and change.value is not None:
        columns.append(value_text(change.value))
    return "\t".join(columns)
