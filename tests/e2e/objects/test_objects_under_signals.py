"""A model checks every answer of a replicated object, while its callers get random signals and are killed.

The object lists its calls in order. The model applies that order to balances of its own, and shares no code with it.
"""

from __future__ import annotations

import json
import math
import random
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

import zcluster
from tests.depth import SEED, deep
from tests.e2e import object_caller
from tests.polling import until
from zcluster.objects import Replicated

PROGRAMS = 3
KILLS = 2
SIGNALS_PER_KILL = 15
INTERRUPTED = "interrupted"


@dataclass
class Call:
    began: float
    method: str
    name: str
    account: str
    amount: int
    ended: float = math.inf
    answer: object = INTERRUPTED  # also if its program was killed


def read_calls(directory: Path) -> dict[str, Call]:
    calls = {}
    for path in directory.glob("*.calls"):
        for event in map(json.loads, path.read_text().split("\n")[:-1]):
            if len(event) == 5:
                calls[event[2]] = Call(*event)
            elif event[2] != INTERRUPTED:  # an interrupted call may still be on its way
                call = calls[event[1]]
                call.ended, _, call.answer = event
    return calls


def model(balances: dict[str, int], call: Call) -> object:
    if call.method == "close":
        balances[call.account] = 0
        return "SystemExit: closed"
    change = call.amount if call.method == "deposit" else -call.amount
    if balances[call.account] + change < 0:
        return "ValueError: overdrawn"
    balances[call.account] += change
    return balances[call.account]


def check(calls: dict[str, Call], order: list[str], final_balances: dict[str, int]) -> None:
    writes = [calls[name] for name in order]
    answered = [call for call in calls.values() if call.answer != INTERRUPTED]
    assert len(set(order)) == len(order), "a call was applied twice"
    assert [call for call in answered if call.method != "audit" and call.name not in order] == [], "calls were lost"

    history = [dict.fromkeys("abc", 0)]
    for call in writes:
        history.append(dict(history[-1]))
        assert call.answer in (model(history[-1], call), INTERRUPTED), call
    assert final_balances == history[-1]

    places = [(number + 0.5, call) for number, call in enumerate(writes)]
    for call in (call for call in answered if call.method == "audit"):
        if call.account == "x":  # its lookup adds an account
            assert str(call.answer).startswith("Diverged: Bank.audit counts as a read"), call
        else:
            assert isinstance(call.answer, list), call
            count = call.answer[0]
            assert call.answer == [count, history[count][call.account], 3], call
            places.append((count, call))
    latest_beginning = 0.0
    for _, call in sorted(places, key=lambda place: (place[0], place[1].began)):
        assert call.ended >= latest_beginning, f"{call} comes after a call that began when it had ended"
        latest_beginning = max(latest_beginning, call.began)


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster:
        yield cluster


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(1)))
def test_every_answer_agrees_with_a_model_under_random_signals_and_kills(cluster, tmp_path, seed):
    chance, programs = random.Random(seed), {}

    def start(name):
        with (output := tmp_path / f"{name}.calls").open("w") as file:
            command = [sys.executable, "-P", object_caller.__file__, cluster.directory, f"bank-{seed}", name]
            programs[output] = program = stack.enter_context(subprocess.Popen(command, stdout=file))
        stack.callback(program.kill)

    def await_calls(output):
        size = output.stat().st_size
        until(lambda: programs[output].poll() is not None or output.stat().st_size > size + 200)
        assert programs[output].poll() is None

    with ExitStack() as stack:
        for number in range(PROGRAMS):
            start(f"{seed}-{number}")
        for number in range(PROGRAMS, PROGRAMS + KILLS + 1):
            for _ in range(SIGNALS_PER_KILL):
                await_calls(output := chance.choice(list(programs)))
                programs[output].send_signal(chance.choice([signal.SIGINT, signal.SIGTERM]))
            if number < PROGRAMS + KILLS:
                programs.pop(chance.choice(list(programs))).kill()
                start(f"{seed}-{number}")

    with cluster.connect() as client:
        order, balances = Replicated(client, f"bank-{seed}", object_caller.Bank).everything()
    calls = read_calls(tmp_path)
    check(calls, order, balances)
    interrupted = sum(call.answer == INTERRUPTED for call in calls.values())
    assert min(interrupted, len(calls) - interrupted) >= SIGNALS_PER_KILL
