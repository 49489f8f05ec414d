"""The fixtures of the command line's unit tests."""

from tests.unit.cli.conftest import home, run

__all__ = ["home", "run"]
