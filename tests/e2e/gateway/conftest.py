"""One cluster with a gateway and two deployed modules, for the tests that do not harm it."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from tests.e2e.gateway.calling import EVERYTHING, free_port, new_caller
from zcluster.admin.deploying.deploy import deploy

EXAMPLE = Path(__file__).parents[3] / "examples" / "node"


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=1, gateway=free_port()) as cluster:
        deploy(cluster, "deployed", directory=Path(__file__).parent)
        deploy(cluster, "shop", directory=EXAMPLE)
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as client:
        yield client


@pytest.fixture(scope="module")
def port(cluster):
    return cluster.spec.settings.gateway


@pytest.fixture(scope="module")
def call(client, port):
    """A caller with all rights."""
    return new_caller(client, port, write=EVERYTHING)
