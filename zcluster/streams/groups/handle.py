"""The parts of groups and batches that never wait, and so are the same for threads and event loops."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from typing import Any, ClassVar, Final, Generic, TypeVar, overload

from zcluster.client.kv.lease import ttl_ms
from zcluster.client.requests import timeout_ns
from zcluster.coordination.steps import Steps
from zcluster.errors import Closed, InvalidInput, WrongType
from zcluster.streams.arguments import checked_name, checked_number, checked_start
from zcluster.streams.groups.admin import SeekTarget
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.member import Commit, Delivery, Member, Options
from zcluster.streams.groups.rest import Bell
from zcluster.streams.handle import BaseStream
from zcluster.streams.records import Record
from zcluster.transport import liveness

G = TypeVar("G")
PARTITIONS_MAX: Final = 256


def check_options(options: Options, stream: str) -> None:
    """Check the options of a group of this stream. Raises: WrongType, InvalidInput."""
    if options.partitions is not None and checked_number(options.partitions, "partitions", 1) > PARTITIONS_MAX:
        raise InvalidInput(f"a group has at most {PARTITIONS_MAX} partitions, not {options.partitions}")
    checked_number(options.attempts, "attempts", 1)
    checked_number(options.batch_size, "batch_size", 1)
    ttl_ms(options.ttl)
    if options.dead_letters is not None and checked_name(options.dead_letters, "dead_letters") == stream:
        raise InvalidInput(f"dead_letters must be another stream than {stream!r}, or a bad record would never leave")


def checked_target(target: SeekTarget) -> SeekTarget:
    """Check the argument of `seek`. Raises: WrongType, InvalidInput."""
    if isinstance(target, str) and target in ("start", "end"):
        return target
    if isinstance(target, datetime):
        return checked_start(target) or target
    if isinstance(target, int):
        return checked_number(target, "an offset")
    error = InvalidInput if isinstance(target, str) else WrongType
    raise error(f'seek takes an offset, a datetime, "start" or "end", not {target!r}')


class BaseBatch(Sequence[Record], Generic[G]):
    """The records of a `Batch` or an `AsyncBatch`."""

    def __init__(self, group: G, member: Member, delivery: Delivery) -> None:
        self._group = group
        self._member = member
        self._delivery = delivery

    @property
    def partition(self) -> int:
        """The number of the partition that the records belong to."""
        return self._delivery.partition.number

    @property
    def attempt(self) -> int:
        """1 at first, and one more for each attempt that has failed."""
        return self._delivery.attempt

    @overload
    def __getitem__(self, index: int) -> Record: ...
    @overload
    def __getitem__(self, index: slice) -> list[Record]: ...
    def __getitem__(self, index: int | slice) -> Record | list[Record]:
        return self._delivery.records[index]

    def __len__(self) -> int:
        return len(self._delivery.records)

    def __iter__(self) -> Iterator[Record]:
        return iter(self._delivery.records)

    @contextmanager
    def _committing(self, timeout: float) -> Iterator[Commit]:
        """Begin a commit, and remember why it fails. The batch stays outstanding, so the consumer may try another."""
        timeout_ns(timeout)
        commit = self._member.begin(self._delivery)
        try:
            yield commit
        except BaseException as error:
            self._delivery.error = error
            raise

    def __reduce__(self) -> tuple[Any, ...]:
        raise WrongType("a batch belongs to the member that received it; pass list(batch), and commit in that member")

    def __repr__(self) -> str:
        offsets = f"offsets {self[0].offset} to {self[-1].offset}"
        return f"<{type(self).__name__} of {len(self)} records of partition {self.partition}, {offsets}>"


class BaseGroup:
    """The state of a `Group` or an `AsyncGroup`.

    Attributes:
        name: The group's name.
    """

    _bell_type: ClassVar[type[Bell]]

    def __init__(self, stream: BaseStream, name: str, options: Options) -> None:
        self.name = checked_name(name, "the name of a group")
        check_options(options, stream.name)
        self._stream = stream
        self._keys = Keys(stream.name, self.name)
        self._options = options
        self._stopped = False
        self._reset()

    def _reset(self) -> None:
        """Set up the state that a forked child must not share with its parent."""
        self._forks = liveness.forks
        self._member = Member(self._stream.client, self._keys, self._options, bell=self._bell_type())
        self._watched_rests = 0  # the member's count when the watcher of slow batches started

    def _own_member(self) -> Member:
        if self._forks != liveness.forks:
            self._reset()
        return self._member

    def stop(self) -> None:
        """End the iteration after the current batch, which can still be committed. Safe in a signal handler."""
        self._stopped = True
        if self._forks == liveness.forks:
            self._member.bell.ring()

    def _is_stopped(self) -> bool:
        return self._stopped

    def _stopped_error(self) -> Closed:
        return Closed(f"this member of {self._keys} is closed; open another with stream.group()")

    def _reopen(self) -> Steps[None]:
        self._stopped = False
        return self._own_member().open()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._stream, self.name, self._options)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} of stream {self._stream.name!r}>"
