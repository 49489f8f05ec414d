"""Share the program's `multiprocessing` objects with its tasks: locks, queues, events, values and connections.

A child process inherits these, but a runner is no child of the program. So a runner asks the program for their basic
parts. Queues, events, conditions, barriers and values consist of these parts, and pickle as for a spawned child:

    Lock, RLock, Semaphore      of the "spawn" context: opened by name, as in a spawned child
                                of "fork", the default before Python 3.14: has no name, so `RemoteSemaphore` asks the
                                program to acquire and release it, which takes about 0.1 ms
    Connection                  the program sends its descriptor
    memory of values, arrays    the same
    socket, `DupFd`             the same

The program must keep the object alive while tasks use it. Mutexes that a runner holds when it dies are released.

Threads: the program has one that accepts connections, and one for each runner thread that connects.
"""

import array
import itertools
import os
import select
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from multiprocessing import context, heap, queues, reduction, synchronize
from multiprocessing.connection import Connection
from queue import Full
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.errors import Unpicklable
from zcluster.host import platform
from zcluster.host.platform import peers
from zcluster.host.platform.clock import monotonic
from zcluster.transport import liveness

MESSAGE_MAX: Final = 4096
POLL_S: Final = 0.5
"""How often to check that a runner which waits for a semaphore is still alive."""
PIPE_ATOMIC_BYTES: Final = 4000
"""A writable pipe accepts a message of this size without blocking."""
_SEMAPHORES: Final = (synchronize.Lock, synchronize.RLock, synchronize.Semaphore, synchronize.BoundedSemaphore)
_RECURSIVE: Final = 0  # kind of a `SemLock`
_FD_BYTES: Final = socket.CMSG_SPACE(array.array("i").itemsize)
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder().decode
_BY_NUMBER: Final = 0  # instead of an object's number: the request names a descriptor
_GONE: Final = "the program has closed or dropped an object that it shares with this task: keep it until the task ends"

ObjectId = tuple[str, int]
"""(address of the process that owns the object, its number there). A plain tuple, because it is part of pickles."""


# -- the program's side -----------------------------------------------------------------------------------------------
class _Owner:
    """Serves the runners that use objects of this process."""

    def __init__(self) -> None:
        self.address = peers.new_address("shared")
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        self._object_ids: weakref.WeakKeyDictionary[Any, ObjectId] = weakref.WeakKeyDictionary()
        self.objects: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.listener = peers.listen(self.address)
        threading.Thread(target=self._accept, name="zcluster-sharing", daemon=True).start()

    def object_id(self, value: Any) -> ObjectId:
        """Return the id by which runners ask for an object. The first call registers the object, weakly."""
        with self._lock:
            known = self._object_ids.get(value)
            if known is None:
                known = self._object_ids[value] = self.address, next(self._numbers)
                self.objects[known[1]] = value
            return known

    def _accept(self) -> None:
        while True:
            try:
                peer = peers.accept(self.listener)
            except OSError:  # no descriptor left, perhaps for a moment
                time.sleep(POLL_S)
                continue
            if peer is not None:
                threading.Thread(target=self._serve, args=(peer,), name="zcluster-sharing", daemon=True).start()

    def _serve(self, peer: socket.socket) -> None:
        """Serve one thread of a runner. This thread holds the locks that the runner's thread acquires."""
        used: dict[int, Any] = {}  # mutexes
        with peer, suppress(OSError):
            while request := peer.recv(MESSAGE_MAX):
                number, operation, *arguments = _decode(request)
                value: Any = _Descriptor(*arguments).if_open() if number == _BY_NUMBER else self.objects.get(number)
                if value is None:
                    peer.send(_encode(["LookupError", _GONE]))
                elif operation == "descriptor":
                    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [_descriptor(value)]))
                    peer.sendmsg([_encode(["", 0])], [rights])
                else:
                    semaphore = value._semlock
                    if semaphore.maxvalue == 1:
                        used[number] = semaphore
                    self._operate(peer, semaphore, operation, arguments)
        for semaphore in used.values():
            with suppress(ValueError, AssertionError):
                while semaphore._is_mine():
                    semaphore.release()

    def _operate(self, peer: socket.socket, semaphore: Any, operation: str, arguments: list[Any]) -> None:
        """Run an operation and send its answer.

        Raises:
            OSError: If the runner is gone; nothing stays acquired.
        """
        try:
            if operation == "acquire":
                answer: Any = _acquire(peer, semaphore, *arguments)
            else:
                answer = getattr(semaphore, operation)()
        except (ValueError, AssertionError) as error:  # released too often, or by another thread
            peer.send(_encode([type(error).__name__, str(error)]))
            return
        try:
            peer.send(_encode(["", answer]))
        except OSError:
            if operation == "acquire" and answer:
                semaphore.release()
            raise


def _acquire(peer: socket.socket, semaphore: Any, block: bool, timeout_s: float | None) -> bool:
    """Acquire a semaphore for a runner.

    Raises:
        OSError: If the runner goes away while it waits.
    """
    if not block:
        return bool(semaphore.acquire(False))
    give_up = None if timeout_s is None else monotonic() + timeout_s
    while True:
        left_s = POLL_S if give_up is None else min(POLL_S, give_up - monotonic())
        if semaphore.acquire(True, max(0.0, left_s)):
            return True
        if give_up is not None and monotonic() >= give_up:
            return False
        if select.select([peer], [], [], 0)[0]:  # a waiting runner sends nothing, so the socket has closed
            raise ConnectionResetError


def _descriptor(value: Any) -> int:
    return value.fd if isinstance(value, heap.Arena) else int(value.fileno())


_own: _Owner | None = None
_creating_lock = threading.Lock()


def _owner() -> _Owner:
    global _own
    with _creating_lock:
        if _own is None:
            _own = _Owner()
        return _own


def _object_id(value: Any) -> ObjectId:
    return _owner().object_id(value)


class _Descriptor(NamedTuple):
    """A descriptor of the program. Unlike `DupFd` it serves any number of processes, and keeps nothing open."""

    address: str
    number: int
    device: int
    inode: int

    @classmethod
    def of(cls, number: int) -> _Descriptor:
        status = os.fstat(number)
        return cls(_owner().address, number, status.st_dev, status.st_ino)

    def if_open(self) -> _Descriptor | None:
        """In the program: return None if the number has been closed, or reused for another file."""
        with suppress(OSError):
            if self.of(self.number) == self:
                return self
        return None

    def fileno(self) -> int:
        return self.number

    def detach(self) -> int:
        """In the receiver: return a duplicate of the descriptor."""
        return _ask((self.address, _BY_NUMBER), "descriptor", *self)[1]


def _after_fork() -> None:
    """A forked child shares its own objects, over its own connections."""
    global _own, _creating_lock, _connections
    _creating_lock = threading.Lock()
    _connections = threading.local()
    if _own is not None:
        _own.listener.close()
        _own = None


liveness.after_fork(_after_fork)


# -- pickling ---------------------------------------------------------------------------------------------------------
class _Sending:
    """Stands in for the child that `multiprocessing` would be spawning."""

    DupFd = staticmethod(_Descriptor.of)

    def duplicate_for_child(self, descriptor: int) -> int:
        return descriptor


@contextmanager
def sending() -> Iterator[None]:
    """Let this thread pickle objects of `multiprocessing` for tasks. Outside the block they refuse to be pickled."""
    before = context.get_spawning_popen()
    context.set_spawning_popen(_Sending())  # type: ignore[arg-type]
    try:
        yield
    finally:
        context.set_spawning_popen(before)


def _reduce_as_multiprocessing(value: Any) -> Any:
    return reduction.ForkingPickler._extra_reducers[type(value)](value)  # type: ignore[attr-defined]


def _reduce_semaphore(value: Any) -> Any:
    """Reduce a lock or semaphore: in the standard way if it has a name or is a result, else to a remote one."""
    semaphore = value._semlock
    if isinstance(semaphore, RemoteSemaphore):
        object_id = semaphore.object_id
    elif semaphore.name is not None or not isinstance(context.get_spawning_popen(), _Sending):
        return value.__reduce_ex__(2)
    else:
        object_id = _object_id(value)
    return _open_semaphore, (object_id, type(value), semaphore.kind, semaphore.maxvalue)


def _reduce_connection(value: Connection) -> Any:
    if not isinstance(context.get_spawning_popen(), _Sending):  # a result
        return _reduce_as_multiprocessing(value)
    return _open_connection, (_object_id(value), value.readable, value.writable)


def _reduce_arena(value: heap.Arena) -> Any:
    return _open_arena, (_arenas_opened.get(value) or _object_id(value), value.size)


def _reduce_queue(value: queues.Queue[Any]) -> Any:
    return _open_queue, (value.__getstate__(),)


def _reduce_shared(value: Any) -> Any:
    """Reduce a `ctypes` object, which has a wrapper only if it lies in shared memory."""
    if hasattr(value, "_wrapper"):
        return _reduce_as_multiprocessing(value)
    return value.__reduce_ex__(2)


def reducers() -> Mapping[type, Callable[[Any], Any]]:
    """Return the reducers for these objects, as a `pickle.Pickler.dispatch_table`."""
    known = reduction.ForkingPickler._extra_reducers  # type: ignore[attr-defined]
    shared = [kind for kind, reduce in known.items() if getattr(reduce, "__name__", "") == "reduce_ctype"]
    return {
        **dict.fromkeys(shared, _reduce_shared),
        **dict.fromkeys(_SEMAPHORES, _reduce_semaphore),
        Connection: _reduce_connection,
        heap.Arena: _reduce_arena,
        queues.Queue: _reduce_queue,
        _TaskQueue: _reduce_queue,
    }


def count_reducers() -> int:
    """Return a number that changes whenever `reducers` may have grown."""
    return len(reduction.ForkingPickler._extra_reducers)  # type: ignore[attr-defined]


# -- the runner's side -------------------------------------------------------------------------------------------------
_connections = threading.local()
_ERRORS: Final = {"ValueError": ValueError, "AssertionError": AssertionError, "LookupError": Unpicklable}


def _ask(object_id: ObjectId, operation: str, *arguments: Any) -> tuple[Any, int]:
    """Send a request to the owner. Return its answer, and a descriptor or -1.

    Raises:
        OSError: If the owner is gone.
    """
    address, number = object_id
    by_address: dict[str, socket.socket] = _connections.__dict__
    connection = by_address.get(address)
    if connection is None:
        connection = by_address[address] = peers.connect(address)
    try:
        connection.send(_encode((number, operation, *arguments)))
        message, ancillary, _, _ = connection.recvmsg(MESSAGE_MAX, _FD_BYTES, platform.RECEIVE_FLAGS)
        if not message:
            raise ConnectionResetError("the program that shares this object has ended")
    except BaseException:  # including Ctrl-C: a late answer must not be taken for that of the next request
        by_address.pop(address).close()
        raise
    error, answer = _decode(message)
    if error:
        raise _ERRORS[error](answer)
    return answer, array.array("i", ancillary[0][2])[0] if ancillary else -1


def _own_object(object_id: ObjectId) -> Any:
    """Return the object if this process owns it, or else None."""
    return _own.objects.get(object_id[1]) if _own is not None and object_id[0] == _own.address else None


class RemoteSemaphore:
    """Behaves as a `_multiprocessing.SemLock`, by sending each operation to the process that owns the real one."""

    name: Final = None
    handle: Final = 0

    def __init__(self, object_id: ObjectId, kind: int, maxvalue: int) -> None:
        self.object_id = object_id
        self.kind = kind
        self.maxvalue = maxvalue
        self._holder = 0  # the thread that holds a recursive lock; `_held` counts how often
        self._held = 0

    def acquire(self, block: bool = True, timeout: float | None = None) -> bool:
        thread = threading.get_ident()
        if self._holder == thread:
            self._held += 1
            return True
        if not _ask(self.object_id, "acquire", block, timeout)[0]:
            return False
        if self.kind == _RECURSIVE:
            self._holder, self._held = thread, 1
        return True

    def release(self) -> None:
        if self._holder == threading.get_ident():
            self._held -= 1
            if self._held:
                return
            self._holder = 0
        _ask(self.object_id, "release")

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def _is_mine(self) -> bool:
        return self._holder == threading.get_ident() or bool(_ask(self.object_id, "_is_mine")[0])

    def _count(self) -> int:
        return self._held if self._holder == threading.get_ident() else int(_ask(self.object_id, "_count")[0])

    def _get_value(self) -> int:
        return int(_ask(self.object_id, "_get_value")[0])

    def _is_zero(self) -> bool:
        return bool(_ask(self.object_id, "_is_zero")[0])

    def _after_fork(self) -> None:
        self._holder = self._held = 0


def _open_semaphore(object_id: ObjectId, kind: type[Any], semaphore_kind: int, maxvalue: int) -> Any:
    """Unpickle a lock or semaphore: the original in its owner, and elsewhere one backed by a `RemoteSemaphore`."""
    own = _own_object(object_id)
    if own is not None:
        return own
    for one in _SEMAPHORES:  # for the children that a task starts
        reduction.register(one, _reduce_semaphore)
    semaphore = object.__new__(kind)
    semaphore._semlock = RemoteSemaphore(object_id, semaphore_kind, maxvalue)
    semaphore._is_fork_ctx = False
    semaphore._make_methods()
    return semaphore


def _open_descriptor(object_id: ObjectId) -> int:
    """Return a new descriptor for the owner's connection or shared memory. The caller must close it."""
    own = _own_object(object_id)
    return os.dup(_descriptor(own)) if own is not None else _ask(object_id, "descriptor")[1]


def _open_connection(object_id: ObjectId, readable: bool, writable: bool) -> Connection:
    return Connection(_open_descriptor(object_id), readable, writable)


_arenas: Final[weakref.WeakValueDictionary[ObjectId, heap.Arena]] = weakref.WeakValueDictionary()
_arenas_opened: Final[weakref.WeakKeyDictionary[heap.Arena, ObjectId]] = weakref.WeakKeyDictionary()


def _open_arena(object_id: ObjectId, size: int) -> heap.Arena:
    """Unpickle a block of shared memory: the original in its owner, and elsewhere one mapping for each process."""
    arena = _own_object(object_id) or _arenas.get(object_id)
    if arena is None:
        arena = _arenas[object_id] = heap.Arena(size, _open_descriptor(object_id))
        _arenas_opened[arena] = object_id
        weakref.finalize(arena, os.close, arena.fd).atexit = False
    return arena


class _TaskQueue(queues.Queue):  # type: ignore[type-arg]
    """A queue that writes small items at once, so that they survive if the runner exits right after the task."""

    _closed: bool
    _sem: Any
    _thread: Any
    _wlock: Any
    _writer: Connection

    def put(self, obj: Any, block: bool = True, timeout: float | None = None) -> None:
        data = reduction.ForkingPickler.dumps(obj)
        if self._thread is not None or len(data) > PIPE_ATOMIC_BYTES or self._closed:
            super().put(obj, block, timeout)  # through the feeder thread, which waits for a reader
            return
        if not self._sem.acquire(block, timeout):
            raise Full
        with self._wlock:
            written = select.select([], [self._writer], [], 0)[1]
            if written:
                self._writer.send_bytes(data)
        if not written:
            self._sem.release()
            super().put(obj, block, timeout)


def _open_queue(state: Any) -> queues.Queue[Any]:
    queue = _TaskQueue.__new__(_TaskQueue)
    queue.__setstate__(state)
    return queue
