"""One member of a deployed consumer: the loop that calls its function, in a process or a thread of its own."""

from __future__ import annotations

import importlib
import inspect
import logging
import pickle
import socket
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from zcluster.apps.contents import find_declarations
from zcluster.base.raising import drop_traceback
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.types import SECOND
from zcluster.client.steps import is_outage, run
from zcluster.errors import Closed, Compacted, Error, InvalidInput, LeaseExpired, Timeout, Unknown, WrongType
from zcluster.host.platform import peers
from zcluster.host.platform.clock import monotonic_ns
from zcluster.jobs import hooks, host
from zcluster.jobs.databases.connections import connection_care, keep_sessions
from zcluster.jobs.databases.watching import commit_check
from zcluster.jobs.workflow import event_loop, stacks
from zcluster.streams.groups import admin
from zcluster.streams.groups.attempt import Attempt
from zcluster.streams.groups.blame import Host, reason_of
from zcluster.streams.groups.handle import BaseBatch, BaseGroup, begin_attempt, join_deploy, settle_attempt
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.partition import backoff_s
from zcluster.tasks import interrupt
from zcluster.tasks.forks import exit_fork
from zcluster.tasks.worker import runner_protocol as rp
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.apps.consumers import Consumer
    from zcluster.jobs.model.interface import JobClient

Function = Callable[[Any], Any]

IDLE_S: Final = 5.0
"""A member that has waited this long for a batch without an error has no problem any more."""

LOGGER: Final = logging.getLogger("zcluster.consumers")


class Note(msgspec.Struct, array_like=True, frozen=True):
    """A member's news for its `ConsumerPart`.

    `text` is its name in the group, a batch's place, a reason, or the group's warnings with one on each line.
    """

    event: Literal["opened", "idle", "began", "returned", "committed", "failed", "problem", "warnings", "leaving"]
    text: str = ""
    records: int = 0  # of the batch that began


decode_note: Final = msgspec.msgpack.Decoder(Note).decode


class MemberLoop:
    """Consumes until `leave` is called. It outlasts outages, and errors of the group and of the function.

    Args:
        deploy_id: the group remembers how the function commits for as long as its members have the same one.
    """

    def __init__(
        self, client: JobClient, consumer: Consumer, function: Function, tell: Callable[[Note], None], deploy_id: str
    ) -> None:
        self._deploy_id = deploy_id
        self._warnings: list[str] | None = None
        self._client = client
        self._consumer = consumer
        self._function = function
        self._tell = tell
        self._hooks = hooks.surrounding("consumers")
        self._group: BaseGroup | None = None
        self._leaving = threading.Event()
        self._errors = 0
        self._forks = liveness.forks

    def leave(self) -> None:
        """Begin no further batch. For any thread."""
        self._leaving.set()
        if self._group is not None:
            self._group.stop()
        self._tell(Note("leaving"))

    def run(self) -> None:
        """Consume batches until the member is asked to leave.

        Raises:
            Closed: The client is closed.
            Interrupted: The member was interrupted.
        """
        keys = Keys(self._consumer.stream, self._consumer.group)
        while not self._leaving.is_set():
            try:
                run(self._client.kv, admin.remove_dead_members(Host.of(self._client), keys))
                if inspect.iscoroutinefunction(self._function):
                    event_loop.run(self._consume_async())
                else:
                    self._consume()
            except Closed:
                if not self._leaving.is_set():
                    raise
            except Error as error:
                self._pause_after(error)
            except BaseException as error:  # such as `sys.exit` in a task that the function has started
                if not interrupt.requested:
                    self._log("loses a member", error)
                raise

    def _pause_after(self, error: Error) -> None:
        """Report an error of the group, unless it is an outage. Then pause; `leave` ends the pause early."""
        self._errors += 1
        if not is_outage(error):  # `status` reports an outage anyway
            advice = ". From a shell, see `zcluster help streams`" if isinstance(error, Compacted) else ""
            self._tell(Note("problem", f"{error}{advice}"))
        self._leaving.wait(backoff_s(self._errors))

    def _consume(self) -> None:
        """Open the group, and call the function with each batch and commit that, until the member is to leave."""
        consumer = self._consumer
        self._group = group = self._client.stream(consumer.stream).group(consumer.group, **consumer.options._asdict())
        with group:
            self._tell(Note("opened", join_deploy(group, self._deploy_id, self._report_warnings)))
            while not self._leaving.is_set():
                try:
                    batch = group.next(IDLE_S)
                except Timeout:
                    self._tell(Note("idle"))
                    batch = group.next()
                if not self._leaving.is_set():
                    self._handle(batch)

    def _handle(self, batch: BaseBatch[Any]) -> None:
        with self._attempt(batch) as attempt:
            with (
                self._calling(batch, attempt),
                connection_care(is_async=False),
                commit_check(),
                hooks.within(self._hooks, batch),
            ):
                _check_result(self._function, self._function(batch))
            while not interrupt.requested:
                with _ignoring_outage():
                    settle_attempt(batch)
                    break

    async def _consume_async(self) -> None:
        """Like `_consume`, for an `async def`."""
        consumer, client = self._consumer, self._client.aio
        self._group = group = client.stream(consumer.stream).group(consumer.group, **consumer.options._asdict())
        async with group:
            self._tell(Note("opened", join_deploy(group, self._deploy_id, self._report_warnings)))
            while not self._leaving.is_set():
                try:
                    batch = await group.next(IDLE_S)
                except Timeout:
                    self._tell(Note("idle"))
                    batch = await group.next()
                if not self._leaving.is_set():
                    await self._handle_async(batch)

    async def _handle_async(self, batch: BaseBatch[Any]) -> None:
        with self._attempt(batch) as attempt:
            with self._calling(batch, attempt), connection_care(is_async=True):
                async with commit_check(), hooks.within_async(self._hooks, batch):
                    await self._function(batch)
            while not interrupt.requested:
                with _ignoring_outage():
                    await settle_attempt(batch)
                    break

    @contextmanager
    def _attempt(self, batch: BaseBatch[Any]) -> Iterator[Attempt]:
        """Report a batch and its outcome. Only an interruption escapes."""
        began = monotonic_ns()
        self._errors = 0
        self._tell(Note("began", _place(batch), len(batch)))
        attempt = begin_attempt(batch)  # from here on, a read of the batch counts as the function's
        try:
            yield attempt
        except BaseException as error:
            self._fail(batch, attempt, error)
        if interrupt.requested:
            is_overdue = 0 < self._consumer.timeout <= monotonic_ns() - began
            overdue = RuntimeError(f"the batch took more than {self._consumer.timeout / SECOND:g} s")
            attempt.close(overdue if is_overdue else KeyboardInterrupt())  # the latter uses up no attempt
            raise interrupt.Interrupted
        if attempt.error is None:
            self._tell(Note("committed"))
        else:
            self._tell(Note("failed", reason_of(attempt.error)))
            drop_traceback(attempt.error)

    @contextmanager
    def _calling(self, batch: BaseBatch[Any], attempt: Attempt) -> Iterator[None]:
        """Surround the function, and close the attempt with its outcome. What follows is outside the timeout."""
        try:
            yield
        except BaseException as error:
            self._fail(batch, attempt, error)
        else:
            if liveness.forks != self._forks:
                exit_fork()
            attempt.close(None)
        if not interrupt.requested:
            self._tell(Note("returned"))

    def _fail(self, batch: BaseBatch[Any], attempt: Attempt, error: BaseException) -> None:
        """Give the group the reason of a failure, and log it."""
        if liveness.forks != self._forks:
            exit_fork(error)
        attempt.close(error if isinstance(error, Exception) else RuntimeError(f"the function raised {error!r}"))
        if not isinstance(error, LeaseExpired) and not interrupt.requested:
            self._log(f"has failed at {_place(batch)}", error)
        elif interrupt.requested and not attempt.is_committed:
            self._log(f"is interrupted at {_place(batch)}", error)

    def _report_warnings(self, warnings: list[str]) -> None:
        if warnings != self._warnings:
            self._warnings = warnings
            self._tell(Note("warnings", "\n".join(map(escape, warnings))))

    def _log(self, outcome: str, error: BaseException) -> None:
        trace = stacks.without_own_frames("".join(traceback.format_exception(error)))
        LOGGER.warning("consumer %s %s\n%s", escape(self._consumer.name), outcome, escape_lines(trace.rstrip()))


def _place(batch: BaseBatch[Any]) -> str:
    return f"offset {batch[0].offset} of partition {batch.partition}"


@contextmanager
def _ignoring_outage() -> Iterator[None]:
    """Let a commit be repeated after an outage, so that the function's work is not."""
    try:
        yield
    except Error as error:
        if not (is_outage(error) or isinstance(error, Unknown)):
            raise


def _check_result(function: Function, result: object) -> None:
    """Refuse to commit for a plain wrapper that has only created the coroutine or generator which does the work."""
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
    elif not inspect.isawaitable(result) and not inspect.isasyncgen(result):
        return
    raise WrongType(
        f"{function.__name__} has returned {result!r} without running it; make it an `async def` that awaits"
    )


def serve(store: bytes, consumer: Consumer, function: Function | str, set_up: Callable[[], None], address: str) -> None:
    """The one task of a member's process; see `jobs.host` for the other kind. It ends with the member.

    Args:
        store: a pickled client.
        function: the consumer's function; or, in a fork of the program, the name of the application's module.
    """
    set_up()
    keep_sessions()
    if isinstance(function, str):
        function = _find_function(function, consumer)
    with pickle.loads(store) as client, peers.connect(address) as connection:
        requests = host.requests(connection)
        start = next(requests, None)
        if not isinstance(start, host.Start):
            return
        tell = partial(_send_note, connection, start.id)
        loop = MemberLoop(client, consumer, function, tell, deploy_id=start.claim.decode())
        threading.Thread(target=_leave_on_request, args=(requests, loop), name="zcluster-member", daemon=True).start()
        loop.run()
        with suppress(ConnectionError):
            rp.send(connection, rp.encode(host.Done(start.id, b"left")), None)


def _find_function(module: str, consumer: Consumer) -> Function:
    for target, declaration in find_declarations(importlib.import_module(module)).items():
        if (declaration.kind, declaration.name) == (consumer.kind, consumer.name):
            return target
    raise InvalidInput(f"{module} has changed on disk, and has no consumer {consumer.name} any more; deploy it again")


def _send_note(connection: socket.socket, run_id: str, note: Note) -> None:
    with suppress(OSError):  # the program has died, and this process is about to
        rp.send(connection, rp.encode(host.Note(run_id, msgspec.msgpack.encode(note))), None)


def _leave_on_request(requests: Iterator[object], loop: MemberLoop) -> None:
    """Wait for the next request, or for the program to hang up, and then let the member leave. Runs on a thread."""
    with suppress(OSError):
        next(requests, None)
    loop.leave()
