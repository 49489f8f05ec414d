"""The processes of a module that listens on a port are forks, so they must not share a connection or a file."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

import zcluster
from zcluster.admin.deploying.deploy import deploy

MODULE = """
import asyncio, socket, zcluster

metrics = socket.create_server(("127.0.0.1", 0))
shared = {}

@zcluster.job
def double(number):
    return 2 * number
"""


def test_an_import_that_listens_is_deployed_only_if_its_forks_share_no_data(tmp_path: Path) -> None:
    module = tmp_path / "shop.py"
    with socket.create_server(("127.0.0.1", 0)) as bank, zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        module.write_text(MODULE.format("asyncio.new_event_loop()"))  # as that of the port's server
        deploy(cluster, "shop", directory=tmp_path)
        for code, name in [
            (f"socket.create_connection({bank.getsockname()})", "a connection"),
            ("open(__file__)", "the file"),
        ]:
            module.write_text(MODULE.format(code))
            with pytest.raises(zcluster.InvalidInput, match=f"would share {name}.* in on_start"):
                deploy(cluster, "shop", directory=tmp_path)
        with cluster.connect() as client:
            assert client.jobs.enqueue("shop:double", 21).result(120) == 42
