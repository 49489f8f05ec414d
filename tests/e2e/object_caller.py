"""A program that calls a replicated bank while signals interrupt it, and reports each call and its answer.

Arguments: the cluster, the object's name, the program's name (also its seed). Each line of output is one JSON event.
"""

import itertools
import json
import random
import signal
import sys
import time
from collections import defaultdict
from contextlib import suppress
from traceback import walk_stack

import zcluster
import zcluster.objects.caller
from zcluster.objects import Replicated, reads

ACCOUNTS = "abc"


def compute():
    """Take long enough for signals to arrive in the middle of a method."""
    for _ in range(5_000):
        pass


class Bank:
    def __init__(self):
        self.calls = []
        self.balances = defaultdict(int, dict.fromkeys(ACCOUNTS, 0))

    def deposit(self, call, account, amount):
        self.calls.append(call)
        with suppress(Exception):
            compute()
            self.balances[account] += amount
        return self.balances[account]

    def withdraw(self, call, account, amount):
        self.calls.append(call)
        compute()
        if amount > self.balances[account]:
            raise ValueError("overdrawn")
        self.balances[account] -= amount
        return self.balances[account]

    def close(self, call, account, amount):
        self.calls.append(call)
        self.balances[account] = 0
        sys.exit("closed")

    @reads
    def audit(self, call, account, amount):
        compute()
        return [len(self.calls), self.balances[account], len(self.balances)]

    @reads
    def everything(self):
        return self.calls, self.balances


class Signals:
    """Raises in one call at most once, as a time limit or Ctrl-C would."""

    def __init__(self):
        self.is_armed = False
        self.raised = None
        signal.signal(signal.SIGALRM, lambda *_: self.interrupt(TimeoutError("too slow")))
        signal.signal(signal.SIGINT, lambda *_: self.interrupt(KeyboardInterrupt()))
        signal.signal(signal.SIGTERM, lambda *_: self.interrupt(SystemExit("terminated")))

    def interrupt(self, error):
        in_finalizer = any(frame.f_code.co_name == "__del__" for frame, _ in walk_stack(sys._getframe()))
        if self.is_armed and not in_finalizer:  # Python drops a finalizer's exceptions
            self.is_armed, self.raised = False, error
            raise error

    def call(self, method, arguments, alarm_s):
        self.raised = None
        try:
            try:
                self.is_armed = True
                signal.setitimer(signal.ITIMER_REAL, alarm_s)
                answer = method(*arguments)
            finally:
                self.is_armed = False
        except BaseException as error:
            answer = "interrupted" if error is self.raised else f"{type(error).__name__}: {error}"
        return answer if self.raised is None or answer == "interrupted" else f"the signal was lost: {answer}"


def main(directory, object_name, name):
    zcluster.objects.caller.SNAPSHOT_COST_MIN = 2048
    chance, signals, usual_s = random.Random(name), Signals(), 0.005
    with zcluster.connect(directory) as client:
        bank = Replicated(client, object_name, Bank, timeout=90)
        for number in itertools.count():
            (method,) = chance.choices(["deposit", "withdraw", "close", "audit"], [8, 6, 1, 6])
            account = chance.choice(ACCOUNTS + "x" * (method == "audit"))
            arguments = [f"{name}.{number}", account, chance.randrange(1, 50)]
            alarm_s = chance.uniform(1e-5, usual_s) if chance.random() < 0.3 else 0
            print(json.dumps([began := time.monotonic(), method, *arguments]), flush=True)
            answer = signals.call(getattr(bank, method), arguments, alarm_s)
            print(json.dumps([ended := time.monotonic(), arguments[0], answer]), flush=True)
            if answer != "interrupted":
                usual_s += (ended - began - usual_s) / 8


if __name__ == "__main__":
    main(*sys.argv[1:])
