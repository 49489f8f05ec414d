"""The decorator `@zcluster.service`."""

import inspect
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, TypeVar, overload

from zcluster.actors.handle import has_async_methods, method_names
from zcluster.apps.parts import Declaration, Host, Part, declaration_of, declare
from zcluster.base.signatures import read_signature
from zcluster.base.types import SECOND
from zcluster.config import NAMED_BALANCERS, Balance, balance_name
from zcluster.errors import InvalidInput, WrongType
from zcluster.jobs.options import Duration, checked_duration, checked_flag, checked_integer, checked_limit, checked_name
from zcluster.services.batching import batching_of
from zcluster.services.records import Interface
from zcluster.services.scaling import Scaling

C = TypeVar("C", bound=type)

PLAIN_WINDOW: Final = 2
"""A replica has one call or batch of a process running and the next one ready. Later ones wait for any replica."""
ASYNC_CALLS_PER_REPLICA: Final = 10


@dataclass(frozen=True)
class Service(Declaration):
    """The checked arguments of `service`."""

    kind = "service"
    name: str
    interface: Interface
    scaling: Scaling
    start_timeout_s: float
    timeout_s: float  # 0: no limit
    max_ongoing: int  # 0: no limit
    threads: int  # 0: no limit
    validate: bool = True

    def part(self, target: Callable[..., object], host: Host) -> Part:
        from zcluster.services.keeper import Keeper  # callers that import the class need no keeper

        assert isinstance(target, type)
        return Keeper(target, self, host)

    def warnings(self, target: Callable[..., object]) -> Iterable[str]:
        from zcluster.services.deploy_warnings import annotation_warnings

        assert isinstance(target, type)
        return annotation_warnings(target, self.name, public_methods(target), self.validate)


@overload
def service[C: type](cls: C, /) -> C: ...
@overload
def service(
    *,
    name: str | None = None,
    validate: bool = True,
    replicas: int | tuple[int, int] = 1,
    retries: int = 0,
    balance: Balance = "least_loaded",
    max_calls: int = 10_000,
    max_ongoing: int | None = None,
    threads: int | None = None,
    calls_per_replica: int | None = None,
    idle: Duration = 30,
    timeout: Duration | None = None,
    start_timeout: Duration = 600,
) -> Callable[[C], C]: ...
def service[C: type](
    cls: C | None = None,
    /,
    *,
    name: str | None = None,
    validate: bool = True,
    replicas: int | tuple[int, int] = 1,
    retries: int = 0,
    balance: Balance = "least_loaded",
    max_calls: int = 10_000,
    max_ongoing: int | None = None,
    threads: int | None = None,
    calls_per_replica: int | None = None,
    idle: Duration = 30,
    timeout: Duration | None = None,
    start_timeout: Duration = 600,
) -> C | Callable[[C], C]:
    """Make a class a service, whose replicas `zcluster deploy` keeps alive. The class itself stays as it is.

    See docs/actors-and-services.md.

    While its node is paused, an idle replica keeps its process and its state. One that has or gets a call is killed
    once the pause has outlasted `timeout`, plus up to a tenth and two seconds. Calls that it had not begun move, and
    the others follow `retries`.

    Args:
        name: for `client.service`. By default the name of the class.
        validate: JSON arguments are converted by their annotations, or the call is rejected. With False, the gateway
            passes them untouched. A call through a handle is never checked.
        replicas: their number, or the range (fewest, most) in which it follows the load.
        retries: how often a call is sent again after its replica has died during it.
        balance: how a call's replica is chosen; one of the router's named policies.
        max_calls: a call fails with Busy while the service has so many unanswered calls.
        max_ongoing: the most calls that a replica has begun and not finished, including generators and the items of
            batches. Further calls wait for any replica.
        threads: the most threads that OpenMP, BLAS and PyTorch use in a replica.
        calls_per_replica: in a range, the unanswered calls that justify one replica. By default the largest batch
            size, 10 for a class with async methods, or else 1; but at most `max_ongoing`.
        idle: in a range, how long a replica stays after the load has last needed it.
        timeout: a replica in which a call has run this long is replaced.
        start_timeout: a constructor that takes this long counts as failed.

    Raises:
        InvalidInput: An option is out of range, the constructor needs arguments, or a batch exceeds `max_ongoing`.
        WrongType: The decorated object is not a class, or an option has the wrong type.
    """

    def decorate(cls: C) -> C:
        _check_class(cls)
        ongoing_max = _checked_max_ongoing(cls, max_ongoing)
        interface = _checked_interface(cls, ongoing_max, retries, balance, max_calls)
        per_replica = _usual_load(cls, ongoing_max) if calls_per_replica is None else calls_per_replica
        scaling = Scaling(
            *_checked_range(replicas),
            checked_integer("calls_per_replica", per_replica, 1),
            checked_duration("idle", idle) / SECOND,
        )
        declaration = Service(
            checked_name("the name of a service", cls.__name__ if name is None else name),
            interface,
            scaling,
            checked_limit("start_timeout", start_timeout) / SECOND,
            checked_limit("timeout", timeout) / SECOND,
            ongoing_max,
            0 if threads is None else checked_integer("threads", threads, 1),
            checked_flag("validate", validate),
        )
        return declare(cls, declaration)

    return decorate if cls is None else decorate(cls)


def service_of(cls: object) -> Service:
    """Return the declaration of a class.

    Raises:
        WrongType: `cls` is not decorated with `@zcluster.service`.
    """
    declaration = declaration_of(cls)
    if not isinstance(declaration, Service):
        raise WrongType(f"{cls!r:.100} is not a service; give a service's name, or a class with @zcluster.service")
    return declaration


def public_methods(cls: type) -> list[str]:
    """Return the methods that a handle offers."""
    return [name for name in method_names(cls) if name == "__call__" or not name.startswith("_")]


def _check_class(cls: object) -> None:
    if not isinstance(cls, type):
        raise WrongType(f"@zcluster.service decorates a class and takes its options by keyword, but got {cls!r:.100}")
    try:
        read_signature(cls).bind()
    except TypeError as error:
        raise InvalidInput(
            f"a service is constructed without arguments, and {cls.__name__}() fails ({error}); "
            "give them defaults, or read them from the environment"
        ) from None
    except ValueError:  # a compiled class may have no signature
        pass


def _checked_interface(cls: type, max_ongoing: int, retries: object, balance: str, max_calls: object) -> Interface:
    balance = balance_name(balance)
    if balance not in NAMED_BALANCERS:
        raise InvalidInput(f"balance must be one of {', '.join(NAMED_BALANCERS)}, not {balance!r}")
    return Interface(
        {method: _window(getattr(cls, method), max_ongoing) for method in public_methods(cls)},
        checked_integer("retries", retries, 0),
        balance,
        checked_integer("max_calls", max_calls, 1),
        takes_shell_arguments=True,
        takes_context=True,
    )


def _checked_range(replicas: object) -> tuple[int, int]:
    if not isinstance(replicas, tuple | list):
        count = checked_integer("replicas", replicas, 1)
        return count, count
    if len(replicas) != 2:
        raise InvalidInput(f"replicas must be a number, or a pair such as (0, 4), not {replicas!r}")
    fewest = checked_integer("the fewest replicas", replicas[0], 0)
    return fewest, checked_integer("the most replicas", replicas[1], max(1, fewest))


def _checked_max_ongoing(cls: type, max_ongoing: object) -> int:
    if max_ongoing is None:
        return 0
    limit = checked_integer("max_ongoing", max_ongoing, 1)
    size = _largest_batch(cls)
    if size > limit:
        raise InvalidInput(
            f"{cls.__name__} has batches of {size} calls, which could never fill with max_ongoing={limit}. "
            f"Each item counts as a call, so set max_ongoing to at least {size}, or lower the size"
        )
    return limit


def _window(method: Callable[..., object], max_ongoing: int) -> int:
    """Return the method's entry in `Interface.windows`."""
    batching = batching_of(method)
    if batching is not None:
        return PLAIN_WINDOW * batching.size
    if inspect.iscoroutinefunction(method) or inspect.iscoroutinefunction(inspect.unwrap(method)):
        return PLAIN_WINDOW * max_ongoing
    return PLAIN_WINDOW


def _largest_batch(cls: type) -> int:
    """Return the largest size among the batched methods, or 0 if there are none."""
    batchings = [batching_of(getattr(cls, name)) for name in public_methods(cls)]
    return max((batching.size for batching in batchings if batching is not None), default=0)


def _usual_load(cls: type, max_ongoing: int) -> int:
    """Return the default of `calls_per_replica`."""
    size = _largest_batch(cls)
    if size:
        return size
    if has_async_methods(cls):
        return min(ASYNC_CALLS_PER_REPLICA, max_ongoing or ASYNC_CALLS_PER_REPLICA)
    return 1
