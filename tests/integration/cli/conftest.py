"""The fixtures of the command line's unit tests."""

from tests.unit.cli.conftest import cluster, home, run

__all__ = ["cluster", "home", "run"]
