"""A wait on a queue ends in time, and no item or wake-up is lost."""

import queue
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from zcluster.platform.queues import timed_queue

OUTLASTED = """
import signal, time
from zcluster.client.shield import ThreadWakeup
signal.signal(signal.SIGALRM, lambda *_: time.sleep(0.2))
signal.setitimer(signal.ITIMER_REAL, 0.03)
assert not ThreadWakeup().wait(0.1)
"""


def test_wait_ends_although_its_time_runs_out_between_two_tries():
    subprocess.run([sys.executable, "-c", OUTLASTED], check=True, timeout=60)


def test_several_readers_get_every_item_in_order():
    items = timed_queue()
    with ThreadPoolExecutor(3) as threads:
        readers = [threads.submit(lambda: [items.get(timeout=60) for _ in range(2000)]) for _ in range(3)]
        for number in range(6000):
            items.put(number)
    taken = [reader.result() for reader in readers]
    assert all(numbers == sorted(numbers) for numbers in taken)
    assert sorted(number for numbers in taken for number in numbers) == list(range(6000))
    with pytest.raises(queue.Empty):
        items.get_nowait()
