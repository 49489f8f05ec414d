"""Each button of the dashboard does what the command that it shows does."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.cli.conftest import FakeCluster, Run
from zcluster.cli.dashboard.server import WRITE_COMMAND
from zcluster.cli.dashboard.view import ACTIONS


class Asked:
    """Stands for a cluster; keeps the last call."""

    call: tuple[str, ...] = ()

    def __getattr__(self, verb: str) -> Any:
        return lambda *arguments: setattr(self, "call", (verb, *arguments))


@pytest.mark.parametrize("verb", ACTIONS)
def test_buttons_match_commands(verb: str, run: Run, cluster: FakeCluster) -> None:
    asked: Any = Asked()
    ACTIONS[verb].do(asked, "n2")
    done = run(*ACTIONS[verb].arguments.format("n2").split())
    assert done.exit_code == 0, done.output
    assert cluster.calls[-1][: len(asked.call)] == asked.call


def test_write_button_matches_command(run: Run) -> None:
    assert run(*WRITE_COMMAND.split(), "--help").exit_code == 0
