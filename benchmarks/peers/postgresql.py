"""PostgreSQL on loopback: one server with its default settings, so it syncs every commit. The tests' module starts it.

Needs Debian's package `postgresql`. Data go to the temporary directory.
"""

from __future__ import annotations

import subprocess

from tests.adapters.postgres_server import PROGRAMS, PostgreSQL
from tests.polling import until


def is_installed() -> bool:
    return PROGRAMS is not None


def version() -> str:
    words = subprocess.check_output([PROGRAMS / "postgres", "--version"], text=True).split()
    return f"PostgreSQL {words[2]}"


def server() -> PostgreSQL:
    """Return a new server for a `with` statement."""
    return PostgreSQL(fsync=True)


def delay_commits(running: PostgreSQL, delay_ms: int) -> None:
    """Make every later sync of the log wait. Commits that arrive during the wait share that sync."""
    running.administer("alter system set commit_siblings = 0")
    running.administer(f"alter system set commit_delay = {delay_ms * 1000}")
    running.administer("select pg_reload_conf()")
    until(lambda: running.execute("show commit_delay") == [(str(delay_ms * 1000),)])
