"""`client.iterate`: an ordinary task that runs a generator, and sends its items as an actor would.

    consumer: listens, and submits `produce`          task: connects
              Hello, unless it has had an item  -->         calls the function
                                                <--         Item, ..., Reply

The router sees only the task, so all task options apply. A run that follows a death or an exception is let in only if
no item has arrived yet. So no item is ever repeated.
"""

import os
import select
import socket
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any, Final

import msgspec

from zcluster.actors.connection import (
    PROTOCOL,
    Addresses,
    Close,
    Connection,
    Hello,
    Item,
    Message,
    Reply,
    Taken,
    process_channel,
)
from zcluster.actors.items import Inbox, Items, Received
from zcluster.actors.link import process_links
from zcluster.actors.pickling import dump_standalone
from zcluster.actors.sender import Sender, flush_before_sending
from zcluster.base.text.formatting import plural
from zcluster.config import command, load_spec
from zcluster.errors import Closed, Conflict, Error, LimitReached, NotSupported, WorkerDied, WrongType
from zcluster.host.platform import peers
from zcluster.system.ask import ask
from zcluster.tasks import interrupt, queries
from zcluster.tasks.client.backend import TaskBackend
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.pool import pop_flags
from zcluster.tasks.client.task_future import TaskFuture
from zcluster.tasks.protocol import NAME_MAX, PYTHON, RETURNED, Options
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.calls import Outcome, failed_call, run_coroutine
from zcluster.tasks.worker import startup
from zcluster.transport import liveness

STALL_S: Final = 10.0
"""A generator that has been paused for this long warns if the tasks in the queue find no worker."""


# -- the consumer -----------------------------------------------------------------------------------------------------
def iterate(
    backend: TaskBackend, options: Options, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Items[Any]:
    """Submit a task that runs a generator, and return the iterator of its items; see `Client.iterate`."""
    if not isinstance(backend, ClusterTaskBackend):
        raise NotSupported(f"a task on {backend.name} cannot stream its items; return a list, or use map")
    if not callable(function):
        raise WrongType(f"iterate takes a function and its arguments, as in iterate(read, path), not {function!r:.100}")
    name, flags = getattr(function, "__name__", type(function).__name__), pop_flags(kwargs)
    address = peers.new_address("items")
    addresses = Addresses(address, f"{backend.spec.socket_directory}/items-{address[-16:]}")
    options = msgspec.structs.replace(options, name=options.name or name[:NAME_MAX])
    with ExitStack() as opened:
        try:
            listeners = addresses.listen(opened)
        except OSError as error:
            raise LimitReached(f"cannot receive the items of {name}(): {error.strerror}; see ulimit -n") from None
        opened.callback(addresses.remove_file)
        task = backend.submit(produce, (addresses, name, function, *args), kwargs, options, flags)
        inbox = TaskInbox(name, task, listeners, opened.pop_all())
    task.add_done_callback(inbox.on_task_done)
    return Items(inbox)


class TaskInbox(Inbox):
    """The inbox of a task's generator. It lets in one run of the task at a time.

    Args:
        opened: closes the listeners.
    """

    def __init__(self, name: str, task: TaskFuture[bool], listeners: list[socket.socket], opened: ExitStack) -> None:
        super().__init__(name, 0, None, keeps=None)
        self.task: TaskFuture[bool] = task
        self._listeners = listeners
        self._opened = opened
        self._count = 0  # of the items that have arrived
        self._reply: Received | None = None  # held back until the task is done, so that its output comes first
        self._failure: BaseException | None = None  # set when the task is done: the end, if there is no reply
        with self.channel.lock:
            self.on_end.append(self._stop_listening)
            self._watch_listeners(select.POLLIN)
            self.channel.kick()

    def _watch_listeners(self, events: int) -> None:
        for listener in self._listeners:
            self.channel.watch(listener.fileno(), events, partial(self._accept, listener))

    def _stop_listening(self) -> None:
        while self._listeners:
            self.channel.unwatch(self._listeners.pop().fileno())
        self._opened.close()

    def _accept(self, listener: socket.socket, events: int) -> None:
        """Accept and greet a run of the task. Disconnect it if an earlier run has sent an item or its reply."""
        if self.connection is not None:
            return
        try:
            peer = peers.accept(listener, any_user=listener is not self._listeners[0])
        except BlockingIOError:
            return
        except OSError as error:
            self.add(LimitReached(f"cannot receive the items of {self.name}(): {error.strerror}; see ulimit -n"))
            return
        if peer is not None and (self._count or self._reply):
            peer.close()
        elif peer is not None:
            self._watch_listeners(0)
            self.connection = Connection(self.channel, peer, self._on_message, self._on_closed)
            self.connection.send(Hello(PROTOCOL, PYTHON, os.getpid(), takes_items=True))

    def _on_message(self, message: Message, buffers: list[bytearray] | None) -> None:
        connection = self.connection
        if type(message) is Item:
            self._count += 1
            self.add((message, buffers))
        elif type(message) is Reply and connection is not None:
            self._reply = message, buffers
            connection.close()

    def _on_closed(self) -> None:
        self.connection = None
        self._watch_listeners(select.POLLIN)
        self._end_if_over()

    def on_task_done(self, task: Future[bool]) -> None:
        """Note, without the lock, that no further run will come."""
        failure = CancelledError() if task.cancelled() else task.exception()
        if failure is None and not task.result():
            failure = Conflict(
                f"the task of {self.name}() cannot reach this program, which is another user's or in another network "
                "namespace. Let it write to the cluster's socket directory, or set ZCLUSTER_SOCKETS to a shorter one"
            )
        with self.channel.lock:
            self._failure = failure or WorkerDied(
                f"the task of {self.name}() died or timed out after {plural(self._count, 'item')}. It is not run "
                "again, because that would repeat them; call it with the place from which to go on"
            )
            if isinstance(failure, Closed) and self.connection is not None:  # the run would outlast its client
                self.connection.close()
            self._end_if_over()

    def close(self) -> None:
        self.task.is_unwanted = True
        super().close()
        self._end_if_over()

    def _end_if_over(self) -> None:
        """With no run connected, end the inbox if its task is done, or if it is closed, which cancels the task."""
        if self.connection is not None or self.has_ended:
            return
        if self.is_closed:
            self.add(CancelledError())
            process_links().callbacks.put(self.task.cancel)
        elif self._failure is not None:
            self.add(self._reply or self._failure)
            self.channel.kick(recheck=True)


# -- the task ---------------------------------------------------------------------------------------------------------
def produce(addresses: Addresses, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> bool:
    """Send the items of `function(*args, **kwargs)`, if the consumer wants them. Return whether it was reached."""
    try:
        peer = addresses.connect()
    except ConnectionError, PermissionError, FileNotFoundError:
        addresses.remove_file()
        return False
    with closing(Consumer(name, peer)) as consumer:
        if consumer.wait_for_hello():
            with _warning_of_stalls(consumer.sender):
                consumer.serve(partial(function, *args, **kwargs))
        if consumer.is_greeted and consumer.has_gone:  # perhaps it was killed
            addresses.remove_file()
    return True


class Consumer:
    """A task's connection to the process that reads its items."""

    def __init__(self, name: str, peer: socket.socket) -> None:
        self.is_greeted = self.has_gone = False
        self._channel = process_channel()
        self._forks = liveness.forks
        with self._channel.lock:
            self._connection = Connection(self._channel, peer, self._on_message, self._on_closed)
            self.sender = Sender(name, 0, self._connection)

    def _on_message(self, message: Message, buffers: list[bytearray] | None) -> None:
        if type(message) is Hello:
            self.is_greeted = True
        elif type(message) is Taken:
            self.sender.on_taken(message)
        elif type(message) is Close:
            self.sender.close()

    def _on_closed(self) -> None:
        self.has_gone = True
        self.sender.close()

    def wait_for_hello(self) -> bool:
        """Return whether the consumer lets this run in."""
        self._channel.wait(lambda: self.is_greeted or self.has_gone)
        return not self.sender.is_closed

    def serve(self, call: Callable[[], Any]) -> None:
        """Send the items and the end. An exception is also raised here, so the task fails, or is retried."""
        try:
            outcome = Outcome(RETURNED, *payload.dump(self._send_items(call()), dump_standalone))
        except BaseException as error:
            if self.sender.sent and not interrupt.requested and self._forks == liveness.forks:
                self._reply(failed_call(error, dump_standalone))
            raise
        if self._forks == liveness.forks:
            self._reply(outcome)

    def _send_items(self, items: Any) -> Any:
        sender = self.sender
        if isinstance(items, AsyncGenerator):
            return run_coroutine(sender.run(items))
        if not isinstance(items, Iterator):
            raise WrongType(
                f"{sender.name}() returned an object of type {type(items).__name__}, not a generator; "
                "yield the items, or use submit"
            )
        with closing(sender.steps(items if isinstance(items, Generator) else (item for item in items))) as steps:
            while True:
                try:
                    next(steps)
                except StopIteration as end:
                    return end.value
                self._channel.wait(sender.may_continue)

    def _reply(self, outcome: Outcome) -> None:
        """Send the end, and wait until the consumer has it."""
        flush_before_sending()
        sizes = [len(buffer) for buffer in outcome.buffers or ()]
        with self._channel.lock:
            self._connection.send(Reply(0, outcome.status, outcome.data, sizes), outcome.buffers)
        self._channel.wait(lambda: self.has_gone)

    def close(self) -> None:
        if self._forks == liveness.forks:
            with self._channel.lock:
                self._connection.close()


@contextmanager
def _warning_of_stalls(sender: Sender) -> Iterator[None]:
    """Warn once if a paused generator keeps other tasks from starting, since its consumer may be waiting for those."""
    finished = threading.Event()

    def watch() -> None:
        sent = -1
        while not finished.wait(STALL_S / 2):
            if sender.sent == sent and not sender.may_continue() and _is_pool_stuck():
                sys.stderr.write(
                    f"zcluster: {sender.name}() occupies a worker while its items wait to be read, and other tasks "
                    "find none. If the reader waits for those, read the items into a list first, or add a worker: "
                    f"{command(load_spec(startup.directory).path)} scale --workers N\n"
                )
                return
            sent = sender.sent

    threading.Thread(target=watch, name="zcluster-stalls", daemon=True).start()
    try:
        yield
    finally:
        finished.set()


def _is_pool_stuck() -> bool:
    """Return whether tasks are queued, and no worker has started one for STALL_S."""
    with suppress(Error, OSError):
        status = queries.ask_router(partial(ask, load_spec(startup.directory), timeout_s=1.0), queries.ListTasks(1))
        if status is not None and status["queue"]:
            return all(task["seconds"] >= STALL_S for task in status["tasks"].values())
    return False
