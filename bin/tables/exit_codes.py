"""The table of exit codes, from the `exit_code` of each error and the codes of `cli.shared.app`."""

from __future__ import annotations

from tables.markdown import names, table
from zcluster import errors, task_errors
from zcluster.cli.shared import app

MEANINGS = {
    0: "success",
    errors.Error.exit_code: "a failure without a more specific code, or a bug in zcluster",
    errors.InvalidInput.exit_code: "invalid usage: a bad option, name or value",
    errors.NotRunning.exit_code: "the cluster does not exist or is stopped; for `up --foreground`, it crashed",
    app.DEGRADED: "the cluster is serving, but part of it is down, or data is lost, refused or not archived",
    errors.NoQuorum.exit_code: "there is no quorum; a write was not applied",
    app.NOT_SWAPPED: "the request conflicts with the current state; for `cas`, the value differed; for `lock`, the "
    "lock was lost",
    app.UNDECIDED: "a timeout, a limit or an unknown outcome; for `check`, undecided",
    app.CHECK_FAILED: "a check failed: a history is not linearizable, states differ, a benchmark missed its "
    "objective, a backup is damaged, or `status --strict` found an open problem",
    app.NOT_FOUND: "the key, job, actor, service, stream or consumer group does not exist",
    app.TASK_RAISED: "the task or call raised an exception, the job failed or was cancelled, or a script of "
    "`mapreduce` failed",
    app.INTERRUPTED: "interrupted by Ctrl-C",
}


def exit_code_table() -> str:
    """Return the table. An error whose code has no meaning raises KeyError."""
    by_code: dict[int, set[str]] = {code: set() for code in MEANINGS}
    for kind in (vars(errors) | vars(task_errors)).values():
        if isinstance(kind, type) and issubclass(kind, errors.Error):
            by_code[kind.exit_code].add(kind.__name__)
    rows = [(str(code), meaning, names(sorted(by_code[code]))) for code, meaning in MEANINGS.items()]
    return table(("code", "meaning", "errors"), rows)


TABLES = {("docs/reference/settings.md", "exit codes"): exit_code_table}
