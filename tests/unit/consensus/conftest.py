"""These fixtures run a contract test once for each consensus engine, without exposing the engine to it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from tests.unit.consensus.network import Network
from tests.unit.consensus.solo import Solo, SoloPaxos, SoloRaft
from zcluster.base.types import PAXOS, RAFT

ENGINES = {RAFT: SoloRaft, PAXOS: SoloPaxos}


@pytest.fixture(params=[RAFT, PAXOS])
def engine(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def new_solo(engine: str) -> type[Solo]:
    """Makes one core under a microscope."""
    return ENGINES[engine]


@pytest.fixture
def new_network(engine: str) -> Callable[..., Network]:
    """Makes a network of cores."""
    return partial(Network, engine=engine)
