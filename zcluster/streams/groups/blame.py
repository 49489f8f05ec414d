"""The evidence on whether an uncommitted batch is its records' fault.

    the batch ended with                                it counts as an attempt
    an exception of the handler, or no commit           yes, unless the cluster does not answer either
    a cancellation, or a Timeout of zcluster            from the second time on: one shutdown or election is no fault
    an outage, a full cluster, Ctrl-C                   no
    the end of the lease                                if the member's process has died, or cannot be seen from here

`member` gathers the evidence, and `partition` stores the verdict.
"""

from __future__ import annotations

import time
import weakref
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from zcluster import platform
from zcluster.client.lookup import random_number
from zcluster.errors import Busy, Error, NoQuorum, Timeout, Unknown
from zcluster.system import process

ERROR_CHARACTERS_MAX: Final = 300
CAUSES_MAX: Final = 16
NOT_COMMITTED: Final = "the consumer asked for the next batch without committing this one"


class Cause(Enum):
    """The reason why a batch was not committed."""

    HANDLER = auto()
    TIMEOUT = auto()
    CLUSTER = auto()
    INTERRUPT = auto()


def cause_of(error: BaseException | None, depth: int = CAUSES_MAX) -> Cause:
    """Classify an exception. One that was raised `from` an outage, or that groups only outages, is an outage too."""
    if isinstance(error, NoQuorum | Unknown | Busy):
        return Cause.CLUSTER
    if isinstance(error, KeyboardInterrupt | GeneratorExit) or (isinstance(error, SystemExit) and not error.code):
        return Cause.INTERRUPT
    if error is None or not depth:
        return Cause.HANDLER
    if isinstance(error, BaseExceptionGroup):
        return min((cause_of(part, depth - 1) for part in error.exceptions), key=lambda cause: cause.value)
    if isinstance(error, Timeout) or not isinstance(error, Exception | SystemExit):
        return Cause.TIMEOUT
    return cause_of(error.__cause__, depth - 1)


def reason_of(error: BaseException | None) -> str:
    """Return a short text that can be stored."""
    if error is None:
        return NOT_COMMITTED
    try:
        text = f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception:  # the exception's own __str__ has failed
        text = type(error).__name__
    return text[:ERROR_CHARACTERS_MAX].encode(errors="backslashreplace").decode()


class Host:
    """One member's view of its machine: the time of day, and which members live.

    A lease cannot tell a dead member from one that is stopped or in a long call into C. The kernel can.

    Attributes:
        consumer: This member's name, `BOOT-NAMESPACE/PID:STARTTICKS/NUMBER`.
    """

    def __init__(self) -> None:
        self._machine, self._process = "", ""
        with suppress(OSError, Error):  # without /proc, only the members of this process can be seen
            self._process = process.owner_text()
            self._machine = f"{process.boot_id()[:8]}-{platform.pid_namespace()}"
        self.consumer = f"{self._machine}/{self._process}/{random_number():x}"
        _HOSTS[self.consumer] = self

    def is_alive(self, consumer: str) -> bool:
        """Whether the member of this name certainly exists. One that this process has dropped does not."""
        machine, _, rest = consumer.partition("/")
        owner = rest.partition("/")[0]
        if machine != self._machine:
            return False
        if owner == self._process or not machine:
            return consumer in _HOSTS
        pid = owner.partition(":")[0]
        stat = process.read_stat(int(pid)) if pid.isdecimal() else None
        return stat is not None and not stat.dead and owner == f"{pid}:{stat.start_ticks}"

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000


_HOSTS: Final[weakref.WeakValueDictionary[str, Host]] = weakref.WeakValueDictionary()
