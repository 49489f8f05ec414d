"""Generators, time limits, initializers and reuse after a failure work as with loky."""

import dataclasses
import multiprocessing
import os
import time

from joblib import Parallel, delayed
from pools import backend


@dataclasses.dataclass
class Row:
    number: int


def prepare(value):
    os.environ["PREPARED"] = value


with backend(initializer=prepare, initargs=("yes",)):
    print(set(Parallel(2)(delayed(os.getenv)("PREPARED") for _ in range(6))))
    print(sorted(Parallel(2, return_as="generator_unordered")(delayed(abs)(-number) for number in range(9))))
    print([dataclasses.asdict(row) for row in Parallel(2, pre_dispatch="all")(delayed(Row)(n) for n in range(2))])
    offset = 3
    print(Parallel(2, batch_size=4)(delayed(lambda n, by: n * by + offset)(n, by=2) for n in range(9)), Parallel(2)([]))
    with Parallel(2, timeout=0.3) as parallel:
        try:
            parallel(delayed(time.sleep)(600) for _ in range(3))
        except multiprocessing.TimeoutError:
            print("timed out")
    print(Parallel(2)(delayed(abs)(-number) for number in range(3)))
