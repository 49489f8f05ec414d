"""PostgreSQL on loopback: one server with its default settings, so it syncs every commit. The tests' module starts it.

Needs Debian's package `postgresql`. Data go to the temporary directory.
"""

from __future__ import annotations

import subprocess

from tests.adapters.postgres_server import PROGRAMS, PostgreSQL


def is_installed() -> bool:
    return PROGRAMS is not None


def version() -> str:
    words = subprocess.check_output([PROGRAMS / "postgres", "--version"], text=True).split()
    return f"PostgreSQL {words[2]}"


def server() -> PostgreSQL:
    """Return a new server for a `with` statement."""
    return PostgreSQL(fsync=True)
