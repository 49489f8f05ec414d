"""Tests beside real libraries and servers: PostgreSQL, SeaweedFS, Django, SQLAlchemy, FastAPI, PyTorch, JAX, pandas.

`bin/test --libraries` installs those and runs this directory. No other run collects it (see tests/conftest.py), so a
test imports what it needs and never skips.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.adapters.postgres_server import PROGRAMS, PostgreSQL
from tests.e2e.conftest import default_engine, private_home

__all__ = ["default_engine", "postgresql", "private_home"]


@pytest.fixture(scope="session")
def postgresql() -> Iterator[PostgreSQL]:
    """A server on loopback, shared by all tests. Each test uses tables of its own, and leaves the server running."""
    assert PROGRAMS, "install PostgreSQL, and put its initdb on PATH (Debian: apt install postgresql)"
    with PostgreSQL() as server:
        yield server
