"""The `check` command, which checks that a recorded history of client operations is linearizable."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.base.text.formatting import seconds_text
from zcluster.cli.main import verb
from zcluster.cli.shared.app import CHECK_FAILED, UNDECIDED, App, pass_app, styled
from zcluster.cli.shared.arguments import DURATION, take_output, write_text
from zcluster.errors import InvalidInput

if TYPE_CHECKING:
    from zcluster.checker.history import Operation
    from zcluster.checker.verdict import Verdict, Window


HISTORY_MEMORY_SHARE: Final = 1 / 16
"""The largest history that is read, as a share of the machine's memory. Checking one takes many times its size."""
LINE_BYTES_MAX: Final = 64 << 20
VERDICT_CODES: Final = {"linearizable": 0, "not_linearizable": CHECK_FAILED, "undecided": UNDECIDED}


@verb("check")
@click.argument("history", type=click.Path(path_type=Path, allow_dash=True))
@click.option(
    "--timeout", type=DURATION, default=60.0, metavar="TIME", help="Report `undecided` after this time (default 60s)."
)
@click.option(
    "--draw",
    type=click.Path(path_type=Path),
    callback=take_output,
    metavar="FILE",
    help="Draw the violation to FILE as HTML.",
)
@pass_app
@click.pass_context
def check(ctx: click.Context, app: App, history: Path, timeout: float, draw: Path | None) -> None:
    """Check that a HISTORY of client operations (`-`: standard input) is linearizable.

    Exits 0 if it is, and 8 if it is not, showing a minimal part that proves the violation. Exits 7 if the check timed
    out or no operation succeeded, and 2 if the file is not a history. Each line is one operation, as a JSON object:

    \b
    {"client": 0, "op": "put", "key": "x", "value": "1", "call": 31, "return": 40, "status": "ok"}
    {"client": 1, "op": "get", "key": "x", "output": "1", "call": 42, "return": 50, "status": "ok"}

    Times are in nanoseconds on one clock. The status is ok, fail (no effect) or unknown. A cas has `expect`, and its
    `output` says whether it swapped.

    The problem is NP-complete. Typical histories are checked in seconds, but with 16 clients on one key these may stay
    undecided, unless a few neighbouring operations contradict each other:

    \b
    * 20,000 operations with cas and delete on 8 values or fewer, of which 2 to
      10% are unknown;
    * a few thousand operations of all kinds, including append, on few values,
      with some unknown ones;
    * a few hundred unknown increments by the same few amounts;
    * a few thousand operations on keys joined by transactions, also with fewer
      clients if many are deletes or unknown.
    """
    from zcluster.checker.verdict import check_record

    verdict = check_record(read(history), timeout)
    fields = verdict_fields(verdict)
    if draw is not None and verdict.window is not None:
        from zcluster.checker.draw import draw_window

        write(draw, draw_window(verdict.window))
        fields["drawing"] = str(draw)
    app.outcome = VERDICT_CODES[verdict.result]
    app.emit(fields)
    show = app.explain if verdict.window is None else app.show  # a window is a diagram
    for line in verdict_lines(verdict):
        show(line)
    if draw is not None:
        app.say(f"\ndrawn in {draw}" if verdict.window is not None else "nothing to draw")
    ctx.exit(app.outcome)


def read(path: Path) -> list[Operation]:
    """Read a history, or raise `InvalidInput`, which names the file and the line at fault."""
    from zcluster.checker.history import BadHistory, parse_history
    from zcluster.system.inputs import json_lines

    bytes_max = int(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * HISTORY_MEMORY_SHARE)
    try:
        with click.open_file(str(path), "rb") as file:
            return parse_history(json_lines(file, LINE_BYTES_MAX, bytes_max, str(path), "a history"))
    except BadHistory as error:
        raise InvalidInput(f"{path}, {error}") from None
    except OSError as error:
        raise InvalidInput(f"cannot read {path}: {error.strerror}") from None


def write(path: Path, text: str) -> None:
    """Write a file, or raise `InvalidInput`."""
    try:
        write_text(path, text)
    except OSError as error:
        raise InvalidInput(f"cannot write {path}: {error.strerror}") from None


# -- for programs -----------------------------------------------------------------------------------------------------
def verdict_fields(verdict: Verdict) -> dict[str, Any]:
    return {
        "result": verdict.result,
        "operations": verdict.operations,
        "clients": verdict.clients,
        "keys": verdict.keys,
        "seconds": round(verdict.seconds, 3),
        "failed_keys": verdict.failed_keys,
        "undecided_keys": verdict.undecided_keys,
        "window": None if verdict.window is None else _window_fields(verdict.window),
    }


def _window_fields(window: Window) -> dict[str, Any]:

    from zcluster.checker.history import encode_operation
    from zcluster.checker.verdict import needs

    def encoded(operation: Operation) -> dict[str, Any]:
        return {"line": operation.line, **json.loads(encode_operation(operation))}

    return {
        "key": window.key,
        "keys": [*window.keys],
        "from_start": window.from_start,
        "operations": [encoded(operation) for operation in window.operations],
        "maybe": [encoded(operation) for operation in window.maybe],
        "hidden": window.hidden,
        "order": [operation.line for operation in window.order],
        "stuck": window.stuck.line,
        "needs": needs(window.stuck),
        "possible": window.possible,
    }


# -- for people -------------------------------------------------------------------------------------------------------
def verdict_lines(verdict: Verdict) -> list[str]:
    from zcluster.checker.text import key_list, window_lines

    facts = (
        f"{verdict.operations:,} operations · {verdict.clients} clients · "
        f"{verdict.keys} {'key' if verdict.keys == 1 else 'keys'} · "
        f"{seconds_text(verdict.seconds)}"
    )
    if verdict.result == "linearizable":
        return [styled("linearizable", "green", bold=True) + f"   {facts}"]
    if verdict.result == "undecided":
        why = "Nothing was checked: no operation succeeded."
        if verdict.undecided_keys:
            why = f"Not decided in time: {key_list(verdict.undecided_keys)}. Allow more time with --timeout."
        return [styled("undecided", "yellow", bold=True) + f"   {facts}", why]
    lines: list[str] = [styled("NOT linearizable", "red", bold=True) + f"   {facts}", ""]
    assert verdict.window is not None
    lines += window_lines(verdict.window)
    others = [key for key in verdict.failed_keys if key not in verdict.window.keys]
    if others:
        lines += ["", f"Also not linearizable: {key_list(others)}."]
    if verdict.undecided_keys:
        lines += ["", f"Not decided in time: {key_list(verdict.undecided_keys)}."]
    return lines
