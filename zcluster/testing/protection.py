"""The option `protect_databases`, and the notice for tests without it. `databases.redirection` acts in the runners."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from zcluster.databases import redirection
from zcluster.databases.connections import uses_django
from zcluster.errors import InvalidInput
from zcluster.testing import NOTICES, PROTECT_SETTINGS
from zcluster.text import notices

_reported: Final[set[str]] = set()


def chosen(given: object) -> bool | None:
    """Return a test's `protect_databases`, or else the setting of pytest."""
    if given is None:
        return PROTECT_SETTINGS[-1] if PROTECT_SETTINGS else None
    if not isinstance(given, bool):
        raise InvalidInput(f"protect_databases takes True or False, not {given!r}")
    return given


@contextmanager
def applied(directory: Path, file: Path, *, protects: bool | None, has_database: bool) -> Iterator[None]:
    """Let the options of the cluster in `directory` govern the work that this process starts.

    The cluster itself is not kept, because it must end when the test drops it.
    """
    if (has_database and uses_django()) or (protects and find_spec("django")):
        redirection.tests[directory] = redirection.Rules(redirection.permissions(), bool(protects))
    else:
        redirection.unprotected[directory] = str(file) if protects is None else ""
    try:
        yield
    finally:
        redirection.tests.pop(directory, None)
        redirection.unprotected.pop(directory, None)


def report() -> None:
    """Give a notice for each real database that the work of an open cluster has used, once in this process."""
    used: set[str] = set()
    for file in filter(None, list(redirection.unprotected.values())):
        with suppress(OSError):
            used.update(Path(file).read_text("utf-8").splitlines())
    for database in sorted(used - _reported):
        _reported.add(database)
        notice = (
            f"a test's work has used the real database {database}. To prevent that, pass "
            "protect_databases=True to the test's cluster, or set zcluster_protect_databases = true for pytest. "
            "False allows it without this notice"
        )
        if PROTECT_SETTINGS:
            NOTICES.append(notice)
        else:
            with redirect_stderr(sys.__stderr__):  # unittest's --buffer drops the output of a passing test
                notices.notify(notice)
