"""The decorator `zcluster.job`, and finding the job functions of a module.

The decorator only attaches a `JobSpec` to the function, which stays an ordinary function.
"""

import importlib
import inspect
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, TypeVar, overload
from weakref import WeakValueDictionary

from zcluster.base.signatures import read_signature
from zcluster.base.types import SECOND
from zcluster.errors import Conflict, InvalidInput, WrongType
from zcluster.jobs import options
from zcluster.jobs.model import django_tasks
from zcluster.jobs.model.schedule import Schedule, cron_schedule
from zcluster.jobs.options import Duration
from zcluster.system.user_modules import locate_module

Function = Callable[..., Any]
Exceptions = type[BaseException] | Collection[type[BaseException]]
F = TypeVar("F", bound=Function)

DEFAULT_QUEUE: Final = "default"
KEEP_S: Final = 86_400
EVERY_MIN: Final = SECOND // 100
JOBS_HOOK: Final = "__zcluster_jobs__"
"""A function of this name in a module returns further job functions, such as wrappers made at run time."""
QUEUES_ATTRIBUTE: Final = "__zcluster_queues__"
"""A module's list of further queues that its job runner serves."""
_SPEC_ATTRIBUTE: Final = "__zcluster_job__"

defined: Final[WeakValueDictionary[str, Function]] = WeakValueDictionary()
"""The job functions of this process, by name. A handle from `get` finds the type of its result here."""


class JobSpec(NamedTuple):
    """The checked arguments of `job`. Durations are in nanoseconds, and 0 means no limit.

    Attributes:
        rate: the number of starts, and the period.
        keep_failed, retry_on, backoff_max: None if they were not given.
    """

    name: str
    queue: str = DEFAULT_QUEUE
    priority: int = 0
    retries: int = 0
    backoff: int = 0
    timeout: int = 0
    concurrency: int = 0
    rate: tuple[int, int] | None = None
    rerun: bool = True
    keep: int = KEEP_S * SECOND
    keep_failed: int | None = None
    retry_on: tuple[type[BaseException], ...] | None = None
    backoff_max: int | None = None
    jitter: float = 0.0
    overlap: int = 1
    expires: int = 0
    hide_arguments: bool = False
    schedule: Schedule | None = None


@overload
def job[F: Function](function: F, /) -> F: ...
@overload
def job(
    *,
    name: str | None = None,
    queue: str = DEFAULT_QUEUE,
    priority: int = 0,
    retries: int = 0,
    backoff: Duration = 0,
    timeout: Duration | None = None,
    concurrency: int | None = None,
    rate: str | None = None,
    cron: str | None = None,
    every: Duration | None = None,
    timezone: str | None = None,
    rerun: bool = True,
    keep: Duration = KEEP_S,
    keep_failed: Duration | None = None,
    retry_on: Exceptions | None = None,
    backoff_max: Duration | None = None,
    jitter: float = 0,
    overlap: int = 1,
    expires: Duration | None = None,
    hide_arguments: bool = False,
) -> Callable[[F], F]: ...
def job(
    function: Function | None = None,
    /,
    *,
    name: str | None = None,
    queue: str = DEFAULT_QUEUE,
    priority: int = 0,
    retries: int = 0,
    backoff: Duration = 0,
    timeout: Duration | None = None,
    concurrency: int | None = None,
    rate: str | None = None,
    cron: str | None = None,
    every: Duration | None = None,
    timezone: str | None = None,
    rerun: bool = True,
    keep: Duration = KEEP_S,
    keep_failed: Duration | None = None,
    retry_on: Exceptions | None = None,
    backoff_max: Duration | None = None,
    jitter: float = 0,
    overlap: int = 1,
    expires: Duration | None = None,
    hide_arguments: bool = False,
) -> Function:
    """Mark a function, or an `async def`, as one that `client.jobs.enqueue` accepts. It can still be called directly.

    Args:
        name: the name under which its jobs are stored; by default `module:function`.
        queue, priority: the queue of its jobs, in which those with a higher priority start first. A priority above 0
            also counts among a cluster's tasks, but every queue keeps getting turns.
        retries: the number of further attempts after an exception or a timeout.
        backoff, backoff_max: the wait before the first retry, which then doubles, and its limit (by default a day).
        timeout: the time after which an attempt is stopped. Like all durations, seconds or a timedelta. The
            process ends after a second for `finally` blocks, and the traceback shows where the job was.
        concurrency: the number of its jobs that may run at once.
        rate: the number of its jobs that may start per period, such as "10/s" or "3/5m". Starts are evenly spaced.
        cron, every: a cron line, or a fixed interval. A job without arguments is made at each of its times.
        timezone: the time zone of `cron`, such as "Europe/Berlin"; by default UTC.
        rerun: with False, a job whose process is lost fails instead of running again.
        keep: how long a job stays after it is done or cancelled.
        keep_failed: how long a failed job stays; by default until it is retried or cancelled.
        retry_on: the exception classes that are retried; by default all. A timeout is a `zcluster.TaskTimeout`.
        jitter: each wait before a retry is shortened at random by up to this fraction, from 0 to 1.
        overlap: the number of its runs that may share one process, as coroutines or on threads.
        expires: a job that has not begun this long after it was due is cancelled.
        hide_arguments: keep the arguments of its jobs out of listings.

    Raises:
        InvalidInput: An option is out of range or contradicts another, or the function is a job function already.
        WrongType: The decorated object is not a function or is a generator, or an option has an unsuitable type.
    """
    spec = JobSpec(
        name="" if name is None else options.checked_name("name", name),
        queue=options.checked_queue(queue),
        priority=options.checked_integer("priority", priority),
        timeout=0 if timeout is None else options.checked_duration("timeout", timeout),
        concurrency=0 if concurrency is None else options.checked_integer("concurrency", concurrency, 1),
        rate=None if rate is None else options.checked_rate(rate),
        rerun=options.checked_flag("rerun", rerun),
        keep=options.checked_duration("keep", keep),
        keep_failed=None if keep_failed is None else options.checked_duration("keep_failed", keep_failed),
        overlap=options.checked_integer("overlap", overlap, 1),
        expires=options.checked_limit("expires", expires),
        hide_arguments=options.checked_flag("hide_arguments", hide_arguments),
        schedule=checked_schedule(cron, every, timezone),
    )
    spec = with_retries(spec, retries, backoff, retry_on, backoff_max, jitter)
    return partial(_decorate, spec) if function is None else _decorate(spec, function)


def with_retries(
    spec: JobSpec,
    retries: int,
    backoff: Duration,
    retry_on: Exceptions | None,
    backoff_max: Duration | None,
    jitter: float,
) -> JobSpec:
    """Check the options for retries, alone and together, and return the spec with them."""
    spec = spec._replace(
        retries=options.checked_integer("retries", retries, 0),
        backoff=options.checked_duration("backoff", backoff),
        retry_on=None if retry_on is None else options.checked_exceptions("retry_on", retry_on),
        backoff_max=None if backoff_max is None else options.checked_duration("backoff_max", backoff_max),
        jitter=options.checked_fraction("jitter", jitter),
    )
    if spec.retry_on and not spec.retries:
        raise InvalidInput("retry_on has no effect without retries; add retries=, such as retries=3")
    if spec.backoff_max is not None and spec.backoff_max < spec.backoff:
        raise InvalidInput("backoff_max must be at least backoff, which is the first wait")
    if (spec.backoff_max or spec.jitter) and not spec.backoff:
        raise InvalidInput("backoff_max and jitter have no effect without backoff; add backoff=, such as backoff=1")
    return spec


def _decorate[F: Function](spec: JobSpec, function: F) -> F:
    """Check a function and mark it as a job function, by default under the name `module:function`."""
    _check_function(function, spec)
    named = spec._replace(name=spec.name or default_name(function))
    earlier = spec_of(function)
    if earlier is not None and earlier != named and defined.get(earlier.name) is function:
        raise InvalidInput(
            f"{function.__name__} is already the job function {earlier.name!r}, and can have only one name and "
            "one schedule; for another, decorate a second function that calls it"
        )
    return mark_job(function, named)


def mark_job[F: Function](function: F, spec: JobSpec) -> F:
    """Make a function a job function with this spec, and return it."""
    # Plain tuples, because tasks pickle a script's function again at each submit if it holds any other object.
    schedule = None if spec.schedule is None else tuple(spec.schedule)
    setattr(function, _SPEC_ATTRIBUTE, (schedule, *spec[:-1]))
    defined[spec.name] = function
    return function


def checked_schedule(cron: str | None, every: Duration | None, timezone: str | None) -> Schedule | None:
    """Return the schedule that these arguments give, if any.

    Raises:
        InvalidInput: Both `cron` and `every` are given, `timezone` comes without `cron`, or a value is not valid.
    """
    if cron is not None and every is not None:
        raise InvalidInput("give cron or every, not both")
    if cron is not None:
        return cron_schedule(cron, "UTC" if timezone is None else timezone)
    if timezone is not None:
        raise InvalidInput("timezone only goes with cron; leave it out")
    if every is None:
        return None
    interval = options.checked_duration("every", every)
    if interval < EVERY_MIN:
        raise InvalidInput(f"every must be at least {EVERY_MIN / SECOND} seconds, not {every!r}")
    return Schedule(every=interval)


def _check_function(function: object, spec: JobSpec) -> None:
    """Raise an error unless this is a function that can run as a job with this spec."""
    if not inspect.isfunction(function):
        raise WrongType(f"zcluster.job decorates a function, not {function!r}; pass its options as keywords")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise WrongType(f"{function.__name__} is a generator, so a call would not run it; return a list instead")
    if function.__name__ == "<lambda>" and not spec.name:
        raise InvalidInput("a lambda has no name by which its jobs could find it; use def, or give name=")
    if spec.schedule is not None:
        try:
            read_signature(function).bind()
        except TypeError as error:
            raise InvalidInput(f"a schedule calls {function.__name__} without arguments: {error}") from None


def default_name(function: Function) -> str:
    return options.checked_name("name", f"{module_name(function.__module__)}:{function.__qualname__}")


def module_name(name: str) -> str:
    """Return the name under which another program would import a module. A script counts by its file's name."""
    if name not in ("__main__", "__mp_main__"):
        return name
    main = sys.modules[name]
    imported_as: str | None = getattr(main.__spec__, "name", None)
    if imported_as is not None and imported_as != "__main__":
        return imported_as
    return inspect.getmodulename(getattr(main, "__file__", None) or "") or "__main__"


def spec_of(function: object) -> JobSpec | None:
    """Return the options of a job function, or None for any other object."""
    stored = stored_spec(function)
    if stored is None:
        return None
    schedule = None
    if stored[0]:  # `mark_job` stores the schedule first, although it is the last field
        schedule = Schedule(*stored[0])
    return JobSpec._make((*stored[1:], schedule))


def stored_spec(function: object) -> tuple[Any, ...] | None:
    """Return the attribute that `mark_job` has set, if there is one."""
    stored = None
    if type(function) is FunctionType:
        stored = vars(function).get(_SPEC_ATTRIBUTE)
    elif type(function) is not MethodType and callable(function):
        # A wrapper such as `lru_cache` copies the attribute. A static lookup does not wake lazy objects and proxies.
        stored = inspect.getattr_static(function, _SPEC_ATTRIBUTE, None)
    if isinstance(stored, tuple):
        return stored
    return None


def load_module(name: str) -> ModuleType:
    """Import a module given by its name, or by the path of its file. The running script is not run a second time.

    Raises:
        InvalidInput: The import has failed. Its exception is the cause.
    """
    name, directory = locate_module(name)
    if directory is not None and directory not in sys.path:
        sys.path.insert(0, directory)
    if name == module_name("__main__") and name not in sys.modules:
        name = "__main__"
    try:
        return importlib.import_module(name)
    except (Exception, SystemExit) as error:
        raise InvalidInput(f"the module {name!r} cannot be imported: {type(error).__name__}: {error}") from error


def find_jobs(module: ModuleType) -> dict[str, Function]:
    """Return by name the job functions that a module defines, imports, or returns from its hook.

    Raises:
        Conflict: If two of them have the same name.
    """
    functions: dict[str, Function] = {}
    for function in (*_job_functions(attributes(module, defined.values())), *hooked_jobs(module).values()):
        add_job(functions, function)
    return functions


def hooked_jobs(module: ModuleType) -> dict[str, Function]:
    """Return by name the job functions that a module's hook provides."""
    functions: dict[str, Function] = {}
    for function in vars(module).get(JOBS_HOOK, tuple)():
        add_job(functions, function)
    return functions


def add_job(functions: dict[str, Function], function: Function) -> None:
    """Add a job function to a dictionary by name.

    Raises:
        WrongType: `function` is not a job function.
        Conflict: The dictionary has another function of that name.
    """
    name = required_spec(function).name
    if functions.setdefault(name, function) is not function:
        raise Conflict(f"two job functions have the name {name!r}; give one of them another with name=")


def required_spec(function: object) -> JobSpec:
    """Return the options of a job function.

    Raises:
        WrongType: `function` is not a job function.
    """
    spec = spec_of(function)
    if spec is not None:
        return spec
    if django_tasks.is_task(function):
        raise WrongType("this is a Django task, not a job function; give its name as module:task")
    if inspect.ismethod(function):
        raise WrongType(f"{function.__qualname__} is a method, and its object cannot be stored; use a function")
    name = getattr(function, "__qualname__", None) or repr(function)
    raise WrongType(f"{name} is not a job function; decorate it with @zcluster.job")


def _package(module: str) -> str:
    return module.partition(".")[0]


def attributes(module: ModuleType, decorated: Iterable[Function]) -> Iterator[object]:
    """Yield the attributes of a module and, recursively, of the imported modules that may hold declarations.

    Those are the modules of its own package, and of the packages that define any of the functions in `decorated`.
    """
    packages = {_package(one.__module__ or "") for one in decorated} - {"zcluster", "__main__"}
    return _attributes(module, packages | {_package(module.__name__)}, set())


def _attributes(module: ModuleType, packages: set[str], visited: set[str]) -> Iterator[object]:
    """Yield a module's attributes, and descend into those that are modules of `packages`, once for each."""
    visited.add(module.__name__)
    for value in list(vars(module).values()):
        if type(value) is not ModuleType:
            yield value
        elif value.__name__ not in visited and _package(value.__name__) in packages:
            yield from _attributes(value, packages, visited)


def _job_functions(values: Iterable[Any]) -> Iterator[Function]:
    """Yield the job functions among some values, and among the static methods of those that are classes."""
    for value in values:
        if issubclass(type(value), type):
            members = [member.__func__ for member in vars(value).values() if type(member) is staticmethod]
            yield from filter(spec_of, members)
        else:
            with suppress(Exception):  # a proxy may raise when it is inspected outside its context
                if spec_of(value) is not None:
                    yield value
