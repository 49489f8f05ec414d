"""The keys of services in the store. All are temporary: bound to their keeper's lease, or to a short ttl.

    zcluster/services/replicas/KEEPER   ServiceRecord; changes only when callers must know
                      figures/KEEPER    ServiceFigures
                      waiting/NAME/ID   the number of calls that wait in one process, as decimal text. For calls within
                                        a retired release, ID begins with its program and a slash

During a deploy a service has several keepers, and that of a killed program lingers until its lease ends. `current`
chooses among them. Values are JSON objects, so that a release can add fields.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, Literal, TypeVar
from urllib.parse import quote

import msgspec

T = TypeVar("T")

ROOT: Final = "zcluster/services/"
REPLICAS: Final = f"{ROOT}replicas/"
FIGURES: Final = f"{ROOT}figures/"
LATENCY_MS: Final = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 60_000)


def waiting_prefix(name: str) -> str:
    return f"{ROOT}waiting/{quote(name, safe='')}/"


class Interface(msgspec.Struct, frozen=True):
    """The facts about a service that its callers need. The options are those of `service`.

    Attributes:
        windows: for each method, the most unanswered calls that one process sends to one replica; 0 means any number.
        takes_shell_arguments: false for older replicas, whose methods would get the wrappers of `zcluster call`.
        takes_context: false for older replicas, which do not read a `CallContext`.
    """

    windows: dict[str, int]
    retries: int
    balance: str
    max_calls: int
    takes_shell_arguments: bool = False
    takes_context: bool = False


class ServiceRecord(msgspec.Struct, frozen=True, kw_only=True):
    """One keeper's replicas.

    Attributes:
        program: the same for all keepers of one run of the module, its *release*.
        state: "trial" until the deploy is committed, and "draining" once the replicas take no new calls.
        serves_own: although it is draining, the replicas still take the calls of their own release.
        rank: higher than that of every record which existed when the keeper took over.
        replicas: the addresses of those that take calls.
        problem: why the latest replica could not start, until one has.
    """

    name: str
    module: str
    program: str
    keeper: str
    state: Literal["trial", "serving", "draining"]
    rank: int
    interface: Interface
    replicas: tuple[str, ...] = ()
    problem: str = ""
    serves_own: bool = False

    def is_own(self, program: str) -> bool:
        """Return whether it serves a caller because that is a replica of the same release."""
        return self.program == program and (self.state != "draining" or self.serves_own)


class Counts(msgspec.Struct, frozen=True):
    """Answered calls. `latency` counts them by the buckets of LATENCY_MS, from arrival in the replica to the answer."""

    errors: int = 0
    latency: tuple[int, ...] = (0,) * (len(LATENCY_MS) + 1)
    latency_sum_ns: int = 0

    @property
    def calls(self) -> int:
        return sum(self.latency)

    def __add__(self, other: Counts) -> Counts:
        latency = tuple(map(sum, zip(self.latency, other.latency, strict=True)))
        return Counts(self.errors + other.errors, latency, self.latency_sum_ns + other.latency_sum_ns)


class ServiceFigures(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a keeper's state that only `overview` needs; see `ServiceInfo`."""

    keeper: str
    replicas_min: int
    replicas_max: int
    starting: int = 0
    pids: tuple[int, ...] = ()
    load: int = 0
    restarts: int = 0
    counts: Counts = Counts()
    problem: str = ""


def decode_all(values: Iterable[bytes], kind: type[T]) -> Iterator[T]:
    """Yield the records among some values. Any other value under these keys is not zcluster's, and is skipped."""
    for value in values:
        with suppress(msgspec.DecodeError, UnicodeDecodeError):
            yield msgspec.json.decode(value, type=kind)


def current(records: Iterable[ServiceRecord], name: str, program: str = "") -> ServiceRecord | None:
    """Return the record that calls of a service follow.

    Args:
        program: that of the caller, if it is a replica. The replicas of a release call one another, from the
            constructors in a deploy to the last calls after the next deploy.
    """

    def preference(record: ServiceRecord) -> tuple[bool, bool, int]:
        return record.is_own(program), record.state != "trial", record.rank

    return max((record for record in records if record.name == name), key=preference, default=None)
