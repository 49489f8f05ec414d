"""The parts of groups and batches that never wait, and so are the same for threads and event loops."""

import operator
import weakref
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from types import EllipsisType
from typing import Any, ClassVar, Final, get_args, overload

from msgspec.structs import replace

from zcluster.base.text.notices import notify_once
from zcluster.client.kv.lease import ttl_ms
from zcluster.client.requests import timeout_ns
from zcluster.client.steps import CALL_S, Steps
from zcluster.errors import Closed, InvalidInput, LeaseExpired, Timeout, WrongType
from zcluster.machines.streams.records import Record
from zcluster.streams.arguments import checked_name, checked_number, checked_start
from zcluster.streams.groups.admin import SeekTarget
from zcluster.streams.groups.attempt import Attempt
from zcluster.streams.groups.blame import Cause, cause_of
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.member import Commit, Delivery, Member, Options, Retry
from zcluster.streams.groups.notices import AnyWakeup
from zcluster.streams.groups.replay import Replayed, Replayer
from zcluster.streams.groups.replaying import ReplayingMember
from zcluster.streams.groups.warnings import NOT_REACHED
from zcluster.streams.handle import BaseStream
from zcluster.transport import liveness

PARTITIONS_MAX: Final = 256
PAUSE_S_MAX: Final = 86_400
ALREADY_KEPT: Final = (
    "records of this batch were committed by a block that then raised an exception. This transaction has written "
    "nothing; continue with the next batch"
)
type Through = Record | EllipsisType
"""The last record of a commit, or `...` for all. None is refused: a variable for the last record may hold it."""


def check_options(options: Options, stream: str) -> None:
    """Check the options of a group of this stream.

    Raises:
        WrongType: A count is not a whole number, or `dead_letters` is not a string.
        InvalidInput: A number is out of range, `backoff_max` is below `backoff`, `retry` is unknown, or `dead_letters`
            is not the name of another stream.
    """
    if options.partitions is not None and checked_number(options.partitions, "partitions", 1) > PARTITIONS_MAX:
        raise InvalidInput(f"a group has at most {PARTITIONS_MAX} partitions, not {options.partitions}")
    checked_number(options.attempts, "attempts", 1)
    checked_number(options.batch_size, "batch_size", 1)
    if options.linger_bytes is not None:
        checked_number(options.linger_bytes, "linger_bytes", 1)
    ttl_ms(options.ttl)
    if options.retry not in get_args(Retry.__value__):
        raise InvalidInput(f'retry must be "single" or "split", not {options.retry!r}; `attempts` limits the failures')
    if options.backoff is not None and options.backoff_max is not None and options.backoff_max < options.backoff:
        raise InvalidInput("backoff_max must be at least backoff, which is the first pause")
    if options.dead_letters is not None and checked_name(options.dead_letters, "dead_letters") == stream:
        raise InvalidInput(f"dead_letters must be another stream than {stream!r}, or a bad record would never leave")


def checked_pause(value: object, what: str) -> float | None:
    """Convert `backoff` or `backoff_max` to seconds.

    Raises:
        WrongType: The value is neither a number, a timedelta nor None.
        InvalidInput: The pause is not above 0, or exceeds PAUSE_S_MAX.
    """
    if value is None:
        return None
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise WrongType(f"{what} must be seconds or a timedelta, not {type(value).__name__}")
    if not 0 < value <= PAUSE_S_MAX:
        raise InvalidInput(f"{what} must be more than 0 and at most {PAUSE_S_MAX} seconds, not {value}")
    return float(value)


def checked_linger(value: object) -> float:
    """Convert `linger` to seconds. It raises as `checked_pause` does, but accepts 0."""
    if value in (0, timedelta(0)) and not isinstance(value, bool):
        return 0
    try:
        return checked_pause(value, "linger") or 0
    except InvalidInput:
        raise InvalidInput(f"linger must be from 0 to {PAUSE_S_MAX} seconds, not {value}") from None


def checked_target(target: SeekTarget) -> SeekTarget:
    """Check the argument of `seek`.

    Raises:
        WrongType: The target is neither an offset, a datetime nor a string.
        InvalidInput: The offset or time is out of range, or the string is neither "start" nor "end".
    """
    if isinstance(target, str) and target in ("start", "end"):
        return target
    if isinstance(target, datetime):
        return checked_start(target) or target
    if isinstance(target, int):
        return checked_number(target, "an offset")
    error = InvalidInput if isinstance(target, str) else WrongType
    raise error(f'seek takes an offset, a datetime, "start" or "end", not {target!r}')


class _Loop:
    """One iteration over a batch. The iterator is held weakly, so a loop that was left by `break` has ended."""

    def __init__(self, records: list[Record]) -> None:
        self.is_finished = False
        self._records = iter(records)

    def begin(self) -> Iterator[Record]:
        iterator = self._iterate()
        self._iterator = weakref.ref(iterator)
        return iterator

    def _iterate(self) -> Generator[Record]:
        yield from self._records
        self.is_finished = True

    @property
    def is_running(self) -> bool:
        return bool(getattr(self._iterator(), "gi_suspended", False))

    @property
    def left(self) -> int:
        """The number of records that the loop has not reached."""
        return operator.length_hint(self._records)

    @property
    def has_records_left(self) -> bool:
        return self.is_running and self.left > 0


class BaseBatch[G](Sequence[Record]):
    """The records of a `Batch` or an `AsyncBatch`."""

    def __init__(self, group: G, delivery: Delivery) -> None:
        self._group = group
        self._member = delivery.member
        self._delivery = delivery
        self._records = self._stored = delivery.records
        if self._member.is_replay:
            self._records = [replace(record, offset=-1 - record.offset) for record in delivery.records]
        self._loop: _Loop | None = None  # the latest one
        self._loop_around: _Loop | None = None  # had records left when the latest transaction began
        self._indexed = 0  # the records that were read by index or slice since that loop began
        self._unwritten: set[int] = set()  # the `through` of transactions that are open, refused or ended by an outage
        self._unanswered: Record | None = None  # the `through` of a commit that has failed
        self._repeatable: int | None = None  # the last offset of an applied transaction whose block has then raised
        self._kept_through = -1  # the same offset, which only a successful repeat resets
        self._has_expired = False  # a transaction has named a record up to that offset, so no other may follow
        self._is_refused = False
        self._attempt: Attempt | None = None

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
        found = self._records[index]
        if self._attempt is not None and found != []:
            self._attempt.note_reading(found if isinstance(found, list) else [found])
        self._indexed += len(found) if isinstance(found, list) else 1
        return found

    def __len__(self) -> int:
        return len(self._records)

    def __iter__(self) -> Iterator[Record]:
        self._indexed = 0
        if self._attempt is not None:
            self._attempt.note_reading([])
        self._loop = _Loop(self._records)
        return self._loop.begin()

    def _offset_of(self, through: object) -> int:
        """Return the offset under which the member knows one of this batch's records.

        Raises:
            WrongType: `through` is not a record.
            InvalidInput: It is not in this batch.
        """
        if through is None:
            advice = "do not commit"
            if self._attempt is not None:
                advice = "raise an exception, because a return may commit the whole batch"
            raise WrongType(f"through is None, so nothing was committed; if no record is handled, {advice}")
        if not isinstance(through, Record):
            raise WrongType(f"through must be a record of the batch, such as batch[-1], not {type(through).__name__}")
        offset = through.offset
        if self._member.is_replay:
            offset = -1 - offset
        index = bisect_left(self._stored, offset, key=operator.attrgetter("offset"))
        if self._records[index : index + 1] != [through]:
            raise InvalidInput(
                f"the record at offset {through.offset} is not in this batch; pass one of its own records as `through`"
            )
        return offset

    def _is_committed(self, offset: int) -> bool:
        return self._delivery.committed or offset < self._delivery.records[0].offset

    def _first_unwritten(self) -> int | None:
        return min((offset for offset in self._unwritten.copy() if not self._is_committed(offset)), default=None)

    def _check_skips_nothing(self, offset: int | None) -> None:
        """While transactions with `through` are unwritten, refuse every commit but the first of them."""
        first = self._first_unwritten()
        if first is None or first == offset:
            return
        if offset is not None:
            self._unwritten.add(offset)
            if offset < max(self._unwritten):
                raise InvalidInput(
                    "the transaction of a later record has begun, so this one has written nothing. If that one is "
                    "applied, this record does not come again. Pass records as `through` in their order"
                )
        raise InvalidInput(
            "an earlier transaction of this batch is open or may not have been applied, and this call would commit its "
            "records without its writes. Nothing was committed. Let the transactions follow each other; after a "
            "failure, repeat that transaction, or go on with the next batch"
        ) from self._delivery.error

    def _commit_through(self, through: Record, timeout: float) -> Steps[None]:
        """Commit up to a record. It is one recipe, so threads and tasks may commit at the same time."""
        timeout_ns(timeout)
        offset = self._offset_of(through)
        if self._is_committed(offset):
            return
        self._check_skips_nothing(None)
        earlier = self._unanswered
        if earlier is not None and earlier != through:  # it may have been applied, and only its repeat can tell
            yield from self._commit_through(earlier, timeout)
            if self._is_committed(offset):
                return
        self._unanswered = through
        try:
            if self._attempt is None:
                yield from self._member.finish(self._delivery, self._begin(through), timeout)
            else:
                yield from self._attempt.finish((yield from self._attempt.begin(offset)), timeout)
        except BaseException as error:
            self._delivery.error = error
            raise
        self._unanswered = None

    def _is_commit_due(self) -> bool:
        """Return whether `commit` has something to do. Inside a loop over the batch, it waits for the last record."""
        self._check_skips_nothing(None)
        if self._attempt is not None:
            self._attempt.request_commit()
            return False
        if self._delivery.committed:
            return False
        if self._loop is not None and self._loop.has_records_left:
            self._member.split(self._delivery)
            return False
        return True

    @contextmanager
    def _transacting(self, timeout: float, through: Through) -> Iterator[None]:
        """Surround a transaction, and remember why it fails. The batch stays outstanding, so another may follow."""
        timeout_ns(timeout)
        offset = None
        if through is not ...:
            offset = self._offset_of(through)
            if self._is_committed(offset):
                raise InvalidInput(
                    f"the record at offset {through.offset} is already committed, so this transaction has written "
                    "nothing, and the record does not come again. Pass records as `through` in their order"
                )
        self._check_skips_nothing(offset)
        is_repeat = offset in self._unwritten
        if offset is not None:
            self._unwritten.add(offset)
        self._loop_around = None
        if self._loop is not None and self._loop.has_records_left:
            self._loop_around = self._loop
        try:
            if self._attempt is None:
                yield
            else:
                with self._attempt.transacting(names_records=offset is not None):
                    yield
        except BaseException as error:
            if self._attempt is None and (offset is None or not self._is_committed(offset)):
                self._delivery.error = error
            is_outage = cause_of(error) is Cause.CLUSTER or isinstance(error, Timeout)
            if not is_outage and not is_repeat and offset == self._first_unwritten():
                self._unwritten -= {offset}  # the consumer may skip this record
            raise
        self._unwritten -= {offset}
        self._repeatable = None

    def _begin(self, through: Through) -> Commit:
        """Start the transaction of a consumer that is not deployed."""
        if through is ...:
            return self._member.begin(self._delivery)
        return self._member.begin_through(self._delivery, self._offset_of(through))

    def _begin_in(self, attempt: Attempt, through: Through) -> Steps[Commit]:
        if through is ...:
            return attempt.begin(None)
        return attempt.begin(self._offset_of(through))

    def _keep(self, commit: Commit, timeout: float) -> Steps[None]:
        """Note a transaction that its block has applied before it raised. The consumer may then repeat the block."""
        yield from self._finish(commit, timeout)
        last = self._stored[-1].offset if commit.through is None else commit.through
        if self._is_committed(last):
            self._repeatable = self._kept_through = last
            self._unwritten -= {last}
            self._delivery.is_excused = True

    def _kept_offset(self, through: Through) -> int | None:
        """Return a transaction's last offset if a block that `_keep` has noted has committed it, or else None."""
        if self._has_expired:
            raise LeaseExpired(ALREADY_KEPT)
        if self._kept_through < 0:
            return None
        if through is not ...:
            last = self._offset_of(through)
            return last if last <= self._kept_through else None
        if self._loop_around is not None:  # inside a loop, it may be meant for the next record
            self._repeatable = None
        return self._repeatable if self._repeatable == self._stored[-1].offset else None

    @contextmanager
    def _repeating(self, last: int) -> Iterator[Any]:
        """Provide a transaction that cannot apply, because its records have had their writes. Only a repeat passes."""
        yield self._member.begin_void(self._delivery)
        if last != self._repeatable:  # programs catch this type, and take the next batch
            self._has_expired = True
            raise LeaseExpired(ALREADY_KEPT)
        self._repeatable = self._delivery.error = None
        self._kept_through = -1
        self._delivery.is_excused = False

    def _finish(self, commit: Commit, timeout: float) -> Steps[None]:
        """Send a transaction, unless it would commit records that a loop around it has not reached."""
        self._check_skips_nothing(commit.through)
        loop = self._loop_around
        is_whole = commit.through is None
        is_inside_loop = is_whole and loop is not None and loop is self._loop and loop.is_running
        if self._attempt is not None:
            self._attempt.check_running()
            if is_inside_loop:
                self._attempt.divide()
            has_left_loop = self._loop is not None and self._loop.left > 0
            yield from self._attempt.finish(commit, timeout, has_left_loop=has_left_loop)
            return
        may_refuse = is_whole and not commit.is_applied
        if is_inside_loop and may_refuse:
            self._member.split(self._delivery)
            self._is_refused = True
        if self._is_refused and may_refuse:  # also at the last record, in case the consumer has caught the refusals
            raise InvalidInput(
                "batch.transaction() commits the whole batch, so it cannot be inside a loop over the batch. Nothing "
                "was written, and the records come again one at a time. Put the loop inside the transaction, pass "
                "through=record, or set batch_size=1"
            )
        yield from self._member.finish(self._delivery, commit, timeout)
        if is_whole:
            self._notify_of_unread()

    def _notify_of_unread(self) -> None:
        """Tell the user if the batch is committed although the latest loop over it has ended early."""
        if self._loop is None or self._indexed >= len(self):
            return
        left = min(self._loop.left, len(self._delivery.records))
        if left:
            notify_once(NOT_REACHED, group=self._member.keys, left=left, records=len(self))

    def __reduce__(self) -> tuple[Any, ...]:
        raise WrongType("a batch belongs to the member that received it; pass list(batch), and commit in that member")

    def __repr__(self) -> str:
        offsets = f"offsets {self._records[0].offset} to {self._records[-1].offset}"
        return f"<{type(self).__name__} of {len(self)} records of partition {self.partition}, {offsets}>"


class BaseGroup:
    """The state of a `Group` or an `AsyncGroup`.

    Attributes:
        name: The group's name.
    """

    _wakeup_type: ClassVar[type[AnyWakeup]]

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
        self._member: Member = ReplayingMember(
            self._stream.client, self._keys, self._options, wakeup=self._wakeup_type()
        )

    def _own_member(self) -> Member:
        """Return this process's member. In a forked child, first replace the inherited one with a new one."""
        if self._forks != liveness.forks:
            self._reset()
        return self._member

    def stop(self) -> None:
        """End the iteration after the current batch, which can still be committed. Safe in a signal handler."""
        self._stopped = True
        if self._forks == liveness.forks:
            self._member.wakeup.set()

    def _is_stopped(self) -> bool:
        return self._stopped

    def _stopped_error(self) -> Closed:
        return Closed(f"this member of {self._keys} is closed; open another with stream.group()")

    def _replay_dead(self, source: str | None, progress: Callable[[int], object] | None) -> Steps[Replayed]:
        if source is not None:
            checked_name(source, "source")
        return Replayer(self._stream.client, self._keys, progress).run(source, self._options.dead_letters)

    def _reopen(self) -> Steps[None]:
        """Undo `stop`, and return the steps that create the group if needed. This begins a `with` block."""
        self._stopped = False
        return self._own_member().open()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._stream, self.name, self._options)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} of stream {self._stream.name!r}>"


def begin_attempt(batch: BaseBatch[Any]) -> Attempt:
    """Put a batch under the rules for a deployed consumer, for one call of its function."""
    batch._attempt = Attempt(batch._delivery)
    return batch._attempt


def settle_attempt(batch: BaseBatch[Any]) -> Any:
    """Carry out `Attempt.settle`. The result for an `AsyncBatch` must be awaited."""
    assert batch._attempt is not None
    deploy, loop = batch._member.deploy, batch._loop
    # A new deploy may have the same function, which has not come to its first commit yet.
    if deploy.names_records or (deploy.follows_naming and loop is not None and not loop.is_finished):
        batch._attempt.put_off()
    if batch._attempt.commits_all:
        batch._notify_of_unread()
    return batch._group._run(batch._attempt.settle(CALL_S))


def join_deploy(group: BaseGroup, deploy_id: str, on_warnings: Callable[[list[str]], None]) -> str:
    """Make a group's member part of a deploy (see `Member`), and return its name in the group's keys."""
    member = group._own_member()
    member.deploy.id = deploy_id
    member.on_warnings = on_warnings
    member.lingers_past_timeouts = True
    return member.consumer
