"""Tests beside real libraries and servers: PostgreSQL, SeaweedFS, Django, SQLAlchemy, FastAPI, PyTorch and pandas.

`bin/test --libraries` installs those and runs this directory. No other run collects it (see tests/conftest.py), so a
test imports what it needs and never skips.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.conftest import default_engine, private_home
from tests.libraries.postgresql import PostgreSQL, running_server

__all__ = ["default_engine", "postgresql", "private_home"]


@pytest.fixture(scope="session")
def postgresql() -> Iterator[PostgreSQL]:
    """A server on loopback, shared by all tests. Each test uses tables of its own, and leaves the server running."""
    with running_server() as server:
        yield server
