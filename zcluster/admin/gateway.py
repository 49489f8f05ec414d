"""Start a cluster's HTTP gateway, and wait for it. The supervisor keeps it alive while the setting `gateway` is set."""

import time
from typing import Final

from zcluster import config
from zcluster.admin.access import Control
from zcluster.admin.status.replies import GatewayProcess
from zcluster.errors import Degraded, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.system.deployments import GATEWAY

GATEWAY_SETTINGS: Final = ("gateway_host", "gateway")
"""In the order in which they change, so that a new port is never opened on the old address."""
START_S: Final = 60.0
LOOK_S: Final = 0.05


def start_gateway(control: Control) -> None:
    """Have the gateway try at once, even if it has failed before, and wait for it with `wait_gateway`."""
    control.call("start", targets=[GATEWAY])
    wait_gateway(control)


def wait_gateway(control: Control, *, must_serve: bool = True) -> GatewayProcess | None:
    """Wait until the gateway serves or has failed.

    Returns:
        The gateway, or None if the cluster has none.

    Raises:
        Degraded: It has failed, and `must_serve` is set.
        Timeout: It is still starting.
    """
    command = config.command(control.directory)
    give_up = monotonic() + START_S
    while monotonic() < give_up:
        gateway = control.status().gateway
        if gateway is None or gateway.state == "running" or (gateway.state == "failed" and not must_serve):
            return gateway
        if gateway.state == "failed" and gateway.pid is None:  # with a process, the error is of an earlier attempt
            raise Degraded(f"the cluster runs, but {gateway.error}. To do without a gateway: {command} up --gateway 0")
        time.sleep(LOOK_S)
    raise Timeout(f"the gateway has not started within {START_S:g} s; see: {command} logs gateway")
