"""The option `protect_databases`. `databases.redirection` acts in the runners."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from zcluster.errors import InvalidInput
from zcluster.jobs.databases import redirection
from zcluster.jobs.databases.connections import uses_django
from zcluster.testing import PROTECT_SETTINGS


def chosen(given: object) -> bool | None:
    """Return a test's `protect_databases`, or else the setting of pytest. None: protect once Django is in use."""
    if given is None:
        return PROTECT_SETTINGS[-1] if PROTECT_SETTINGS else None
    if not isinstance(given, bool):
        raise InvalidInput(f"protect_databases takes True or False, not {given!r}")
    return given


@contextmanager
def applied(directory: Path, *, protects: bool | None, has_database: bool) -> Iterator[None]:
    """Let the options of the cluster in `directory` govern the work that this process starts.

    The cluster itself is not kept, because it must end when the test drops it.
    """
    is_strict = protects is not False
    if (has_database and uses_django()) or (is_strict and find_spec("django")):
        redirection.tests[directory] = redirection.Rules(redirection.permissions(), is_strict, protects is None)
    elif not is_strict:
        redirection.unprotected.add(directory)
    try:
        yield
    finally:
        redirection.tests.pop(directory, None)
        redirection.unprotected.discard(directory)
