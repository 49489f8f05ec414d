"""A connection to NATS that threads and event loops share.

nats-py needs an event loop, so the connection runs one in a thread of its own. `run` and `run_async` may be called
from anywhere; the coroutines run only in that loop. nats-py reconnects by itself, to any server of the cluster.

A server that is cut off from its peers still answers pings, so nats-py stays with it. The connection therefore moves on
to the next server when the requests on one subject have not been served for LEAVE_S.
"""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final, TypeVar, cast

import nats.errors
from nats.aio.client import Client as NatsClient

from zcluster.adapters.nats.address import NatsAddress
from zcluster.adapters.nats.loop import LateGreeting, NatsLoop
from zcluster.client.session import CLOSED
from zcluster.client.shield import ThreadWakeup, interruptible, shielded
from zcluster.errors import Closed, InvalidInput, NotRunning
from zcluster.host.platform.clock import monotonic
from zcluster.transport import liveness

T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, T]]

CONNECT_S: Final = 10.0
CLOSE_S: Final = 2.0
ANSWER_S: Final = 2.0
"""A request has at least this long for its answer before it counts as lost."""
LEAVE_S: Final = 1.5
PONG_S: Final = 60
RETRY_S: Final = 0.1
_OPTIONS: Final[dict[str, Any]] = {
    "name": "zcluster",
    "max_reconnect_attempts": -1,
    "reconnect_time_wait": RETRY_S,
    "ping_interval": 3,  # a server that hangs is left after three pings
}


class NotDelivered(Exception):
    """A request reached no server that could act on it."""


class NoAnswer(Exception):
    """A request was sent, and may or may not have been carried out."""


class Connection:
    """A client's connection to the NATS servers.

    Raises:
        NotRunning: No server answers.
        InvalidInput: The login is refused.
    """

    def __init__(self, address: NatsAddress) -> None:
        self.address = address
        self._options = _OPTIONS | address.connect_options()
        self._tls_files = address.tls_files()
        self._client = NatsClient()
        self._reopening = asyncio.Lock()
        self._calls: set[asyncio.Task[Any] | None] = set()
        self._signals: set[asyncio.Event] = set()
        self._pings: set[asyncio.Task[None]] = set()
        self._unserved_since: dict[str, float] = {}  # by subject
        self._leaving: asyncio.Task[None] | None = None
        self._closing = threading.RLock()  # the garbage collector may call `close` at any point
        self._forks = liveness.forks
        self._closed = False
        self._stop = asyncio.Event()
        started: Future[NatsLoop] = Future()
        self._thread = threading.Thread(target=self._run_loop, args=[started], name="zcluster-nats", daemon=True)
        self._thread.start()
        self._loop = started.result()
        try:
            self.run(self._open)
        except BaseException:
            self.close()
            raise

    @property
    def payload_bytes_max(self) -> int:
        return int(self._client.max_payload)

    # -- for any thread -----------------------------------------------------------------------------------------------
    @shielded
    def run(self, work: Work[T]) -> T:
        """Run a coroutine in the connection's loop, and block until its result. An interrupt cancels it."""
        future = self.submit(work)
        ended = ThreadWakeup()
        future.add_done_callback(lambda _: ended.set())
        try:
            interruptible(ended.wait)
            return future.result()
        finally:
            future.cancel()  # after Ctrl-C

    async def run_async(self, work: Work[T]) -> T:
        return await asyncio.wrap_future(self.submit(work))

    @shielded
    def submit(self, work: Work[T]) -> Future[T]:
        """Start a coroutine without waiting for it.

        Raises:
            Closed: The connection is closed, or belongs to the parent of this forked process.
        """
        if self._forks != liveness.forks:
            raise Closed("this connection to NATS belongs to the parent process; get the stream from the client again")
        with self._closing:
            if self._closed:
                raise Closed(CLOSED)
            return asyncio.run_coroutine_threadsafe(self._call(work), self._loop)

    def close(self, *, wait: bool = True) -> None:
        """Disconnect. Calls in progress raise Closed. Does nothing in a forked child, which has no such thread."""
        if self._forks != liveness.forks:
            return
        with self._closing:
            if not self._closed:
                self._closed = True
                self._loop.call_soon_threadsafe(self._stop.set)
        if wait:
            self._thread.join()

    # -- in the connection's loop -------------------------------------------------------------------------------------
    def _run_loop(self, started: Future[NatsLoop]) -> None:
        with asyncio.Runner(loop_factory=lambda: NatsLoop(self._tls_files)) as runner:
            runner.run(self._serve(started))

    async def _serve(self, started: Future[NatsLoop]) -> None:
        """Keep the thread's loop running until `close`. Then cancel the calls in progress, and disconnect."""
        started.set_result(cast(NatsLoop, asyncio.get_running_loop()))
        await self._stop.wait()
        while self._calls:  # repeated, because `asyncio.wait_for` can swallow a cancellation
            for call in filter(None, self._calls):
                call.cancel()
            await asyncio.sleep(0.001)
        while self._leaving is not None and self._leaving.cancel():
            await asyncio.sleep(0.001)
        await _disconnect(self._client)

    async def _call(self, work: Work[T]) -> T:
        self._calls.add(asyncio.current_task())
        try:
            return await work()
        except asyncio.CancelledError:
            if self._closed:
                raise Closed(CLOSED) from None
            raise
        finally:
            self._calls.discard(asyncio.current_task())

    async def _open(self, servers: list[str] | None = None) -> None:
        """Try each server once. nats-py would try forever, as it does after it has lost a connection.

        Args:
            servers: URLs in the order in which to try them. The default is those of the address, in random order.
        """
        options = self._options
        if self._tls_files is not None:
            options = options | {"tls": self._tls_files.context}
        if servers is not None:
            options = options | {"servers": servers, "dont_randomize": True}
        failures: asyncio.Queue[Exception] = asyncio.Queue(len(options["servers"]))
        client = NatsClient()
        self._loop.clients.add(client)

        async def note(error: Exception) -> None:
            if not failures.full() and not isinstance(error, LateGreeting):
                failures.put_nowait(error)

        async def signal_all() -> None:
            for event in self._signals:
                event.set()

        connecting = asyncio.ensure_future(client.connect(error_cb=note, disconnected_cb=signal_all, **options))
        give_up = monotonic() + CONNECT_S
        try:
            while not connecting.done() and not failures.full() and monotonic() < give_up:
                await asyncio.wait([connecting], timeout=0.02)
            if not connecting.done() or connecting.exception() is not None:
                raise self._refusal(client.last_error)
        except BaseException:
            while not connecting.done():
                connecting.cancel()
                await asyncio.sleep(0.001)
            await _disconnect(client)
            raise
        self._client = client

    def _refusal(self, error: Exception | None) -> Exception:
        if "authorization" in str(error).lower():
            return InvalidInput(
                f"NATS at {self.address.shown} refuses the login; give it as nats://NAME:PASSWORD@host or "
                "nats://TOKEN@host"
            )
        reason = str(error or "") or "no answer"
        return NotRunning(f"cannot connect to NATS at {self.address.shown} ({reason}); check that it runs there")

    async def _connected(self) -> NatsClient:
        """Return the connected client, reopening one that nats-py has closed. Raise NotDelivered if there is none."""
        if self._client.is_closed:  # nats-py gives up after an error message of the server
            async with self._reopening:
                if self._client.is_closed:
                    with suppress(NotRunning):
                        await self._open()
        if not self._client.is_connected:
            raise NotDelivered("no server can be reached")
        return self._client

    async def request(
        self, subject: str, payload: bytes, deadline: float, headers: dict[str, str] | None = None
    ) -> bytes:
        """Send a request once, and return the reply.

        Raises:
            NotDelivered: The request has certainly not reached JetStream.
            NoAnswer: The reply is lost, or the time is up.
        """
        client = await self._connected()
        seconds = max(RETRY_S, deadline - monotonic())
        try:
            async with asyncio.timeout(seconds) as limit:  # also covers a send that a full socket blocks
                with self._expiring_when_lost(client, limit):
                    reply = await client.request(subject, payload, timeout=2 * seconds, headers=headers)
        except nats.errors.NoRespondersError:
            raise NotDelivered("JetStream is not enabled, or has no leader") from None
        except (TimeoutError, OSError, nats.errors.Error) as error:
            refusal = str(client.last_error)  # the server reports a missing permission apart from the request
            raise NoAnswer(refusal if "permission" in refusal.lower() else str(error) or "no answer") from None
        return bytes(reply.data)

    def note_served(self, subject: str) -> None:
        self._unserved_since.pop(subject, None)

    def note_unserved(self, subject: str, sent_at: float) -> None:
        """Count a request that got no answer, or one that says that JetStream has no leader."""
        since = self._unserved_since.setdefault(subject, sent_at)
        if monotonic() - since >= LEAVE_S and (self._leaving is None or self._leaving.done()):
            self._leaving = asyncio.create_task(self._leave_server())

    async def _leave_server(self) -> None:
        """Move to the next server, if there is another. Requests in flight still get ANSWER_S for their answers."""
        earlier = self._client
        current = earlier.connected_url
        others = [url for url in earlier.servers if url != current]
        if current is None or not others:
            return
        with suppress(NotRunning, InvalidInput):
            async with self._reopening:
                await self._open([url.geturl() for url in (*others, current)])
            try:
                await asyncio.sleep(ANSWER_S)
            finally:
                self._unserved_since.clear()
                await _disconnect(earlier)

    @contextmanager
    def _expiring_when_lost(self, client: NatsClient, limit: asyncio.Timeout) -> Iterator[None]:
        """End the wait for a reply that will not come, but not for one that a slow link holds up.

        A connection keeps its order. So the answer to a first ping shows that the server has the request, and the
        answer to a later one that all it has sent until then has arrived.
        """
        reconnects = client.stats["reconnects"]
        watchers: list[asyncio.Task[None]] = []

        async def watch() -> None:
            await self._round_trip(client, reconnects)
            await asyncio.sleep(ANSWER_S / 2)
            await self._round_trip(client, reconnects)
            if not limit.expired():
                limit.reschedule(self._loop.time())

        timer = self._loop.call_later(ANSWER_S / 2, lambda: watchers.append(asyncio.create_task(watch())))
        try:
            yield
        finally:
            timer.cancel()
            for watcher in watchers:
                watcher.cancel()

    async def _round_trip(self, client: NatsClient, reconnects: int) -> None:
        """Return when the server has answered a ping, or the connection with this count of reconnects has ended."""
        pong = None
        while client.is_connected and client.stats["reconnects"] == reconnects and not (pong and pong.done()):
            if pong is None:  # never cancelled: older versions of nats-py fail on the answer to a cancelled ping
                pong = asyncio.create_task(_ping(client))
                self._pings.add(pong)
                pong.add_done_callback(self._pings.discard)
            await asyncio.wait([pong], timeout=RETRY_S)

    @asynccontextmanager
    async def signal(self, subject: str) -> AsyncIterator[asyncio.Event]:
        """Provide an event that is set by a message on `subject`, and when the connection breaks.

        Messages can also be lost between servers, so wait with a time limit.
        """
        event = asyncio.Event()

        async def arrived(_: object) -> None:
            event.set()

        subscription = None
        with suppress(nats.errors.Error):
            subscription = await self._client.subscribe(subject, cb=arrived)
        self._signals.add(event)
        try:
            yield event
        finally:
            self._signals.discard(event)
            if subscription is not None:
                with suppress(nats.errors.Error):
                    await subscription.unsubscribe()


async def _ping(client: NatsClient) -> None:
    with suppress(OSError, nats.errors.Error):
        await client.flush(PONG_S)


async def _disconnect(client: NatsClient) -> None:
    with suppress(Exception):  # the connection may be broken already, or may never have been made
        async with asyncio.timeout(CLOSE_S):
            await client.close()
