"""Open a pool, and record what its tasks return. Each generated program imports a copy of this file.

The file `system` says which pool to open. An observation is a line of the file `observations`. The module keeps no
state, because zcluster would send that to the tasks.
"""

import json
import multiprocessing
import os
from concurrent.futures import Future, ProcessPoolExecutor
from functools import partial

TIMEOUT_S = 60
DIRECTORY = os.path.dirname(os.path.abspath(__file__))


def record(role, module="", own=None, read=None, expected=None, kept=None):
    values = {"own": own, "read": read, "expected": expected, "kept": kept}
    observation = {"role": role, "module": module} | {name: repr(value) for name, value in values.items()}
    with open(os.path.join(DIRECTORY, "observations"), "a") as observations:
        print(json.dumps(observation), file=observations)


def pool(opener, **options):
    """Return a pool with one process, so that every task meets what the earlier ones wrote."""
    record("open")
    with open(os.path.join(DIRECTORY, "system")) as file:
        system = file.read().strip()
    if system != "zcluster":
        return ProcessPoolExecutor(1, multiprocessing.get_context(system), **options)
    import zcluster

    cluster = os.getenv("ZCLUSTER_NAME")
    return getattr(zcluster, opener)(cluster, **options) if cluster else zcluster.Executor(1, **options)


class Call:
    """A submit or a map, with the program's view at that moment.

    `expected` is its view of the data that tasks only read, and `kept` that of the data that they write.
    """

    def __init__(self, role, module, pending, expected, kept=None):
        self.role = role
        self.module = module
        self.pending = pending
        self.expected = expected
        self.kept = kept

    def result(self):
        """Wait, record, and return the numbers that the tasks have handed back."""
        results = [self.pending.result(TIMEOUT_S)] if isinstance(self.pending, Future) else list(self.pending)
        handed_back = []
        for result in results:
            own, read = (None, result) if self.role == "follower" else result
            record(self.role, self.module, own, read, self.expected, self.kept)
            handed_back += own or []
        return handed_back


writer = partial(Call, "writer")
reader = partial(Call, "reader")
follower = partial(Call, "follower")
program = partial(record, "program")
