"""Each kind of call is interrupted at every line in turn, and the models of `calls` judge every answer and effect.

The default run interrupts the first execution of each line in a kind's own modules. A deep run interrupts further
executions too, in all modules.
"""

import itertools
import signal
import sys
from collections import Counter
from pathlib import Path

import pytest

import zcluster
from tests.depth import DEPTH
from tests.e2e.interruptions import calls

OWN_FOLDER = str(Path(__file__).parent)
LINES_MIN = 15
every_kind = pytest.mark.parametrize("trial", calls.KINDS, ids=lambda kind: kind.__name__, indirect=True)


class TimeIsUpError(Exception):
    pass


class EveryLine:
    """Makes a call again and again, and calls `interrupt` at the first line that has not had its turn."""

    def __init__(self, interrupt, modules):
        self.visited = set()
        self.place = None
        self._modules = modules
        if DEPTH > 1:
            self._modules = ("",)
        self._calls_without_news = 0
        self._interrupt = interrupt
        self._executions = Counter()

    def are_left(self):
        """Return whether to call again. A call may take another path than the one before."""
        self._calls_without_news += 1
        return self._calls_without_news <= 4

    def run(self, call, token):
        self.place = None
        self._executions.clear()
        earlier = sys.gettrace()
        try:
            sys.settrace(self._trace)
            call(token)
        finally:
            sys.settrace(earlier)

    def _trace(self, frame, event, argument):
        code = frame.f_code
        if self.place is not None or code.co_filename.startswith(OWN_FOLDER):
            return None
        if event == "call" and not frame.f_globals.get("__name__", "").startswith(self._modules):
            return None
        if event == "line":
            line = (code.co_filename, frame.f_lineno)
            self._executions[line] += 1
            place = (*line, min(self._executions[line], DEPTH))
            if place not in self.visited and is_called_by_zcluster(frame):
                self.visited.add(place)
                self.place = place
                self._calls_without_news = 0
                self._interrupt()
        return self._trace


def is_called_by_zcluster(frame):
    while frame is not None and not frame.f_code.co_filename.startswith(OWN_FOLDER):
        if frame.f_globals.get("__name__", "").startswith("zcluster."):
            return True
        frame = frame.f_back
    return False


class Trial:
    """The calls of one test, and how each has ended."""

    def __init__(self, subject):
        self.subject = subject
        self.answered = set()
        self.interrupted = set()
        self.refused = set()
        self._numbers = itertools.count(1)

    def new_token(self):
        return str(next(self._numbers))

    def call(self, run=None):
        """Make a call, and return whether TimeIsUpError has ended it."""
        token = self.new_token()
        self.subject.prepare(token)
        try:
            if run is None:
                self.subject.call(token)
            else:
                run(self.subject.call, token)
            self.answered.add(token)
        except TimeIsUpError:
            self.interrupted.add(token)
        self.subject.finish()
        return token in self.interrupted

    def call_from_handler(self):
        self._call_inside(self.subject.call_from_handler)

    def call_from_finalizer(self):
        self._call_inside(self.subject.call_from_finalizer)

    def _call_inside(self, call):
        token = self.new_token()
        try:
            call(token)
            self.answered.add(token)
        except zcluster.Conflict:
            self.refused.add(token)

    def judge(self):
        self.call()
        self.subject.check_at_end()
        applied = self.subject.applied()
        if applied is not None:
            assert {token: applied[token] for token in self.answered} == dict.fromkeys(self.answered, 1)
            assert [token for token in self.interrupted if applied[token] > 1] == []
            assert set(applied) <= self.answered | self.interrupted


@pytest.fixture
def trial(request, client, witness, tmp_path):
    name = request.node.name.replace("[", "-").replace("]", "")[-40:]
    trial = Trial(request.param(client, witness, name, tmp_path))
    for _ in range(10):  # so that connections are open, and imports are done
        trial.call()
    return trial


@pytest.fixture
def set_handler():
    earlier = signal.getsignal(signal.SIGUSR1)
    yield lambda handler: signal.signal(signal.SIGUSR1, lambda number, frame: handler())
    signal.signal(signal.SIGUSR1, earlier)


def send_signal():
    signal.raise_signal(signal.SIGUSR1)


@every_kind
def test_handler_that_raises(trial, set_handler):
    def time_is_up():
        raise TimeIsUpError

    set_handler(time_is_up)
    lines = EveryLine(send_signal, trial.subject.modules)
    while lines.are_left():
        was_interrupted = trial.call(lines.run)
        assert was_interrupted == (lines.place is not None), lines.place
        trial.call()
    assert len(lines.visited) > LINES_MIN
    trial.judge()


@every_kind
def test_handler_that_calls(trial, set_handler, client):
    runs = []

    def record():
        runs.append(client.kv.increment(f"handlers/{trial.subject.name}", timeout=calls.WAIT_S))
        trial.call_from_handler()

    set_handler(record)
    lines = EveryLine(send_signal, trial.subject.modules)
    while lines.are_left():
        trial.call(lines.run)
        assert runs == list(range(1, len(lines.visited) + 1)), lines.place
    assert len(lines.visited) > LINES_MIN
    assert trial.subject.may_refuse_handlers or not trial.refused
    trial.judge()


@pytest.mark.deep(keep=["Increment", "Locking", "Task", "ActorCall"])
@every_kind
def test_finalizer_that_calls(trial):
    """The trace function calls directly, as the garbage collector would. No shield can defer that."""
    lines = EveryLine(trial.call_from_finalizer, trial.subject.modules)
    while lines.are_left():
        trial.call(lines.run)
    assert len(lines.visited) > LINES_MIN
    assert not (trial.refused and isinstance(trial.subject, calls.SERVED_IN_FINALIZERS))
    trial.interrupted |= trial.refused  # a task is submitted, and only the wait for its result is refused
    trial.judge()
