"""A new job, from the arguments of `enqueue` to the keys that store it. Nothing here talks to the store."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple, TypedDict

from zcluster.errors import InvalidInput, TooLarge, WrongType
from zcluster.jobs import options, records
from zcluster.jobs.definition import Function, JobSpec, required_spec
from zcluster.jobs.records import FORMAT, INLINE_BYTES_MAX, RESERVE, JobRecord, Parent, QueueKeys
from zcluster.jobs.transitions import Write
from zcluster.jobs.values import PLAIN, UNTYPED, Signature, signature_of


class EnqueueOptions(TypedDict, total=False):
    """The keywords of `Jobs.options`."""

    id: str | None
    delay: options.Duration | None
    at: datetime | float | None
    key: str | None
    replace: bool | None
    priority: int | None
    queue: str | None
    transaction: Any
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

    def updated(self, changes: Mapping[str, object]) -> Options:
        """Return these options with changes applied. None changes nothing. Raises: InvalidInput, WrongType."""
        for name in changes.keys() - _CHECKS.keys():
            advice = "; give it to @zcluster.job" if name in JobSpec._fields else ""
            raise WrongType(f"there is no job option {name!r}{advice}. The options are {', '.join(_CHECKS)}")
        checked = {name: _CHECKS[name](name, value) for name, value in changes.items() if value is not None}
        if "delay" in checked and "at" in checked:
            raise InvalidInput("give delay or at, not both")
        if "delay" in checked or "at" in checked:
            checked = {"delay": 0, "at": 0} | checked
        return self._replace(**checked)


def _checked_transaction(what: str, value: object) -> object:
    if not hasattr(value, "compare_revision"):
        raise WrongType(f"{what} must come from kv.transaction(), and not be a {type(value).__name__}")
    return value


def _checked_metadata(what: str, value: object) -> bytes:
    if not isinstance(value, dict):
        raise WrongType(f"{what} must be a dict, not {type(value).__name__}")
    data = PLAIN.encode(value, what)
    if len(data) > INLINE_BYTES_MAX:
        raise TooLarge(f"{what} has {len(data)} bytes, and the limit is {INLINE_BYTES_MAX}; pass more as an argument")
    return data


_CHECKS: Final[dict[str, Any]] = {
    "id": options.checked_name,
    "delay": options.checked_duration,
    "at": options.checked_time,
    "key": options.checked_name,
    "replace": options.checked_flag,
    "priority": options.checked_integer,
    "queue": lambda _, value: options.checked_queue(value),
    "transaction": _checked_transaction,
    "metadata": _checked_metadata,
}


class Clock:
    """The time of day in nanoseconds, made to rise with every reading, so that one process's jobs keep their order."""

    def __init__(self) -> None:
        self._last = 0
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self.process = os.urandom(4).hex()

    def read(self) -> int:
        with self._lock:
            self._last = now = max(time.time_ns(), self._last + 1)
        return now


CLOCK: Final = Clock()


class NewJob(NamedTuple):
    """A job that is ready to be stored. The write requires that no job has its id."""

    queue: str
    id: str
    write: Write


class Template:
    """A function and options, from which jobs are made.

    Args:
        function: a job function, or the spec that stands for one which is only known by name.
        value_bytes_max: the store's limit.
    Raises: WrongType, InvalidInput.
    """

    def __init__(self, function: Function | JobSpec, chosen: Options, value_bytes_max: int) -> None:
        if chosen.replace and not chosen.key:
            raise InvalidInput("replace=True needs a key, which says which jobs are replaced")
        self.signature: Signature = UNTYPED
        if isinstance(function, JobSpec):
            self._spec = function
        else:
            self._spec, self.signature = required_spec(function), signature_of(function)
        self._options = chosen
        self._keys = QueueKeys(chosen.queue or self._spec.queue)
        self._value_bytes_max = value_bytes_max

    @property
    def result_signature(self) -> Signature | None:
        """The converter of the result, if it is known. A chosen id may belong to a job of another function."""
        return None if self.signature is UNTYPED or self._options.id else self.signature

    def make(self, args: Sequence[Any], kwargs: Mapping[str, Any], parent: Parent | None = None) -> NewJob:
        """Raises: WrongType, TooLarge."""
        spec, chosen = self._spec, self._options
        arguments = self.signature.encode_arguments(args, kwargs)
        check_size(arguments, f"the arguments of {spec.name} have", self._value_bytes_max)
        now, is_large = CLOCK.read(), len(arguments) > INLINE_BYTES_MAX
        job_id = chosen.id or f"{now:016x}{CLOCK.process}"
        record = JobRecord(
            FORMAT,
            spec.name,
            created=now,
            queued=now,
            arguments=b"" if is_large else arguments,
            keep=spec.keep,
            priority=spec.priority if chosen.priority is None else chosen.priority,
            key=chosen.key,
            replace=chosen.replace,
            metadata=chosen.metadata,
            parent=parent,
            due=time.time_ns() + chosen.delay if chosen.delay else chosen.at,
            has_data=is_large,
            reserve=RESERVE,
        )
        others = ((self._keys.data(job_id, record).arguments, arguments),) if is_large else ()
        write = Write(self._keys.jobs + job_id, None, records.encode(record), record, others)
        return NewJob(self._keys.queue, job_id, write)


def check_size(data: bytes, subject: str, value_bytes_max: int, header_bytes: int = 0) -> None:
    """Raise TooLarge if the store would not take a value. `subject` begins the message, and ends with its verb."""
    if len(data) + header_bytes > value_bytes_max:
        raise TooLarge(
            f"{subject} {len(data) + header_bytes:,} bytes, and value_bytes_max is {value_bytes_max:,}; "
            "put the data in a file or a database, and pass its name instead"
        )
