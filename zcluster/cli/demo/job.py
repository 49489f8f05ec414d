"""The demo's job. It has its own module so that workers import nothing else from the command line."""

import os
import time
from typing import Final

import zcluster

PID_KEY: Final = "demo/job/pid"
CHARGES_KEY: Final = "demo/job/charges"


def charge() -> None:
    with zcluster.connect() as client:
        client.kv.increment(CHARGES_KEY)


@zcluster.job
def ship_order() -> None:
    """Take one step, and announce the process. The first attempt then waits to be killed."""
    run = zcluster.current_job()
    run.step("charge", charge)
    with zcluster.connect() as client:
        client.kv.put(PID_KEY, b"%d" % os.getpid())
    if run.attempt == 1:
        time.sleep(60)
