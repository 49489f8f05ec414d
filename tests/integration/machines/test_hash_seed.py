"""The machine gives the same results in interpreters with different hash seeds."""

import os
import subprocess
import sys

import pytest

SCRIPT = """
import random
from zcluster.base import wire
from zcluster.machines.host import ClusterMachine
choose = random.Random(5)
machine = ClusterMachine(64, 4096, 8)
sessions = []
for index in range(1, 400):
    frames = []
    for _ in range(5):
        nonce, number = choose.randrange(1, 12), choose.randrange(1, 40)
        if choose.random() < 0.1 or not sessions:
            (body,) = machine.apply(index, index * 1000, [wire.encode((nonce, 0, 0, [[1]]))])
            sessions.append(wire.decode(body)[0])
        session = choose.choice(sessions[-12:])
        key = choose.choice("abcdefghijklmnop") * choose.randrange(1, 3)
        ops = [[10, key, b"v%d" % index], [12, key + "x"], [13, key, None, b"n"], [14, key, b"+"], [15, key, None, 3]]
        frames.append(wire.encode((session, number, max(1, number - 5), [choose.choice(ops) for _ in range(3)])))
    answers = machine.apply(index, index * 1000, frames)
import hashlib
print(machine.state_hash(), hashlib.sha256(b"".join(answers)).hexdigest())
"""


@pytest.mark.shows(mistake="nondeterministic apply (clock, random, order of sets, hash seed)")
def test_state_and_answers_do_not_depend_on_hash_seed() -> None:
    outputs = set()
    for seed in ("0", "1", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": seed}
        outputs.add(
            subprocess.run([sys.executable, "-c", SCRIPT], env=environment, capture_output=True, check=True).stdout
        )
    assert len(outputs) == 1
