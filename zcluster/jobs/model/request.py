"""A new job, from the arguments of `enqueue` to the keys that store it. Nothing here talks to the store."""

import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypedDict

import msgspec
from msgspec.structs import replace

from zcluster.base import tracing
from zcluster.client.shield import shielded
from zcluster.config import program
from zcluster.errors import InvalidInput, TooLarge, WrongType
from zcluster.jobs import options
from zcluster.jobs.model import records, shell_arguments
from zcluster.jobs.model.definition import Function, JobSpec, required_spec, stored_spec
from zcluster.jobs.model.records import FORMAT, INLINE_BYTES_MAX, RESERVE, JobRecord, Parent, QueueKeys
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.values import PLAIN, UNTYPED, signature_of
from zcluster.transport import liveness


class EnqueueOptions(TypedDict, total=False):
    """The keywords of `Jobs.options`."""

    id: str | None
    unique: str | None
    expires: options.Duration | None
    delay: options.Duration | None
    at: datetime | float | None
    key: str | None
    replace: bool | None
    priority: int | None
    queue: str | None
    transaction: Any
    connection: Any
    metadata: Mapping[str, Any] | None


class Options(NamedTuple):
    """The checked form of EnqueueOptions. Times and durations are in nanoseconds."""

    id: str = ""
    delay: int = 0
    at: int = 0
    key: str = ""
    replace: bool = False
    priority: int | None = None
    queue: str = ""
    transaction: Any = None
    metadata: bytes = b""
    unique: str = ""
    expires: int = 0
    connection: Any = None

    def updated(self, changes: Mapping[str, object]) -> Options:
        """Return these options with changes applied. None changes nothing.

        Raises:
            InvalidInput: A name, number or time is not valid, or both `delay` and `at` are given.
            WrongType: An option is unknown, or its value has an unsuitable type.
        """
        for name in changes.keys() - _CHECKS.keys():
            advice = "; give it to @zcluster.job" if name in JobSpec._fields else ""
            raise WrongType(f"there is no job option {name!r}{advice}. The options are {', '.join(_CHECKS)}")
        checked = {name: _CHECKS[name](name, value) for name, value in changes.items() if value is not None}
        if "delay" in checked and "at" in checked:
            raise InvalidInput("give delay or at, not both")
        if "delay" in checked or "at" in checked:
            checked = {"delay": 0, "at": 0} | checked
        chosen = self._replace(**checked)
        if chosen.transaction is not None and chosen.connection is not None:
            raise InvalidInput("give transaction or connection, not both")
        return chosen


def _checked_transaction(what: str, value: object) -> object:
    if not hasattr(value, "compare_revision"):
        raise WrongType(f"{what} must come from kv.transaction(), and not be a {type(value).__name__}")
    return value


def _checked_metadata(what: str, value: object) -> bytes:
    if not isinstance(value, dict):
        raise WrongType(f"{what} must be a dict, not {type(value).__name__}")
    data = PLAIN.encode(value, what, INLINE_BYTES_MAX)
    if len(data) > INLINE_BYTES_MAX:
        raise TooLarge(f"{what} has {len(data)} bytes, and the limit is {INLINE_BYTES_MAX}; pass more as an argument")
    return data


_CHECKS: Final[dict[str, Any]] = {
    "id": options.checked_name,
    "unique": options.checked_name,
    "expires": options.checked_limit,
    "delay": options.checked_duration,
    "at": options.checked_time,
    "key": options.checked_name,
    "replace": options.checked_flag,
    "priority": options.checked_integer,
    "queue": lambda _, value: options.checked_queue(value),
    "transaction": _checked_transaction,
    "connection": lambda _, value: value,
    "metadata": _checked_metadata,
}


SETBACK_MAX: Final = 10**9
"""A clock that goes back by more nanoseconds has been corrected, or a test has stopped faking it. `Clock` follows."""


class Clock:
    """The time of day in nanoseconds, made to rise with every reading, so that one process's jobs keep their order."""

    def __init__(self) -> None:
        self._last = 0
        self._reset()
        liveness.after_fork(self._reset)

    def _reset(self) -> None:
        self._lock = threading.RLock()  # a finalizer may enqueue a job
        self.process = os.urandom(4).hex()

    @shielded
    def read(self) -> int:
        with self._lock:
            now = time.time_ns()
            if 0 <= self._last - now < SETBACK_MAX:
                now = self._last + 1
            self._last = now
        return now


CLOCK: Final = Clock()
NO_OPTIONS: Final = Options()


class NewJob(msgspec.Struct, frozen=True, gc=False):
    """A job that is ready to be stored. The write requires that no job has its id."""

    id: str
    created: int
    write: Write


Command = Callable[[], str]
"""Returns the zcluster command that addresses the store. It is called only for an error's advice."""


class Template:
    """A function and options, from which jobs are made.

    Args:
        function: a job function, or the spec that stands for one which is only known by name.
        value_bytes_max: the store's limit.
        is_declared: False if the spec has only defaults, because nothing is known of the function.
        parameters: for a spec, those of a JobRecord.

    Attributes:
        result_signature: converts the result; None if it is unknown, as when `enqueue` may return another job.
        record: what its jobs have in common.

    Raises:
        WrongType: `function` is neither a job function nor a spec.
        InvalidInput: The options have `replace` without a `key`.
    """

    def __init__(
        self,
        function: Function | JobSpec,
        chosen: Options,
        value_bytes_max: int,
        is_declared: bool = True,
        parameters: str = "",
    ) -> None:
        if chosen.replace and not chosen.key:
            raise InvalidInput("replace=True needs a key, which says which jobs are replaced")
        spec = function if isinstance(function, JobSpec) else required_spec(function)
        self.queue = chosen.queue or spec.queue
        self.signature = UNTYPED if isinstance(function, JobSpec) else signature_of(function)
        self.result_signature = None if self.signature is UNTYPED or chosen.id or chosen.unique else self.signature
        self._options = chosen
        self._is_declared = is_declared
        self._keys = QueueKeys(self.queue)
        self._value_bytes_max = value_bytes_max
        self.record = JobRecord(
            FORMAT,
            spec.name,
            created=0,
            queued=0,
            arguments=b"",
            keep=spec.keep,
            priority=spec.priority if chosen.priority is None else chosen.priority,
            key=chosen.key,
            replace=chosen.replace,
            metadata=chosen.metadata,
            due=chosen.at,
            reserve=RESERVE,
            unique=chosen.unique,
            hidden=spec.hide_arguments,
            expires=chosen.expires,
            keep_failed=spec.keep_failed,
            parameters=parameters or " ".join(self.signature.positional_names),
            adoptable=not chosen.queue,
            lacks_priority=chosen.priority is None and not is_declared,
        )

    def make(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], parent: Parent | None = None, command: Command = program
    ) -> NewJob:
        """Encode the arguments, and return a new job with them.

        Raises:
            WrongType: The function does not take these arguments, or one of them cannot be stored.
            TooLarge: The arguments exceed the size limit.
        """
        arguments, texts = self.encode(args, kwargs)
        return self.make_encoded(arguments, texts, self.parameters_for(args), parent, command)

    def parameters_for(self, args: Sequence[Any]) -> str:
        """Return the `parameters` of a job's record. A call by name with more arguments may be for the next deploy."""
        if self.signature is UNTYPED and len(args) > len(self.record.parameters.split()):
            return ""
        return self.record.parameters

    def encode(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[bytes, bytes]:
        """Return the `arguments` and `texts` of a job's record.

        Raises:
            WrongType: The function does not take these arguments, or one of them cannot be stored.
        """
        bytes_max = max(self._value_bytes_max, INLINE_BYTES_MAX)
        if self.signature is not UNTYPED:
            return self.signature.encode_arguments(args, kwargs, bytes_max), b""
        call, texts = shell_arguments.split(args, kwargs)
        return UNTYPED.encode_arguments(call.args, call.kwargs, bytes_max), texts

    def make_encoded(
        self, arguments: bytes, texts: bytes, parameters: str, parent: Parent | None = None, command: Command = program
    ) -> NewJob:
        """Like `make`, with the results of `encode` and `parameters_for`.

        Raises:
            TooLarge: The arguments exceed `value_bytes_max`.
        """
        chosen = self._options
        now = CLOCK.read()
        job_id = chosen.id or now.to_bytes(8).hex() + CLOCK.process
        record = replace(self.record, created=now, queued=now, arguments=arguments, texts=texts, parameters=parameters)
        if chosen.delay:
            record = replace(record, due=time.time_ns() + chosen.delay, due_set=now)
        if parent is not None:
            record = replace(record, parent=parent)
        if (spans := tracing.active()) is not None:
            carrier = spans.create_job(self.queue, record.function, job_id, is_declared=self._is_declared)
            record = replace(record, trace=carrier)
        others: tuple[tuple[str, bytes], ...] = ()
        if len(arguments) > INLINE_BYTES_MAX:
            check_size(arguments, f"the arguments of {record.function} have", self._value_bytes_max, command)
            record = replace(record, arguments=b"", has_data=True)
            others = ((self._keys.data(job_id, record).arguments, arguments),)
        return NewJob(job_id, now, Write(self._keys.jobs + job_id, None, records.encode(record), None, others))


def template_of(function: Function, chosen: Options, value_bytes_max: int) -> Template:
    """Return the Template of a job function, from a cache unless the options belong to a single call."""
    marker = stored_spec(function)
    if marker is None or chosen.id or chosen.unique or chosen.key or chosen.transaction is not None:
        return Template(function, chosen, value_bytes_max)
    if chosen.connection is not None:  # the cache must not keep it open
        chosen = chosen._replace(connection=None)
    return _cached_template(function, marker, chosen, value_bytes_max)


@lru_cache(maxsize=256)
def _cached_template(function: Function, marker: object, chosen: Options, value_bytes_max: int) -> Template:
    """Make a Template. `marker` is only part of the cache's key, so that a function with a new spec gets a new one."""
    return Template(function, chosen, value_bytes_max)


def check_size(data: bytes, subject: str, value_bytes_max: int, command: Command, header_bytes: int = 0) -> None:
    """Raise TooLarge if the store would not take a value. `subject` begins the message, and ends with its verb."""
    if len(data) + header_bytes > value_bytes_max:
        raise TooLarge(
            f"{subject} {len(data) + header_bytes:,} bytes, and value_bytes_max is {value_bytes_max:,}; "
            "put the data in a file or a database, and pass its name instead. A cluster can raise the limit: "
            f"{command()} config set value_bytes_max N"
        )
