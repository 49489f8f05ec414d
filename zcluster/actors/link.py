"""The caller's side of calls: one `Link` for each actor that this process calls.

    submit --> unsent --------------------> sent --Reply--> done
               waits for its inputs, for      |
               earlier calls, or for the      '--the connection breaks--> ActorDied; with retries, unsent again
               actor to be constructed

All threads of a process share the link, and calls leave it in the order of their submission. The channel's lock guards
all links and is taken before a future's condition.
"""

import atexit
import itertools
import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zcluster.actors import control, items, unseen, waits
from zcluster.actors.connection import (
    PROTOCOL,
    Addresses,
    Cancel,
    Connection,
    Hello,
    Item,
    Message,
    Recall,
    Reply,
    Request,
    Started,
    Streaming,
    has_process_channel,
    process_channel,
)
from zcluster.actors.future import CallFuture
from zcluster.actors.items import Inbox, Items
from zcluster.actors.pickling import Arguments, add_inputs
from zcluster.client.shield import shielded, start_thread
from zcluster.config import ClusterSpec, command
from zcluster.errors import Closed, Conflict, Error, LimitReached, Timeout
from zcluster.host.guest.leaving import after_last_client
from zcluster.host.guest.unfaked import os
from zcluster.system.ask import ROUTER
from zcluster.system.process import living
from zcluster.system.run_files import read_run_file
from zcluster.tasks.actor_hosting.files import ActorFiles
from zcluster.tasks.actor_hosting.records import RUNNING, ActorRecord, socket_file_of
from zcluster.tasks.client.callbacks import Callbacks
from zcluster.tasks.client.inputs import Dependencies, Ending
from zcluster.tasks.client.session import ROUTER_S
from zcluster.tasks.protocol import PYTHON, RAISED
from zcluster.transport import liveness

CALLS_MAX: Final = 10_000
BYTES_MAX: Final = 64 << 20
"""A call blocks while one actor has this many unanswered calls of this process, or these bytes in unstarted ones."""
ROUTER_CHECKS: Final = 6
"""A call that waits for its actor fails when so many checks in a row, over ROUTER_S, have found no router."""
EXIT_S: Final = 10.0
"""How long an exiting program waits until its calls have been sent."""

_NO_ARGUMENTS: Final = Arguments(b"", None)


class Link:
    """This process's calls to one actor. Methods need the channel's lock, unless they say otherwise.

    Attributes:
        unsent, sent: the unfinished calls by number, in order.
        inboxes: of the generators that calls have returned and that have not ended, by the number of the call.
    """

    def __init__(self, links: Links, spec: ClusterSpec, actor_id: str) -> None:
        self.links = links
        self.channel = links.channel
        self.actor_id = actor_id
        self.unsent: OrderedDict[int, CallFuture[Any]] = OrderedDict()
        self.sent: OrderedDict[int, CallFuture[Any]] = OrderedDict()
        self.inboxes: dict[int, Inbox] = {}
        self._spec = spec
        self._connection: Connection | None = None
        self._incarnation = 0  # the last one that was tried
        self._is_searching = False  # a thread is waiting for the next incarnation
        self._bytes = 0
        self._scale = 1  # of the two limits

    # -- back-pressure ------------------------------------------------------------------------------------------------
    def has_room(self) -> bool:
        return len(self.unsent) + len(self.sent) < CALLS_MAX * self._scale and self._bytes < BYTES_MAX * self._scale

    def wait_for_room(self) -> None:
        """Block, without the lock, until another call may be added."""
        waits.wait_for(self, self.channel, self.has_room)

    def raise_limits(self, cycle: str) -> None:
        """Double this link's limits. The monitor calls this to end a cycle in which a caller waits only for room."""
        self._scale *= 2
        self.channel.kick(recheck=True)

    # -- calls --------------------------------------------------------------------------------------------------------
    def add(self, call: CallFuture[Any]) -> None:
        """Queue a call, and send those that are ready. Generators whose iterators were dropped are closed first."""
        if items.dropped:
            items.close_dropped()
        call.link = self
        self.unsent[call.number] = call
        self._bytes += call.size
        self._send_ready()

    def _send_ready(self) -> None:
        """Send the unsent calls in order, connecting if necessary. Stop at the first that waits for its inputs."""
        unsent = self.unsent
        while unsent:
            call = next(iter(unsent.values()))
            if call.inputs is not None:
                return
            if self._connection is None and not self._is_searching:
                self._connect_or_search()
            data, buffers, _ = call.arguments
            sizes = list(map(len, buffers or ()))
            request = Request(call.number, call.method, data, sizes, call.is_alone, call.is_internal, call.context)
            if self._connection is None or not self._connection.send(request, buffers):
                return
            self.sent[call.number] = unsent.pop(call.number)
            if not call.retries:
                call.arguments = _NO_ARGUMENTS

    def _release(self, call: CallFuture[Any]) -> None:
        """Remove a call that is about to be settled."""
        self.unsent.pop(call.number, None)
        self.sent.pop(call.number, None)
        self._bytes -= call.size
        call.arguments, call.keeps = _NO_ARGUMENTS, None
        if call.inputs is not None:
            call.inputs.abandon()

    def _fail(self, calls: Iterable[CallFuture[Any]], error: BaseException) -> None:
        for call in list(calls):
            self._release(call)
            call.settle_error(error)
        self.channel.kick(recheck=True)

    def cancel(self, call: CallFuture[Any], running: bool) -> None:
        """Cancel an unsent call at once, or ask the actor to cancel a sent one. Does not wait for the answer."""
        if call.number in self.unsent and not call.has_started:
            self._release(call)
            call.settle_cancelled()
            self.channel.kick(recheck=True)
            self._send_ready()
        elif call.number in self.sent and self._connection is not None and (running or not call.has_started):
            self._connection.send(Cancel(call.number, running))

    def recall(self, call: CallFuture[Any]) -> bool:
        """Ask a replica to hand a call back, unless this process might exit first. Return whether it was asked."""
        if self.links.is_exiting or call.number not in self.sent or self._connection is None:
            return False
        return self._connection.send(Recall(call.number))

    def _on_message(self, message: Message, buffers: list[bytearray] | None) -> None:
        if type(message) is Item:
            self.inboxes[message.number].add((message, buffers))
        elif type(message) is Reply and message.number in self.inboxes:
            self.inboxes.pop(message.number).add((message, buffers))
        elif type(message) is Reply:
            call = self.sent[message.number]
            self._release(call)
            if message.status == RAISED:
                call.report_if_dropped(message.data)
            call.settle(message.status, message.data, buffers)
        elif type(message) is Started:
            call = self.sent[message.number]
            self._bytes -= call.size
            call.has_started, call.is_async, call.size = True, message.is_async, 0
        elif type(message) is Streaming:
            call = self.sent[message.number]
            inbox = self.inboxes[call.number] = Inbox(call.method, call.number, self._connection, call.keeps)
            if call.context is not None:
                inbox.ahead_bytes_max = call.context.ahead_bytes
            self._release(call)
            call.settle_items(Items(inbox))

    def _fail_sent(self, error: BaseException) -> None:
        """Fail the calls and the generators that the last incarnation had."""
        while self.inboxes:
            self.inboxes.popitem()[1].add(error)
        self._fail(self.sent.values(), error)

    def _fail_all(self, error: BaseException) -> None:
        self._fail_sent(error)
        self._fail(self.unsent.values(), error)

    @shielded
    def on_inputs_ready(self, call: CallFuture[Any], failure: Ending | None) -> None:
        """Send a call with the results of its inputs, or end it as the failed one has ended. Runs without the lock."""
        arguments = call.arguments
        if failure is None:
            try:
                arguments = add_inputs(call.method, arguments)
            except Exception as error:
                failure = error
        with self.channel.lock:
            if call.done():
                return
            if failure is None:
                call.arguments, call.inputs = arguments, None
            elif isinstance(failure, BaseException):
                self._fail([call], failure)
            else:
                self.cancel(call, False)
                return
            self._send_ready()

    def is_flushed(self) -> bool:
        """Return whether the actor will get all calls even if this process exits."""
        return not self.unsent and (self._connection is None or not self._connection.unsent)

    def close_if_idle(self) -> None:
        if self._connection is not None and self.is_flushed() and not self.sent and not self.inboxes:
            self._connection.close()

    # -- finding the actor's process ----------------------------------------------------------------------------------
    def _connect_or_search(self) -> None:
        """Connect at once if a new incarnation is running. Otherwise start a thread that waits for one."""
        with suppress(Error, OSError):  # the search meets the same error, and fails the calls with it
            self._connect(control.locate(self._spec, self.actor_id, self._incarnation, timeout_s=0))
        if self._connection is None:
            self._start_search(self._search)

    def _connect(self, record: ActorRecord) -> None:
        """Connect to an incarnation, unless it has died.

        Raises:
            LimitReached: The connection fails for another reason than a refusal, such as a lack of descriptors.
        """
        try:
            peer = Addresses(record.address, self._socket_file(record)).connect()
        except ConnectionError, PermissionError, FileNotFoundError:
            self._incarnation = record.incarnation
            return
        except OSError as error:
            raise LimitReached(f"cannot connect to {record.label}: {error.strerror}; see ulimit -n") from None
        self._incarnation = record.incarnation
        self._connection = Connection(self.channel, peer, self._on_message, self._on_closed)
        self._connection.send(Hello(PROTOCOL, PYTHON, os.getpid(), takes_items=True, reports_unread=True))

    def _socket_file(self, record: ActorRecord) -> str:
        return socket_file_of(self._spec.socket_directory, record.id, record.pid)

    def _check_reachable(self) -> None:
        """Fail if the incarnation that has refused a connection still runs, with no socket file.

        Raises:
            Conflict: This user or network namespace cannot reach the actor.
        """
        record = ActorFiles(self._spec.path).read(self.actor_id)
        if record is None or (record.state, record.incarnation) != (RUNNING, self._incarnation):
            return
        if not os.access(self._socket_file(record), os.W_OK):
            raise Conflict(
                f"{record.label} cannot be reached from this user or network namespace, because it has no usable "
                f"socket in {self._spec.socket_directory}. Set ZCLUSTER_SOCKETS to a shorter directory if that path is "
                f"long, and restart the cluster: {command(self._spec.path)} down, then up"
            )

    def _start_search(self, search: Callable[[], None]) -> None:
        try:
            start_thread(threading.Thread(target=search, name="zcluster-find-actor", daemon=True))
            self._is_searching = True
        except RuntimeError as error:
            self._fail_all(LimitReached(f"cannot reach the actor: {error}"))

    def _on_closed(self) -> None:
        """Handle a broken connection: queue the calls with retries again, and leave the others to `_search`."""
        self._connection = None
        for call in reversed([call for call in self.sent.values() if call.retries]):
            call.retries -= 1
            call.has_started = True  # perhaps it has, so it is too late to cancel it
            self.unsent[call.number] = self.sent.pop(call.number)
            self.unsent.move_to_end(call.number, last=False)
        if self.sent or self.unsent or self.inboxes:
            self._start_search(self._search)
        else:
            self.links.forget(self)

    def _search(self) -> None:
        """Fail the calls that a dead incarnation has not answered, and wait for the next. Runs on its own thread."""
        try:
            if self.sent or self.inboxes:
                death = control.explain_death(self._spec, self.actor_id, self._incarnation)
                with self.channel.lock:
                    self._fail_sent(death)
            while True:
                with self.channel.lock:
                    if not self.unsent:
                        self._is_searching = False
                        self.links.forget(self)
                        return
                record = self._locate()
                with self.channel.lock:
                    self._connect(record)
                    if self._connection is not None:
                        self._is_searching = False
                        self._send_ready()
                        self.channel.kick(recheck=True)
                        return
        except Exception as error:
            with self.channel.lock:
                self._is_searching = False
                self._fail_all(error)
                self.links.forget(self)

    def _locate(self) -> ActorRecord:
        """Wait, without the lock, for the next incarnation.

        Raises:
            ActorDied: The actor has ended, or its process died.
            Timeout: If no router can report it.
        """
        misses = 0
        while misses < ROUTER_CHECKS:
            with suppress(Timeout):
                return control.locate(self._spec, self.actor_id, self._incarnation, ROUTER_S / ROUTER_CHECKS)
            self._check_reachable()
            router = read_run_file(self._spec.path, ROUTER)
            misses = 0 if router is not None and living(router) is not None else misses + 1
        raise Timeout(
            f"the actor {self.actor_id} cannot be reached, and cluster {self._spec.name!r} has had no router for "
            f"{ROUTER_S:g} s. For the cause and its fix, run: {command(self._spec.path)} status"
        )


class Links:
    """The links of this process, by the id of the actor."""

    def __init__(self) -> None:
        self.forks = liveness.forks
        self.channel = process_channel()
        self.callbacks = Callbacks(self.channel)
        self.relays = Callbacks(self.channel)  # for dependants, which no done-callback may delay
        self._links: dict[str, Link] = {}
        self.numbers = itertools.count(1)
        self.is_exiting = False
        if (util := sys.modules.get("multiprocessing.util")) is not None:  # its forked children skip `atexit`
            util.Finalize(None, _flush_at_exit, exitpriority=0)

    @shielded
    def submit(self, spec: ClusterSpec, actor_id: str, call: CallFuture[Any]) -> None:
        """Add a call to its actor's link. Blocks while that link is full."""
        if self.channel.is_entered():  # a finalizer makes this call
            call.link = self.link_to(spec, actor_id)
            self.channel.after(self._add, spec, actor_id, call)
            return
        link = self._links.get(actor_id)
        if link is not None and not link.has_room():
            link.wait_for_room()
        self._add(spec, actor_id, call)

    def _add(self, spec: ClusterSpec, actor_id: str, call: CallFuture[Any]) -> None:
        futures = call.arguments.inputs
        inputs = None
        with self.channel.lock:
            link = self.link_to(spec, actor_id)
            call.number = next(self.numbers)
            if futures:
                inputs = call.inputs = Dependencies(futures, partial(link.on_inputs_ready, call))
            link.add(call)
        try:
            if inputs is not None:
                inputs.watch(futures)
        except Error:
            call.cancel()
            raise

    def link_to(self, spec: ClusterSpec, actor_id: str, kind: type[Link] = Link) -> Link:
        """Return the link to an actor, and make it if there is none. Needs the lock."""
        link = self._links.get(actor_id)
        if link is None:
            link = self._links[actor_id] = kind(self, spec, actor_id)
        return link

    def forget(self, link: Link) -> None:
        """Drop a link that has neither calls nor a connection. Needs the lock."""
        del self._links[link.actor_id]

    @shielded
    def rest(self) -> None:
        """Close the idle connections to actors, and let the threads end. A handle's next call connects again."""
        if self.channel.is_entered():
            return
        with self.channel.lock:
            for link in list(self._links.values()):
                if type(link) is Link:  # a service would take a closed connection for a failed replica
                    link.close_if_idle()
            self.callbacks.rest()
            self.relays.rest()
            self.channel.rest()

    def flush(self) -> None:
        """Wait until all calls have been sent, and report those that were not. Does nothing the second time."""
        if self.is_exiting:
            return
        self.is_exiting = True
        if not self.channel.wait(lambda: all(link.is_flushed() for link in list(self._links.values())), EXIT_S):
            actors = ", ".join(link.actor_id for link in list(self._links.values()) if not link.is_flushed())
            sys.stderr.write(
                f"zcluster: the program exits before all its calls have reached the actor {actors}; "
                "wait for their results to be sure that they run\n"
            )


_links: Final[dict[int, Links]] = {}


def process_links() -> Links:
    """Return the links of this process. A forked child has its own."""
    return _links.get(liveness.forks) or _links.setdefault(liveness.forks, Links())


@after_last_client
def _rest() -> None:
    if has_process_channel():
        process_links().rest()


@atexit.register
def _flush_at_exit() -> None:
    if liveness.forks in _links:
        with suppress(Closed):
            _links[liveness.forks].flush()
        unseen.log_pending()
