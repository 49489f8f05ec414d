"""The handle through which a program calls a service."""

from collections.abc import Callable
from typing import Any, Final

from zcluster.actors.backend import ActorFuture
from zcluster.actors.connection import CallContext
from zcluster.base import tracing
from zcluster.base.types import SECOND
from zcluster.client.shield import shielded
from zcluster.jobs.options import Duration, checked_duration, checked_name
from zcluster.services.backend import ServiceBackend
from zcluster.services.definition import service_of
from zcluster.services.routing import Route, process_routes
from zcluster.tasks.protocol import Options
from zcluster.transport import liveness

TIMEOUT_S: Final = 60.0


class ServiceRef:
    """The name of a service, with the options of its calls."""

    __slots__ = ("_route", "backend", "name", "retries", "timeout_s")

    def __init__(self, backend: ServiceBackend, name: str, timeout_s: float, retries: int | None) -> None:
        self.backend = backend
        self.name = name
        self.timeout_s = timeout_s
        self.retries = retries
        self._route: Route | None = None

    @property
    def route(self) -> Route:
        if self._route is None or self._route.routes.forks != liveness.forks:
            self._route = process_routes(self.backend).route(self.name)
        return self._route

    @shielded
    def call(
        self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any], context: CallContext
    ) -> ActorFuture[Any]:
        """Call a method. The context is completed on the way, so each call needs its own."""
        route = self.route
        call = route.routes.transport.new_call(method, args, kwargs)
        call.route, call.timeout_s, call.retries_max = route, self.timeout_s, self.retries
        call.context = context
        spans = tracing.active()
        if spans is None:
            return call.begin()
        from zcluster.services.spans import begin_in_span  # other callers need not load the converters

        return begin_in_span(spans, call)

    def __reduce__(self) -> tuple[type[ServiceRef], tuple[Any, ...]]:
        return ServiceRef, (self.backend, self.name, self.timeout_s, self.retries)


class ServiceMethod:
    """One method of a service. Calling it returns a future at once."""

    __slots__ = ("_name", "_service")

    def __init__(self, service: ServiceRef, name: str) -> None:
        self._service = service
        self._name = name

    def __call__(self, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        return self._service.call(self._name, args, kwargs, CallContext())

    def __reduce__(self) -> tuple[type[ServiceMethod], tuple[ServiceRef, str]]:
        return ServiceMethod, (self._service, self._name)

    def __repr__(self) -> str:
        return f"<method {self._name} of the service {self._service.name}>"


class ServiceHandle[T_co]:
    """Stands for the name of a service: `handle.method(...)` calls the method in a replica, and returns a future.

    A handle has no attributes of its own, so it hides no method. It needs no open client, is safe for many threads,
    works in a forked child, and can be passed to tasks, actors and services.
    """

    __slots__ = ("__service__", "__weakref__")

    def __init__(self, service: ServiceRef) -> None:
        self.__service__ = service

    def __getattr__(self, name: str) -> Callable[..., ActorFuture[Any]]:
        if name[:1] == "_":  # libraries probe for such names, as `_repr_html_` or `_is_coroutine`
            raise AttributeError(
                f"a service's handle offers no method that begins with an underscore, as {name!r} does"
            )
        return ServiceMethod(self.__service__, name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        return ServiceMethod(self.__service__, "__call__")(*args, **kwargs)

    def __dir__(self) -> list[str]:
        return list(self.__service__.route.interface.windows)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ServiceHandle):
            return NotImplemented
        return (self.__service__.backend, self.__service__.name) == (other.__service__.backend, other.__service__.name)

    def __hash__(self) -> int:
        return hash(self.__service__.name)

    def __reduce__(self) -> tuple[type[ServiceHandle[Any]], tuple[ServiceRef]]:
        return ServiceHandle, (self.__service__,)

    def __repr__(self) -> str:
        return f"<zcluster.ServiceHandle of {self.__service__.name}>"


def open_handle(
    backend: ServiceBackend, service: str | type, timeout: Duration | None, options: Options
) -> ServiceHandle[Any]:
    """Return the handle of a service, without contacting it; see `Client.service`. `options` are the client's.

    Raises:
        InvalidInput: The name or the timeout is not valid.
        WrongType: `service` is neither a name nor a service's class, or `timeout` is not a duration.
    """
    name = checked_name("the name of a service", service) if isinstance(service, str) else service_of(service).name
    timeout_ns = options.timeout_ns or TIMEOUT_S * SECOND if timeout is None else checked_duration("timeout", timeout)
    return ServiceHandle(ServiceRef(backend, name, timeout_ns / SECOND, options.retries or None))
