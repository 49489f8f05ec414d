"""The `ActorBackend` for Ray."""

from __future__ import annotations

import inspect
import os
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any, Final
from weakref import WeakSet, finalize

import ray

from zcluster.actors.backend import ActorInfo, ActorRef
from zcluster.actors.lifetime import check_class
from zcluster.adapters.calls import pack
from zcluster.adapters.notices import Notices
from zcluster.adapters.ray.actors.channel import Channel, RayActor, callbacks
from zcluster.adapters.ray.actors.host import (
    NAMED,
    NAMESPACE,
    UNNAMED,
    Host,
    Identity,
    Status,
    find_host,
    read_status,
)
from zcluster.adapters.ray.results import OBJECT_STORE
from zcluster.adapters.results import with_inputs
from zcluster.errors import Conflict, Timeout, WrongType
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.options import RAY
from zcluster.tasks.protocol import Options

CALLS_MAX: Final = 1_000_000
"""Ray's limit on the unanswered calls in an actor. It must never delay a question about them."""
ANSWER_S: Final = 30.0
"""The time for an actor to answer a question, which includes the start of its process."""
POLL_S: Final = 0.05


class RayActors:
    """The actors of the program's Ray. Those without a name end with the client that has created them."""

    def __init__(self, connected: Callable[[], AbstractContextManager[None]], notices: Notices) -> None:
        self._notices = notices
        self._connected = connected  # surrounds the calls of Ray
        self._host_class = ray.remote(num_cpus=0, max_concurrency=CALLS_MAX)(Host)
        self._owned: WeakSet[Channel] = WeakSet()
        self._shared: set[Channel] = set()
        self._closing = threading.Lock()
        self._closed = False

    def create(
        self, cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, methods: Sequence[str]
    ) -> ActorRef:
        check_class(cls, options.name)
        is_async = any(inspect.iscoroutinefunction(getattr(cls, method)) for method in methods)
        class_name = f"{cls.__module__}:{cls.__qualname__}"
        identity = Identity(os.urandom(6).hex(), options.name, class_name, tuple(methods), is_async)
        packed = pack(RAY, cls, args, kwargs)
        self._notices.examine(cls, packed)
        construction, references = with_inputs(packed, OBJECT_STORE)
        OBJECT_STORE.check(references)
        settings = {"name": identity.name_in_ray, "namespace": NAMESPACE, "max_restarts": options.get("restarts") or 0}
        if not identity.name:
            with self._connected():
                host = self._host_class.options(**settings).remote(identity, construction, *references)
            actor = RayActor(identity, options.retries, host)
            actor.channel.on_share = self._shared.add
            self._owned.add(actor.channel)
            # Ray would end it too, but a client server keeps every actor that was ever listed.
            finalize(actor.channel, callbacks().call, self._kill, host).atexit = False
            return actor
        host_class = self._host_class.options(**settings, lifetime="detached", get_if_exists=True)
        deadline = monotonic() + ANSWER_S
        while monotonic() < deadline:
            status = None
            # A ValueError means that the name is taken: `get_if_exists` is not atomic through a client server.
            with self._connected(), suppress(ValueError):
                host = host_class.remote(identity, construction, *references)
                status = _status_of_living(host, unless=identity)
            if status is not None and status.identity.class_name != class_name:
                raise Conflict(
                    f"{status.identity.label} is a {status.identity.class_name}, not a {class_name}; choose another "
                    "name, or end that actor first"
                )
            if status is not None:
                return RayActor(status.identity, options.retries, host)
            time.sleep(POLL_S)  # Ray gives out a dead actor until it has noticed the death
        raise Timeout(f"Ray could not start {identity.label} within {ANSWER_S:.0f} s; see its logs")

    def find(self, name: str, options: Options) -> ActorRef | None:
        with self._connected():
            host = find_host(NAMED + name)
            status = _status_of_living(host)
        return None if status is None else RayActor(status.identity, options.retries, host)

    def find_dormant(self, name: str) -> None:
        """Find none: Ray does not keep the arguments of a dead actor."""

    def warn_if_outdated(self, actor: ActorRef) -> None:
        """Do nothing: the actor's files may be on another machine."""

    def describe(self) -> list[ActorInfo]:
        with self._connected():
            names = [each["name"] for each in ray.util.list_named_actors(True) if each["namespace"] == NAMESPACE]
            statuses = [_status_of_living(find_host(name)) for name in names if name.startswith((NAMED, UNNAMED))]
        return [ActorInfo(*each.identity[:3], each.state, each.pid, each.restarted) for each in statuses if each]

    def end(self, actor: ActorRef) -> bool:
        if not isinstance(actor, RayActor):
            raise WrongType("this actor is not on Ray; end it through the client that has created it")
        channel = actor.channel
        was_alive = True
        with self._connected(), suppress(Timeout):  # it hangs
            host = channel.host or find_host(channel.identity.name_in_ray)
            status = _status_of_living(host)
            was_alive = status is not None and status.identity.id == actor.id
        channel.mark_dead("was ended")
        self._shared.discard(channel)
        if was_alive:
            ray.kill(host, no_restart=True)
            with suppress(ray.exceptions.ActorDiedError):  # `read_status` would make Ray print a warning
                while True:
                    with suppress(ray.exceptions.ActorUnavailableError):
                        ray.get(host.status.remote())
                    time.sleep(POLL_S)
        return was_alive

    def close(self) -> None:
        """End the actors without a name that this client has created."""
        for channel in list(self._owned):
            channel.mark_dead("was ended, because the client that created it was closed")
            self._kill(channel.host)
        with self._closing:
            self._closed = True
        self._shared.clear()

    def _kill(self, host: Any) -> None:
        with self._closing, suppress(ConnectionError):  # Ray must not be shut down under a call
            if not self._closed and ray.is_initialized():
                ray.kill(host, no_restart=True)


def _status_of_living(host: Any, unless: Identity | None = None) -> Status | None:
    """Return the status of a living actor. End one whose constructor has failed, `unless` it is the given one.

    Raises:
        Timeout: The actor has not answered within ANSWER_S.
    """
    try:
        status = read_status(host, ANSWER_S)
    except TimeoutError:
        raise Timeout(
            f"an actor on Ray did not answer within {ANSWER_S:.0f} s; it is still starting, or it hangs. Try again"
        ) from None
    if status is not None and status.state == "dead" and status.identity != unless:
        ray.kill(host, no_restart=True)
        return None
    return status
