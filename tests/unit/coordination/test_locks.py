"""Waiters acquire a lock one at a time and in order, even if others die, hang or give up (docs/store.md)."""

from __future__ import annotations

import copy
import gc
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest

from tests.polling import until
from tests.unit.coordination.memory import GIVE_UP_S, KV, AsyncClient, Client, Store
from zcluster.client.kv.pipeline import Pipeline
from zcluster.coordination import AsyncLock, AsyncReadWriteLock, Dict, Election, Lock, ReadWriteLock, Semaphore
from zcluster.coordination.services import Registration, Services
from zcluster.errors import Conflict, InvalidInput, LeaseExpired, LimitReached, NoQuorum, Timeout, Unknown, WrongType
from zcluster.transport import liveness

pytestmark = pytest.mark.medium


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(20) as pool:
        yield pool


def start_waiting[T](store: Store, threads: ThreadPoolExecutor, wait: Callable[[], T], keys: int) -> Future[T]:
    """Begin in another thread. Returns once there are so many keys: it is in the queue, then."""
    future = threads.submit(wait)
    with store.changed:
        assert store.changed.wait_for(lambda: len(store.data) == keys or future.done(), GIVE_UP_S)
    return future


def test_tokens_rise_and_nothing_is_left(store: Store) -> None:
    lock = Lock(Client(store), "a/b")
    with lock as first:
        assert lock.held
        assert len(store.data) == 1
    with lock as second:
        assert second > first
    assert not lock.held
    assert store.data == store.leases == {}


def test_waiters_get_it_in_order_of_arrival_one_wake_each(store: Store, threads: ThreadPoolExecutor) -> None:
    order: list[int] = []

    def hold(number: int) -> None:
        with Lock(Client(store), "l"):
            order.append(number)

    lock = Lock(Client(store), "l")
    lock.acquire()
    waiting = [start_waiting(store, threads, lambda number=number: hold(number), number + 2) for number in range(10)]
    assert order == []
    store.wakes = 0
    lock.release()
    for future in waiting:
        future.result(GIVE_UP_S)
    assert order == list(range(10))
    assert store.wakes == 10


def test_waiter_behind_one_that_gives_up_waits_for_the_holder(store: Store, threads: ThreadPoolExecutor) -> None:
    lock, impatient, patient = (Lock(Client(store), "l") for _ in range(3))
    lock.acquire()
    gone = start_waiting(store, threads, lambda: impatient.acquire(timeout=2), 2)
    waiting = start_waiting(store, threads, patient.acquire, 3)
    with pytest.raises(Timeout, match="held by"):
        gone.result(GIVE_UP_S)
    assert not waiting.done()
    lock.release()
    assert waiting.result(GIVE_UP_S) > 0


def test_lost_lock_is_told_and_its_transaction_refused(store: Store) -> None:
    slow, quick = Client(store), Client(store)
    lock, lost = Lock(slow, "l"), threading.Event()
    token = lock.acquire()
    lock.on_lost(lost.set)
    guarded = lock.transaction()
    guarded.put("k", b"1")
    assert guarded.commit()
    slow.kv.backend.held[-1].expire()
    assert lost.is_set() and not lock.held
    with Lock(quick, "l") as next_token:
        assert next_token > token
        late = lock.transaction()
        late.put("k", b"too late")
        assert not late.commit()
        with pytest.raises(LeaseExpired):
            lock.transaction_for(token)
        helper = lock.transaction_for(next_token)
        helper.put("k", b"2")
        assert helper.commit()
    assert slow.kv.get("k") == b"2"
    with pytest.raises(LeaseExpired):
        lock.release()
    assert lock.acquire() > next_token


def test_a_lost_lock_can_be_acquired_again(store: Store) -> None:
    client = Client(store)
    lock = Lock(client, "l")
    token = lock.acquire()
    client.kv.backend.held[-1].expire()
    assert lock.acquire() > token
    lock.release()
    assert store.data == store.leases == {}


def test_cluster_that_does_not_answer_is_a_timeout(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """`Unknown` would ask for a look at keys that the caller knows nothing of."""

    def execute(_: Pipeline, seconds: float) -> int:
        assert 0 < seconds <= 1
        raise Unknown("it may have been applied")

    monkeypatch.setattr(Pipeline, "execute", execute)
    with pytest.raises(Timeout, match="did not answer"):
        Lock(Client(store), "l").acquire(timeout=0.5)
    assert store.leases == {}


def test_block_tells_of_the_loss_unless_it_failed_itself(store: Store) -> None:
    client = Client(store)
    with pytest.raises(LeaseExpired), Lock(client, "l"):
        client.kv.backend.held[-1].expire()
    with pytest.raises(ZeroDivisionError), Lock(client, "l"):
        client.kv.backend.held[-1].expire()
        1 / 0  # noqa: B018


def test_waiter_that_hung_queues_again(store: Store, threads: ThreadPoolExecutor) -> None:
    lock, client = Lock(Client(store), "l"), Client(store)
    lock.acquire()
    waiting = start_waiting(store, threads, Lock(client, "l").acquire, 2)
    client.kv.backend.held[-1].expire()
    with store.changed:
        assert store.changed.wait_for(lambda: len(store.data) == 2, GIVE_UP_S)
    assert len(client.kv.backend.held) == 2
    assert not waiting.done()
    lock.release()
    waiting.result(GIVE_UP_S)


def test_forgotten_history_wakes_nobody_too_early(store: Store, threads: ThreadPoolExecutor) -> None:
    lock = Lock(Client(store), "l")
    lock.acquire()
    waiting = start_waiting(store, threads, Lock(Client(store), "l").acquire, 2)
    Client(store).kv.put("other", b"")
    store.forget()
    assert not waiting.done()
    lock.release()
    waiting.result(GIVE_UP_S)


def test_not_reentrant_and_each_thread_has_its_own_turn(store: Store, threads: ThreadPoolExecutor) -> None:
    lock = Lock(Client(store), "l")
    with pytest.raises(Conflict):
        lock.release()
    with lock:
        with pytest.raises(Conflict):
            lock.acquire()
        with pytest.raises(Conflict):
            threads.submit(lock.release).result()
        with pytest.raises(Conflict):
            threads.submit(lock.transaction).result()
        with pytest.raises(Timeout):
            threads.submit(lock.acquire, timeout=0).result()
        assert not threads.submit(lambda: lock.held).result()


def test_a_lock_of_an_object_outlasts_its_thread_and_any_thread_releases_it(store: Store) -> None:
    lock = Lock(Client(store), "l", thread_local=False)
    thread = threading.Thread(target=lock.acquire)
    thread.start()
    thread.join()
    with pytest.raises(Timeout):
        Lock(Client(store), "l").acquire(0.3)  # long enough for the guard, which releases the locks of ended threads
    assert lock.held
    assert lock.acquire(blocking=False) is None
    assert not copy.copy(lock).held
    assert lock.transaction().commit()
    lock.release()
    with pytest.raises(Conflict, match="not held through this object"):
        lock.release()
    with lock:
        assert lock.held


def test_an_object_gets_no_new_turn_before_its_lost_one_is_released(store: Store) -> None:
    client = Client(store)
    lock = Lock(client, "l", thread_local=False)
    first = lock.acquire()
    client.kv.backend.held[0].expire()
    with pytest.raises(Timeout):
        lock.acquire(0.05)
    with pytest.raises(LeaseExpired):
        lock.release()
    with lock as second:
        assert second > first


def test_errors_about_threads_name_the_option(store: Store, threads: ThreadPoolExecutor) -> None:
    lock = Lock(Client(store), "l")
    with lock:
        for call in (lock.acquire, threads.submit(lock.release).result):
            with pytest.raises(Conflict, match="thread_local=False"):
                call()


def test_semaphore_lets_so_many_in(store: Store, threads: ThreadPoolExecutor) -> None:
    semaphore = Semaphore(Client(store), "s", 2)
    inside, most = [0], [0]
    guard, both = threading.Lock(), threading.Barrier(2)

    def hold() -> int:
        with semaphore as token:
            with guard:
                inside[0] += 1
                most[0] = max(most[0], inside[0])
            both.wait(GIVE_UP_S)  # two are in at the same time, or nobody leaves
            with guard:
                inside[0] -= 1
            return token

    tokens = [future.result(GIVE_UP_S) for future in [threads.submit(hold) for _ in range(10)]]
    assert most == [2]
    assert len(set(tokens)) == 10
    assert store.data == store.leases == {}


def test_semaphore_place_is_free_when_its_holder_is_gone(store: Store, threads: ThreadPoolExecutor) -> None:
    client = Client(store)
    semaphore = Semaphore(client, "s", 1)
    semaphore.acquire()
    assert len(semaphore.holders()) == 1
    waiting = start_waiting(store, threads, Semaphore(Client(store), "s", 1).acquire, 2)
    client.kv.backend.held[-1].expire()
    waiting.result(GIVE_UP_S)
    guarded = semaphore.transaction()
    assert not guarded.commit()
    with pytest.raises(InvalidInput):
        Semaphore(client, "s", 0)


def test_election(store: Store, threads: ThreadPoolExecutor) -> None:
    first, second = Election(Client(store), "e"), Election(Client(store), "e")
    assert second.leader() is None
    first.campaign("a")
    seen = second.observe()
    assert next(seen) == "a"
    waiting = start_waiting(store, threads, lambda: second.campaign("b"), 2)
    assert first.leader() == "a"
    changes = threads.submit(next, seen)
    first.resign()
    waiting.result(GIVE_UP_S)
    assert changes.result(GIVE_UP_S) == "b"
    assert first.leader() == "b"


# -- a holder is never wrong ------------------------------------------------------------------------------------------
def test_lock_without_a_variable_stays_held_and_can_be_released(store: Store) -> None:
    client = Client(store)
    Lock(client, "l").acquire()
    gc.collect()
    assert Lock(Client(store), "l").acquire(blocking=False) is None
    assert Lock(client, "l").held
    Lock(client, "l").release()
    assert store.data == store.leases == {}


@pytest.mark.parametrize("replacement", [None, b"overwritten"])
@pytest.mark.parametrize("others", [0, 2])
def test_changed_key_is_reported_to_its_holder_alone(store: Store, replacement: bytes | None, others: int) -> None:
    client, lost = Client(store), threading.Event()
    lock, kept = Lock(client, "l"), [Semaphore(client, str(number), 1) for number in range(others)]
    with pytest.raises(LeaseExpired), lock:
        (key,) = store.data
        lock.on_lost(lost.set)
        for semaphore in kept:
            semaphore.acquire()
        until(lambda: client.kv.backend.watches)
        with store.changed:
            store.set(key, replacement)
        assert lost.wait(GIVE_UP_S)
        assert not lock.held
    for semaphore in kept:
        semaphore.release()


def test_key_deleted_just_before_the_release_is_reported_once(store: Store) -> None:
    lock, calls, lost = Lock(Client(store), "l"), [], threading.Event()
    with pytest.raises(LeaseExpired), lock:
        lock.on_lost(lambda: calls.append("lost"))
        lock.on_lost(lost.set)
        Client(store).kv.delete_prefix("")
    assert lost.wait(GIVE_UP_S)
    assert calls == ["lost"]
    assert store.leases == {}


def test_release_without_an_answer_raises_only_after_the_ttl(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def execute(*_: object) -> None:
        raise Unknown("no answer")

    client = Client(store)
    in_time, late = Lock(client, "a"), Lock(client, "b")
    in_time.acquire()
    late.acquire()
    monkeypatch.setattr(Pipeline, "execute", execute)
    client.kv.backend.held[-1].ended = True
    in_time.release()
    with pytest.raises(LeaseExpired):
        late.release()


def test_lock_of_an_ended_thread_is_released(store: Store) -> None:
    lock = Lock(Client(store), "l")
    thread = threading.Thread(target=lock.acquire)
    thread.start()
    thread.join()
    assert lock.acquire(GIVE_UP_S) > 1
    lock.release()


def test_lock_of_an_ended_pool_task_is_released(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    lock = Lock(Client(store), "l")
    monkeypatch.setattr(liveness, "pool_task", object())
    token = lock.acquire()
    monkeypatch.setattr(liveness, "pool_task", object())
    assert not lock.held
    with lock as next_token:
        assert next_token > token


def test_copy_of_a_held_lock_holds_nothing(store: Store) -> None:
    lock = Lock(Client(store), "l")
    with lock as token:
        for_task = copy.copy(lock)
        assert not for_task.held
        assert for_task.transaction_for(token).commit()


# -- waiting ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("error", [Timeout, NoQuorum, Unknown])
def test_waiter_without_a_timeout_survives_an_outage(
    store: Store, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    calls, execute = itertools.count(), Pipeline.execute

    def flaky(pipeline: Pipeline, seconds: float) -> list[Any]:
        if next(calls) < 2:
            raise error("no answer")
        return execute(pipeline, seconds)

    monkeypatch.setattr(Pipeline, "execute", flaky)
    with Lock(Client(store), "l"):
        assert len(store.data) == 1


def test_waiter_polls_when_there_is_no_room_for_a_watch(
    store: Store, threads: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = threading.Event()

    def watch(kv: KV, *_: object, **options: object) -> None:
        if kv is client.kv:
            refused.set()
        raise LimitReached("watchers_max")

    client = Client(store)
    monkeypatch.setattr(KV, "watch", watch)
    with Lock(Client(store), "l"):
        waiting = threads.submit(Lock(client, "l").acquire)
        assert refused.wait(GIVE_UP_S)
    assert waiting.result(GIVE_UP_S) > 0


@pytest.mark.parametrize("name", ["0" * 16, "f" * 16])
@pytest.mark.parametrize("count", [1, 30])
def test_earlier_keys_count_wherever_they_sort(store: Store, name: str, count: int) -> None:
    """As the key of a client does whose clock was set back."""
    client = Client(store)
    for number in range(count):
        client.kv.put(f"zcluster/lock/l/{name}{number}", b"old")
        client.kv.put(f"zcluster/semaphore-queue/s/{name}{number}", b"old")
    assert Lock(client, "l").acquire(blocking=False) is None
    assert Semaphore(client, "s", count).acquire(blocking=False) is None
    with Semaphore(client, "s", count + 1, timeout=0):
        pass


def test_order_of_arrival_does_not_depend_on_the_clock(
    store: Store, threads: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = iter([50, 90, 10, 20, 80, 30, 70, 40, 60, 5, 95, 45, 55])
    monkeypatch.setattr("zcluster.coordination.acquiring.time_of_day_ns", lambda: next(clock))
    order: list[int] = []

    def hold(number: int) -> None:
        with Lock(Client(store), "l"):
            order.append(number)

    with Lock(Client(store), "l"):
        waiting = [start_waiting(store, threads, partial(hold, number), number + 2) for number in range(12)]
        assert order == []
    for future in waiting:
        future.result(GIVE_UP_S)
    assert order == list(range(12))


def test_stalled_waiter_blocks_only_its_own_place(store: Store, threads: ThreadPoolExecutor) -> None:
    client = Client(store)
    with Semaphore(client, "s", 2):
        client.kv.put("zcluster/semaphore-queue/s/stalled", b"")
        waiting = start_waiting(store, threads, Semaphore(Client(store), "s", 2).acquire, 3)
        assert not waiting.done()
    assert waiting.result(GIVE_UP_S) > 0


def test_readers_share_and_writers_keep_their_place(store: Store, threads: ThreadPoolExecutor) -> None:
    events: list[str] = []
    together = threading.Barrier(2)

    def read() -> None:
        with ReadWriteLock(Client(store), "x").read:
            together.wait(GIVE_UP_S)
            events.append("read")

    def write() -> None:
        with ReadWriteLock(Client(store), "x").write:
            events.append("write")

    shared = ReadWriteLock(Client(store), "x", who="first")
    with shared.read as token:
        with ReadWriteLock(Client(store), "x", who="second", timeout=0).read:
            assert (shared.read.holders(), shared.write.holders()) == (["first", "second"], [])
        with pytest.raises(Timeout, match="held by 'first'"):
            ReadWriteLock(Client(store), "x").write.acquire(0)
        with pytest.raises(Conflict):
            shared.write.acquire()
        waiting = [start_waiting(store, threads, work, keys) for keys, work in enumerate((write, read, read, write), 2)]
        assert events == []
        assert shared.read.transaction_for(token).commit()
    for future in waiting:
        future.result(GIVE_UP_S)
    assert events == ["write", "read", "read", "write"]
    assert store.data == store.leases == {}


# -- arguments --------------------------------------------------------------------------------------------------------
def test_taken_lock_without_blocking_and_with_a_timed_block(store: Store) -> None:
    lock, other = Lock(Client(store), "l"), Lock(Client(store), "l", timeout=0.01)
    assert lock.acquire(blocking=False)
    assert lock.acquire(blocking=False) is None
    assert other.acquire(blocking=False) is None
    with pytest.raises(Timeout, match=r"within 0\.01 s"), other:
        pass
    assert len(store.data) == len(store.leases) == 1
    lock.release()


def test_second_object_of_a_held_name_does_not_deadlock(store: Store) -> None:
    client = Client(store)
    first, second = Lock(client, "l"), Lock(client, "l")
    with first:
        with pytest.raises(Conflict):
            second.acquire()
        with pytest.raises(Timeout):
            second.acquire(timeout=GIVE_UP_S)
        assert not second.held
    with Semaphore(client, "s", 2), Semaphore(client, "s", 2), pytest.raises(Conflict):
        Semaphore(client, "s", 2).acquire()


MEANINGLESS: list[Callable[[Any], object]] = [
    lambda client: Lock(client, "l").acquire(True),
    lambda client: Lock(client, "l").acquire(-1),
    lambda client: Lock(client, "l").acquire(float("nan")),
    lambda client: Lock(client, "l").acquire("5"),
    lambda client: Lock(client, "l").acquire(5, blocking=False),
    lambda client: Lock(client, "l").acquire(blocking="no"),
    lambda client: Lock(client, "l").on_lost(None),
    lambda client: Lock(client, "l").transaction_for(None),
    lambda client: Lock(client, "l", ttl=0),
    lambda client: Lock(client, "l", who=5),
    lambda client: Lock(client, "l", timeout=-1),
    lambda client: Lock(client, b"l"),
    lambda client: Election(client, "e").campaign(8000),
    lambda client: Registration(client, 5, "here", 10, None),
    lambda client: Registration(client, "web", "here", 10, 5),
]


@pytest.mark.parametrize("call", MEANINGLESS)
def test_meaningless_argument_is_refused_before_any_request(store: Store, call: Callable[[Any], object]) -> None:
    with pytest.raises((InvalidInput, WrongType)):
        call(Client(store))
    assert (store.requests, store.leases) == (0, {})


def test_wrong_kind_of_client_is_refused(store: Store) -> None:
    blocking = (Lock, ReadWriteLock, Election, Dict, Services, partial(Semaphore, limit=1))
    for make in blocking:
        for client in (AsyncClient(store), KV(store), "default", None):
            with pytest.raises(WrongType, match="needs"):
                make(client, "x")
    for make in (AsyncLock, AsyncReadWriteLock):
        with pytest.raises(WrongType, match=f"client.aio.* use {make.__name__.removeprefix('Async')}$"):
            make(Client(store), "x")
