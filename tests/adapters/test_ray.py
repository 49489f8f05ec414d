"""The clients of one program share its Ray. Each test is a program of its own, since other tests keep a Ray running."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections import deque
from pathlib import Path
from unittest import mock

import psutil
import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.promises import hold_while_exists
from tests.adapters.relay import Relay
from tests.polling import until
from tests.ports import free_ports

ROOT = Path(__file__).parents[2]


def share_ray() -> None:
    import ray

    with zcluster.connect("ray://") as first, zcluster.connect("ray://") as second:
        programs = {Path(word).name for child in psutil.Process().children() for word in child.cmdline()}
        assert "raylet" in programs
        assert "dashboard.py" not in programs  # the process that would query the clouds' metadata services
        with pytest.raises(zcluster.Conflict, match="one Ray"):
            zcluster.connect("ray://127.0.0.1:1")
        with tempfile.TemporaryDirectory() as directory:
            kept = second.submit(hold_while_exists, directory)
            dropped = [first.submit(time.sleep, 3600) for _ in range(2 * first.pool.backend.count_workers())]
            first.close()
        assert kept.result(120) is None
        assert all(isinstance(future.exception(0), zcluster.Closed) for future in dropped)
        assert second.submit(pow, 2, 3).result(120) == 8  # the closed client's tasks hold no processor
    assert not ray.is_initialized()


def serve_ray(port: str) -> None:
    from ray.util.client.server import server

    with zcluster.connect("ray://"):
        serving = server.serve("127.0.0.1", int(port))
        run("lose_ray", port)
        run("shut_down_own_ray", port)
        serving.stop(0)


def lose_ray(port: str) -> None:
    import ray

    with (
        Relay(int(port)) as relay,
        mock.patch.object(ray, "init", wraps=ray.init) as init,
        zcluster.connect(f"ray://{relay.address}") as client,
    ):
        actors = client.actors
        scattered = client.scatter([1])
        assert client.submit(len, scattered).result(120) == 1
        running = client.submit(time.sleep, 3600)
        relay.switch_to(*free_ports(1))
        assert isinstance(running.exception(120), zcluster.Error)
        init.side_effect = ConnectionError  # as Ray does after half a minute
        for _ in range(3):
            assert isinstance(client.submit(int).exception(120), zcluster.NotRunning)
        for call in (actors.list, lambda: actors.create(deque), lambda: actors.get("a"), lambda: client.scatter(1)):
            with pytest.raises(zcluster.NotRunning) as raised:
                call()
            assert isinstance(raised.value, ConnectionError)
        init.side_effect = None
        relay.switch_to(int(port))
        until(lambda: client.submit(int).exception(120) is None)
        assert isinstance(client.submit(len, scattered).exception(120), zcluster.Closed)
        assert client.submit(len, [1]).result(120) == 1
        assert actors.create(deque, [7]).pop().result(120) == 7
        assert {call.args for call in init.call_args_list} == {(f"ray://{relay.address}",)}


def shut_down_own_ray(port: str) -> None:
    import ray

    address = f"ray://127.0.0.1:{port}"
    ray.init(address)
    with zcluster.connect("ray://") as client:
        ray.shutdown()
        assert isinstance(client.submit(int).exception(120), zcluster.Closed)
        os.environ["RAY_ADDRESS"] = address
        assert client.submit(int).result(120) == 0


def run(program: str, *arguments: str) -> None:
    require("ray")
    command = [sys.executable, "-m", "tests.adapters.test_ray", program, *arguments]
    variables = {"PYTHONPATH": str(ROOT), "RAY_CLIENT_RECONNECT_GRACE_PERIOD": "2", "no_proxy": "127.0.0.1"}
    subprocess.run(command, env=os.environ | variables, check=True, timeout=280)


def test_closing_one_client_leaves_the_others_alive() -> None:
    run("share_ray")


def test_client_reconnects_after_an_outage_and_starts_no_ray() -> None:
    run("serve_ray", str(*free_ports(1)))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
