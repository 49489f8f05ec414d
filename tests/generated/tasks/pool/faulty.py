"""The functions of the fault tests. They have their own module, so that a new runner need not import pytest."""

import os
import signal
import time

from tests.generated.runs import ledger
from tests.polling import until

LINE_BYTES = 8


def call(runs, habits, number):
    with open(runs, "ab", buffering=0) as file:
        file.write(b"%*d\n" % (LINE_BYTES - 1, number))
    match habits.get(number):
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit":
            os._exit(0)
        case "slow kill":  # its chunk is cut first
            time.sleep(0.15)
            os.kill(os.getpid(), signal.SIGKILL)
        case "slow":
            time.sleep(0.04)
        case "large":
            return number, bytes(70_000)
    return number


def gated_call(path, item):
    """Note a run in the ledger. A gated call returns only when a file exists beside that."""
    number, is_gated = item
    ledger.note_start(path, number)
    if is_gated:
        until(lambda: os.path.exists(f"{path}.open"))
    return number


def uneven_call(path, number, delay_s):
    ledger.note_start(path, number)
    if delay_s:
        time.sleep(delay_s)
    return number
