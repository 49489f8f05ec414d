"""The evidence on whether an uncommitted batch is its records' fault.

    the batch ended with                                it counts as an attempt
    an exception of the handler, or no commit           yes, unless the cluster does not answer either
    a cancellation, or a Timeout of zcluster            from the second time on: one shutdown or election is no fault
    an outage, a full cluster, Ctrl-C                   no
    NotSupported, unless all data is in one cluster     no, and the group is shown as blocked
    the end of the lease                                if the member's process has died, or cannot be seen from here

`member` gathers the evidence, and `partition` stores the verdict.
"""

import os
import re
import time
import weakref
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from zcluster.client.lookup import random_number
from zcluster.errors import Busy, Error, NoQuorum, NotSupported, Timeout, Unknown
from zcluster.host import platform
from zcluster.host.platform import Life
from zcluster.system import process
from zcluster.transport import marks

ERROR_CHARACTERS_MAX: Final = 300
CAUSES_MAX: Final = 16
_CONSUMER: Final = re.compile(r"(?P<boot>[^/]*)-(?P<namespace>\d*)/(?P<pid>\d{1,9}):(?P<ticks>\d{1,20})/\w*")
NOT_COMMITTED: Final = "the consumer asked for the next batch without committing this one"


class Cause(Enum):
    """The reason why a batch was not committed."""

    HANDLER = auto()
    TIMEOUT = auto()
    UNSUPPORTED = auto()
    CLUSTER = auto()
    INTERRUPT = auto()


def cause_of(error: BaseException | None, depth: int = CAUSES_MAX, *, has_adapter: bool = False) -> Cause:
    """Classify an exception. One that was raised `from` an outage, or that groups only outages, is an outage too.

    Args:
        has_adapter: The keys or the streams are outside a cluster, in a system that may lack a call.
    """
    if isinstance(error, NoQuorum | Unknown | Busy):
        return Cause.CLUSTER
    if has_adapter and isinstance(error, NotSupported):
        return Cause.UNSUPPORTED
    if isinstance(error, KeyboardInterrupt | GeneratorExit) or (isinstance(error, SystemExit) and not error.code):
        return Cause.INTERRUPT
    if error is None or not depth:
        return Cause.HANDLER
    if isinstance(error, BaseExceptionGroup):
        causes = (cause_of(part, depth - 1, has_adapter=has_adapter) for part in error.exceptions)
        return min(causes, key=lambda cause: cause.value)
    if isinstance(error, Timeout) or not isinstance(error, Exception | SystemExit):
        return Cause.TIMEOUT
    return cause_of(error.__cause__, depth - 1, has_adapter=has_adapter)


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

    A lease cannot tell a dead member from one that is stopped or in a long call into C. The kernel can: by the
    process's id, or in another container by its mark in the cluster's directory (`transport.marks`).

    Attributes:
        consumer: This member's name, `BOOT-NAMESPACE/PID:STARTTICKS/NUMBER`.
    """

    _directory = ""

    def __init__(self, directory: str = "") -> None:
        self._directory = directory
        self._machine, self._process = "", ""
        with suppress(OSError, Error):  # without /proc, only the members of this process can be seen
            self._process = process.owner_text()
            self._machine = f"{process.boot_id()[:8]}-{platform.pid_namespace()}"
        self.consumer = f"{self._machine}/{self._process}/{random_number():x}"
        _HOSTS[self.consumer] = self

    @classmethod
    def of(cls, client: object) -> Host:
        """Return a host for a blocking or async client, whose store may be elsewhere than in a cluster."""
        spec = client.systems.store.spec if hasattr(client, "systems") else None
        return cls("" if spec is None else spec.directory)

    def show_life(self) -> None:
        """Let members in other containers see that this process lives."""
        if self._directory:
            marks.hold(self._directory)

    def is_alive(self, consumer: str) -> bool:
        """Whether the member of this name certainly exists. One that this process has dropped does not."""
        if consumer.rpartition("/")[0] == f"{self._machine}/{self._process}":
            return consumer in _HOSTS
        return self.life_of_process(consumer) is Life.ALIVE

    def life_of_process(self, consumer: str) -> Life:
        """Return what is proven about the process of the member of this name."""
        name = _CONSUMER.fullmatch(consumer)
        if name is None or name["boot"] != self._machine.rpartition("-")[0]:
            return Life.UNKNOWN
        pid, ticks, namespace = int(name["pid"]), int(name["ticks"]), name["namespace"]
        life = platform.life(pid, ticks, namespace)
        if life is not Life.UNKNOWN or not self._directory:
            return life
        mark = marks.path_of(self._directory, pid, ticks, namespace)
        return marks.life(mark) if os.path.exists(mark) else Life.UNKNOWN

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000


_HOSTS: Final[weakref.WeakValueDictionary[str, Host]] = weakref.WeakValueDictionary()
