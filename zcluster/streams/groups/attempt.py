"""One call of a deployed consumer's function, and what its commits and transactions mean.

A commit or a transaction with `through` names its records. It takes effect at once and for good, and the function's
returns then commit nothing, also in later calls. Without `through`, these rules hold:

  * `commit()` takes effect when the function returns.
  * The first transaction commits the batch as *unconfirmed*, until the function returns. It is for the whole batch if
    that has one record, or if the function has read records only inside transactions, and this one all or none.
  * Any other may be meant for a part, so its records are *doubted*, as they are from a second transaction on. If the
    function then fails, they can neither come again nor count as processed, so the partition stops.
  * After a second transaction, the group gets single records until the next deploy.
  * A transaction that begins after the return is refused. That error may go unseen, so the partition stops.

    WHOLE --a second transaction--> DIVIDED --the first was applied--> SHARED
                                            '-it was not-------------> REFUSED

The recipes run one at a time, under the lock of the group's handle. The other methods are for any thread.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final

from msgspec.structs import replace

from zcluster.client.kv.transaction import amend_put
from zcluster.client.steps import Steps
from zcluster.errors import Conflict, InvalidInput
from zcluster.machines.streams.records import Record
from zcluster.streams.groups.blame import Cause, cause_of, reason_of
from zcluster.streams.groups.layout import encode
from zcluster.streams.groups.member import Commit, Delivery
from zcluster.streams.groups.unconfirmed import in_doubt

REFUSAL: Final = (
    "batch.transaction() commits the whole batch, so it cannot be in a loop over the batch or overlap with another. "
    "This one has written nothing, and the records come again one at a time. Put all writes into one transaction"
)


class State(Enum):
    WHOLE = auto()
    """One transaction, or the function's return, commits the batch."""
    DIVIDED = auto()
    """The function uses several transactions, and the store does not know that yet."""
    SHARED = auto()
    """The batch is committed, and further transactions only apply their writes."""
    REFUSED = auto()
    """No further transaction is applied, and the records come again."""


class Attempt:
    """The caller runs the function, reports its end with `close`, and then carries out `settle`."""

    def __init__(self, delivery: Delivery) -> None:
        self._delivery = delivery
        self._member = delivery.member
        self._state = State.WHOLE
        self._lock = threading.Lock()
        self._transactions = 0
        self._open_transactions = 0
        self._is_closed = False
        self._has_late_transaction = False
        self._has_named_records = False  # the latest commit had `through`
        self._has_requested_commit = False
        self._is_doubted = False
        self._has_read_outside = False  # of transactions
        self._has_looped = False  # in the latest transaction
        self._indexed: set[int] = set()  # the offsets that it has read by index or slice
        self._failure: BaseException | None = None  # of the function
        self._transaction_error: BaseException | None = None  # which the function may have caught

    @property
    def is_committed(self) -> bool:
        return self._delivery.committed

    @property
    def commits_all(self) -> bool:
        """Whether the function has succeeded, and commits the whole batch without having named its last record."""
        is_left = self._has_named_records or self._delivery.is_put_off or self._state is State.REFUSED
        return self.error is None and not is_left

    @property
    def error(self) -> BaseException | None:
        """Why the attempt has failed, or None."""
        return self._failure if self.is_committed else self._delivery.error

    # -- while the function runs --------------------------------------------------------------------------------------
    def note_reading(self, indexed: list[Record]) -> None:
        """Note that the function reads these records by index, or without any, that it begins a loop over the batch."""
        self._has_read_outside |= not self._open_transactions
        self._has_looped |= not indexed
        self._indexed.update(record.offset for record in indexed)

    def request_commit(self) -> None:
        """Let the function's return commit the batch, even though its last transaction has failed."""
        if not self._is_closed:
            self._delivery.error = None
            self._has_named_records &= self.is_committed
            self._has_requested_commit = True
            if not self.is_committed or self._transaction_cause() is Cause.HANDLER:
                self._transaction_error = None

    @contextmanager
    def transacting(self, *, names_records: bool) -> Iterator[None]:
        """Surround one transaction, from before `begin` until after `finish`."""
        with self._lock:
            if self._is_closed and self._failure is None and not self._has_late_transaction:
                self._has_late_transaction = True
                self._member.unconfirmed.report_late_transaction(self._delivery)
            self.check_running()
            if self._has_named_records and self.is_committed:
                self._state = State.SHARED
                self._delivery.is_shared = True
            elif self._open_transactions or self.is_committed:
                self.divide()
            self._transactions += not names_records
            self._open_transactions += 1
            self._has_looped = False
            self._indexed = set()
        try:
            yield
        except BaseException as error:
            if not self._is_closed:
                self._delivery.error = error
                if self._transaction_cause() is Cause.HANDLER and not isinstance(error, Conflict):
                    self._transaction_error = error
            raise
        finally:
            with self._lock:
                self._open_transactions -= 1

    def check_running(self) -> None:
        """Raise InvalidInput in a thread or task that has outlived the function."""
        if self._is_closed:
            raise InvalidInput(
                "the consumer's function has ended, so its batch takes no more transactions; let the function wait "
                "for its threads and tasks"
            )

    def divide(self) -> None:
        """Note that no single transaction of this function stands for the whole batch."""
        if self._state is State.WHOLE:
            self._state = State.DIVIDED

    def begin(self, through: int | None) -> Steps[Commit]:
        """Start a transaction. `through` is the offset of the last record that it commits, if that is named."""
        yield from self._admit()
        delivery = self._delivery
        if through is not None:
            yield from self._member.note_naming()
            return self._member.begin_through(delivery, through)
        if self._state is State.SHARED:
            return self._member.begin(delivery, delivery.partition.position)
        if len(delivery.records) > 1:  # a transaction on a single record cannot have left another out
            delivery.target = in_doubt(delivery.target, delivery)
        return self._member.begin(delivery)

    def finish(self, commit: Commit, timeout: float, *, has_left_loop: bool = False) -> Steps[None]:
        """Send a transaction, unless the function has done so. `has_left_loop`: its latest loop has records left."""
        yield from self._admit()
        if self._state is State.SHARED:
            yield from self._member.send(self._delivery, commit, timeout)
        else:
            has_read_all_or_none = self._has_looped or len(self._indexed) in (0, len(self._delivery.records))
            is_for_all = has_read_all_or_none and not has_left_loop and not self._has_read_outside
            if commit.position.doubted and is_for_all and not commit.receipt.done:
                commit = commit._replace(position=replace(commit.position, doubted=0))
                key = self._member.keys.position(self._delivery.partition.number)
                amend_put(commit.transaction, key, encode(commit.position))
            self._is_doubted = bool(commit.position.doubted) and not is_for_all
            yield from self._member.finish(self._delivery, commit, timeout)
            self._has_named_records = commit.through is not None
        if self._has_named_records and not self._transactions:
            self._transaction_error = None  # it concerned records that this commit has covered
        if not self._is_closed:
            self._delivery.error = None

    def _admit(self) -> Steps[None]:
        """Raise InvalidInput unless a transaction may go on."""
        self.check_running()
        yield from self._store_division()
        if self._state is State.REFUSED:
            raise InvalidInput(REFUSAL)

    def _store_division(self) -> Steps[None]:
        if self._state is State.DIVIDED:
            yield from self._member.divide(self._delivery)
            self._is_doubted = self.is_committed
            self._has_named_records &= not self.is_committed
            self._state = State.SHARED if self.is_committed else State.REFUSED

    # -- afterwards ---------------------------------------------------------------------------------------------------
    def close(self, error: BaseException | None) -> None:
        """Note that the function has returned, or that the attempt has failed with `error`."""
        with self._lock:
            self._is_closed = True
            if error is None and self._open_transactions:
                error = InvalidInput("the function has returned during a transaction; wait for its threads and tasks")
        if error is not None:
            self._failure = self._delivery.error = error

    def put_off(self) -> None:
        """Let the function's return commit nothing, if it has neither committed nor failed."""
        if self.commits_all and not self._has_requested_commit and not self._transactions:
            self._delivery.is_put_off = True

    def settle(self, timeout: float) -> Steps[None]:
        """Commit or confirm the batch if that is due, or stop its partition. After an outage, call it again."""
        delivery = self._delivery
        yield from self._store_division()
        if delivery.error is None and self._state is State.REFUSED:
            delivery.error = InvalidInput(REFUSAL)
        if self._has_named_records or delivery.is_put_off:
            return
        if not delivery.committed and delivery.error is None:
            delivery.target = delivery.target.confirmed()
            yield from self._member.finish(delivery, self._member.begin(delivery), timeout)
        if delivery.committed:
            yield from self._member.unconfirmed.confirm(delivery, self._reason_to_stop())

    def _transaction_cause(self) -> Cause:
        return cause_of(self._transaction_error, has_adapter=self._member.has_adapter)

    def _reason_to_stop(self) -> str:
        """Return why a committed batch may have unhandled records, or an empty string."""
        error = self._failure or self._delivery.error or self._transaction_error
        return reason_of(error) if self._is_doubted and error is not None else ""
