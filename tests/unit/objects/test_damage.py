"""One program cannot damage a replicated object for the others. Each handle stands for another program."""

from __future__ import annotations

import collections
import ctypes
import functools
import importlib
import itertools
import re
import signal
import sys
import threading
import warnings
from contextlib import suppress

import pytest

from tests.depth import DEPTH
from zcluster import objects
from zcluster.client.shield import interruptible
from zcluster.errors import Conflict, InvalidInput, NoQuorum, Unknown, Unpicklable, WrongType
from zcluster.objects import Diverged, Replicated, caller, reads, storage
from zcluster.objects.formats import decode_record, encode_record

pytestmark = pytest.mark.medium

STREAM = "zcluster/objects/o"
LARGE = 20_000
"""So many entries that no call is tried before it is appended."""
accidents = []
"""What happens in the next runs of `Account.deposit`, in the program that makes them."""


def endless(*arguments):
    return endless()


def at_depth(frames, work):
    return work() if frames == 0 else at_depth(frames - 1, work)


class Account:
    def __init__(self):
        self.calls = self.balance = 0
        self.extra = None

    def deposit(self, amount, catches=(), frames=0):
        self.calls += 1
        with suppress(catches):
            if accidents:
                accidents.pop()()
            self.balance += at_depth(frames, lambda: amount)
        return self.balance

    def run(self, function, *arguments):
        self.calls += 1
        function(*arguments)

    def keep(self, make):
        self.extra = make()

    @reads
    def totals(self):
        return self.calls, self.balance


@pytest.fixture
def open_(client):
    accidents.clear()
    return lambda cls=Account: Replicated(client, "o", cls)


@pytest.fixture
def alarm():
    """A function that sends a signal, whose handler raises TimeoutError."""

    def time_is_up(number, frame):
        raise TimeoutError("too slow")

    previous = signal.signal(signal.SIGUSR1, time_is_up)
    yield functools.partial(signal.raise_signal, signal.SIGUSR1)
    assert signal.signal(signal.SIGUSR1, previous) is time_is_up


def follow_advice(error, client, cls):
    (call,) = re.findall(r"zcluster\.(objects\.repair\(.*?\))", "".join([str(error), *getattr(error, "__notes__", ())]))
    eval(call.replace(cls.__qualname__, "cls"), {"objects": objects, "client": client, "cls": cls})


def raise_from_another_thread(kind):
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(threading.get_ident()), ctypes.py_object(kind))
    for _ in itertools.count():
        pass


def wrapping_its_errors():
    try:
        endless()
    except Exception as error:
        raise ValueError("the deposit failed") from error


def assert_replay_is_repeated(open_, accident, error, catches=()):
    mine, theirs = open_(), open_()
    mine.deposit(1)
    theirs.deposit(100, catches)
    accidents.append(accident)
    with pytest.raises(error):
        mine.totals()
    assert mine.deposit(1) == 102
    objects.snapshot(mine)
    assert theirs.totals() == open_().totals() == (3, 102)


# -- interruptions and shortages --------------------------------------------------------------------------------------
@pytest.mark.parametrize("catches", [(), Exception, BaseException])
def test_a_signal_reaches_its_program_and_skips_no_call_even_if_the_method_catches_it(open_, alarm, catches):
    assert_replay_is_repeated(open_, alarm, TimeoutError, catches)


@pytest.mark.parametrize(
    ("accident", "error"),
    [
        (endless, RecursionError),
        (wrapping_its_errors, RecursionError),
        (lambda: bytes(1 << 60), MemoryError),
        (lambda: importlib.import_module("only_other_programs_have_this"), ImportError),
        (lambda: warnings.warn("an error in this program", stacklevel=1), UserWarning),
        *((functools.partial(raise_from_another_thread, kind), kind) for kind in (TimeoutError, SystemExit)),
    ],
)
def test_an_exception_that_other_copies_would_not_have_skips_no_call(open_, accident, error):
    assert_replay_is_repeated(open_, accident, error)


def test_an_exception_at_any_line_leaves_a_call_whole_or_absent(open_, alarm, monkeypatch):
    monkeypatch.setattr(caller, "_interval", lambda head: 1)  # every call stores a snapshot
    mine, theirs = open_(), open_()
    mine.deposit(1)

    def trace(frame, event, argument):
        nonlocal lines_left
        if "/zcluster/objects/" not in frame.f_code.co_filename or frame.f_code.co_name == "watched":
            return None
        if event == "line" and "_lock" not in frame.f_code.co_names and (lines_left := lines_left - 1) == 0:
            alarm()  # real signals do not arrive between a `with lock` block and the release
        return trace

    for line in itertools.count(1, 1 if DEPTH > 1 else 11):
        before, lines_left, previous = theirs.deposit(1), line, sys.gettrace()
        try:
            sys.settrace(trace)
            mine.deposit(1)
        except TimeoutError:
            pass
        else:
            assert lines_left > 0, "the exception was lost"
        finally:
            sys.settrace(previous)
        assert theirs.totals() == mine.totals() in [(before, before), (before + 1, before + 1)]
        if lines_left > 0:
            break
    assert line > 500


def test_a_signal_waits_while_the_client_has_a_request_half_queued(open_, alarm, monkeypatch):
    mine, steps = open_(), []

    def append(*request):
        alarm()
        steps.append("queued")
        interruptible(steps.append, "waited")

    monkeypatch.setattr(mine._caller.storage, "append", append)
    with pytest.raises(TimeoutError):
        mine.deposit(1)
    assert steps == ["queued"]


def test_a_program_with_little_stack_left_withdraws_nothing(open_):
    mine, limit = open_(), sys.getrecursionlimit()
    mine.deposit(1)
    with pytest.raises(RecursionError):
        at_depth(limit // 3, lambda: mine.deposit(100, frames=2 * limit // 3))
    assert mine.totals() == open_().totals() == (2, 101)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [((endless,), RecursionError), ((bytes, 1 << 60), MemoryError), ((__import__, "no_such_module"), ImportError)],
)
def test_a_call_that_no_program_can_finish_is_withdrawn(open_, arguments, error):
    mine, idle = open_(), open_()
    mine.run(int)
    with pytest.raises(error, match="withdrawn"):
        mine.run(*arguments)
    assert (idle.deposit(5), mine.totals(), open_().totals()) == (5, (2, 5), (2, 5))


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (lambda: sys.exit(), SystemExit),  # noqa: PLW0108
        (lambda: sys.exit(3), SystemExit),
        (lambda: next(iter(())), StopIteration),
        (lambda: {}[()], KeyError),
        (lambda: (lambda caller_frame: 1 / 0)(sys._getframe()), ZeroDivisionError),  # noqa: PLC3002
    ],
)
def test_a_methods_own_exit_or_exception_concerns_only_its_caller_and_keeps_the_copy(store, open_, function, error):
    mine = open_()
    for _ in range(2):
        with pytest.raises(error):
            mine.run(function)
    assert store.fetches == 1
    assert mine.totals() == open_().totals() == (2, 0)


def test_a_call_in_an_except_block_is_not_blamed_for_that_exception(open_):
    mine = open_()
    try:
        endless()
    except RecursionError:
        with pytest.raises(ValueError):
            mine.run(int, "x")
    assert open_().calls == 1


def test_a_recursion_error_in_format_1_remains_the_calls_result(client, open_):
    open_().run(int)
    old_call = [0, 0, 7, "run", caller.dump_arguments("run", (endless,), {}), None, 0]
    client.stream(STREAM).append(encode_record(old_call))
    assert open_().calls == 2


def test_a_copy_that_has_gone_wrong_unnoticed_stores_no_snapshot(open_):
    mine = open_()
    open_().deposit(100, Exception)
    accidents.append(endless)
    with pytest.raises(Diverged):
        objects.snapshot(mine)
    assert mine.balance == open_().balance == 100


def test_a_state_that_cannot_be_pickled_any_more_stays_usable(open_):
    mine = open_()
    mine.keep(int)
    mine.keep(threading.Lock)
    assert (open_().deposit(1), open_().totals()) == (1, (1, 1))
    open_().keep(int)
    objects.snapshot(mine)


# -- reads ------------------------------------------------------------------------------------------------------------
class Votes:
    def __init__(self):
        self.votes = collections.defaultdict(int)
        self.by_user = {}

    def fill(self, count):
        self.votes.update(dict.fromkeys(range(count), 0))
        self.by_user = {user: collections.defaultdict(int) for user in range(count // 50 + 1)}

    def vote(self, song):
        self.votes[song] += 1
        return len(self.votes), sum(map(len, self.by_user.values()))

    @reads
    def count(self, song):
        return self.votes[song]

    @reads
    def of_user(self, user, song=None):
        return 0 if song is None else self.by_user[user][song]

    @reads
    def show(self, look):
        return look(self)

    @functools.cached_property
    def best(self):
        return max(self.votes)


@pytest.mark.parametrize("size", [2, 1_000, pytest.param(LARGE, marks=pytest.mark.medium)])
def test_a_read_that_changes_the_state_is_refused_at_any_size(open_, size):
    votes = open_(Votes)
    votes.fill(size)
    for change in (lambda: votes.count("new"), lambda: votes.of_user(0, "new"), lambda: votes.best):
        assert (votes.count(1), votes.of_user(0)) == (0, 0)
        with pytest.raises(Diverged, match=r"Votes\.(count|of_user|best) counts as a read"):
            change()
    assert votes.vote(0) == open_(Votes).vote(0) == (size, 0)
    assert votes.count(0) == 2


def test_a_hidden_change_by_a_read_reaches_no_write_or_snapshot_and_is_reported(open_):
    votes = open_(Votes)
    votes.fill(1_000)
    votes.show(id)
    votes.show(lambda state: state.by_user[17]["new"])
    assert votes.vote(0) == (1_000, 0)
    objects.snapshot(votes)
    assert votes.by_user[17] == open_(Votes).by_user[17] == {}
    with pytest.raises(Diverged, match=r"Votes\.show"):
        for _ in range(1_000):
            votes.count(0)


def test_a_read_cannot_hand_the_state_to_an_argument(open_):
    votes, leaked = open_(Votes), []
    votes.show(leaked.append)
    leaked[0].votes["new"] = 1
    assert votes.vote(0) == (1, 0)


def test_reads_of_a_large_state_follow_few_and_many_writes(open_):
    reader, writer = open_(Votes), open_(Votes)
    writer.fill(1_000)
    for song, writes in enumerate([0, 1, 3, 300, 1]):
        for _ in range(writes):
            writer.vote(song)
        assert reader.count(song) == writes


# -- Conflict ---------------------------------------------------------------------------------------------------------
class NewAccount(Account):
    def withdraw(self, amount):
        return self.deposit(-amount)


def test_a_stored_call_behind_an_unknown_method_is_unknown_and_the_next_is_refused(open_):
    old, new = open_(), open_(NewAccount)
    old.deposit(10)
    new.withdraw(10)
    with pytest.raises(Unknown, match="do not repeat"):
        old.deposit(100)
    with pytest.raises(Conflict, match=r"objects\.snapshot"):
        old.deposit(1_000)
    objects.snapshot(new)
    assert old.balance == new.balance == 100


@pytest.mark.parametrize(("is_upgraded_first", "error", "balance"), [(True, Conflict, 1), (False, Unknown, 101)])
def test_a_call_beside_an_upgrade_raises_conflict_only_if_it_is_void(
    store, open_, monkeypatch, is_upgraded_first, error, balance
):
    class Upgraded(Account):
        version = 1

    old = open_()
    old.deposit(0)
    open_().deposit(1)
    append = old._caller.storage.append

    def append_beside_upgrade(*request):
        if is_upgraded_first:
            open_(Upgraded)
        appended = append(*request)
        open_(Upgraded)
        store.logs[STREAM].first = 3
        return appended

    monkeypatch.setattr(old._caller.storage, "append", append_beside_upgrade)
    with pytest.raises(error):
        old.deposit(100)
    assert open_(Upgraded).balance == balance


# -- repair -----------------------------------------------------------------------------------------------------------
def diverge(open_):
    """Return a wrong copy that has published its checksum, a right one, and the error of that one."""
    wrong, right = open_(), open_()
    wrong.deposit(1)
    right.deposit(100, Exception)
    accidents.append(endless)
    assert [wrong.deposit(1), wrong.deposit(1)] == [2, 3]
    with pytest.raises(Diverged) as caught:
        right.totals()
    return wrong, right, caught.value


def test_the_advice_of_diverged_brings_every_handle_to_the_same_state(client, open_):
    wrong, right, error = diverge(open_)
    follow_advice(error, client, Account)
    assert [handle.deposit(1) for handle in (wrong, right, open_())] == [104, 105, 106]


def test_any_program_finishes_an_interrupted_repair(client, open_, monkeypatch):
    def fail(*arguments):
        raise NoQuorum

    wrong, right, _ = diverge(open_)
    with monkeypatch.context() as patch, pytest.raises(NoQuorum):
        patch.setattr(storage.Storage, "store", fail)
        objects.repair(client, "o", Account)
    assert (wrong.deposit(1), right.balance) == (104, 104)


class Private:
    is_importable = True

    def __reduce__(self):
        return load_private, ()


def load_private():
    if not Private.is_importable:
        raise ImportError("only one program has this class")
    return Private()


def test_the_advice_about_an_argument_that_cannot_be_loaded_drops_only_that_call(client, open_, monkeypatch):
    first = open_()
    first.run(id, Private())
    first.deposit(5)
    monkeypatch.setattr(Private, "is_importable", False)
    with pytest.raises(Unpicklable) as caught:
        (second := open_()).totals()
    follow_advice(caught.value, client, Account)
    assert first.totals() == second.totals() == (1, 5)


def test_the_advice_about_a_call_that_never_ends_drops_it(store, client, open_, alarm):
    mine, idle = open_(), open_()
    mine.run(int)
    with pytest.raises(TimeoutError) as caught:
        mine.run(alarm)
    follow_advice(caught.value, client, Account)
    assert mine.calls == idle.calls == 1
    assert decode_record(store.logs[STREAM].records[-1].value).skip == [1]


def test_a_repair_with_wrong_arguments_changes_nothing(store, client, open_):
    open_().deposit(1)
    for name, cls, skip, error in [
        ("other", Account, (), Conflict),
        ("o", Votes, (), Conflict),
        ("o", type("Newer", (Account,), {"version": 1}), (), Conflict),
        ("o", Account, [1], InvalidInput),
        ("o", Account, 0, WrongType),
        ("o", Account, "0", WrongType),
    ]:
        with pytest.raises(error):
            objects.repair(client, name, cls, skip=skip)
    assert (list(store.logs), len(store.logs[STREAM].records)) == ([STREAM], 1)
