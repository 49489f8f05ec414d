"""The decorator `zcluster.consumer`. It only attaches a declaration; `consumer_part` runs the members."""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, TypeVar

from zcluster.apps.parts import Declaration, Host, Kind, Part, declare
from zcluster.base.signatures import read_signature
from zcluster.errors import InvalidInput, WrongType
from zcluster.jobs.options import Duration, checked_limit
from zcluster.streams.arguments import checked_name, checked_number
from zcluster.streams.groups.handle import check_options, checked_linger, checked_pause
from zcluster.streams.groups.member import Options, Retry

F = TypeVar("F", bound=Callable[[Any], object])


@dataclass(frozen=True)
class Consumer(Declaration):
    """The checked arguments of `consumer`. `timeout` is in nanoseconds, and 0 means none."""

    kind: ClassVar[Kind] = "consumer"
    name: str
    stream: str
    group: str
    members: int
    timeout: int
    options: Options

    def part(self, target: Callable[..., object], host: Host) -> Part:
        from zcluster.apps.consumer_part import ConsumerPart  # a program that only imports the module needs none of it

        return ConsumerPart(self, target, host)


def consumer(
    stream: str,
    /,
    *,
    group: str,
    partitions: int | None = None,
    members: int = 1,
    attempts: int = 3,
    dead_letters: str | None = None,
    batch_size: int = 256,
    ttl: float = 10,
    timeout: Duration | None = None,
    backoff: Duration | None = None,
    backoff_max: Duration | None = None,
    linger: Duration = 0,
    linger_bytes: int | None = 32 << 20,
    retry: Retry = "single",
) -> Callable[[F], F]:
    """Mark a function, or an `async def`, to be called with each batch of a consumer group. `zcluster deploy` runs it.

    A return commits the batch, unless the function has used `batch.transaction()`. An exception uses up an attempt.
    The function can still be called directly. See docs/streams.md.

    A commit or a transaction with `through=record` takes effect at once, and several may follow each other. From the
    first one on, the function's returns commit nothing. The records come again, and use no attempt; after `attempts`
    such returns in a row, the partition is shown as blocked. A new deploy starts afresh, except for a return from
    inside a loop over the batch.

    Without `through`, these rules hold for any loop, also over a copy, and for threads and `asyncio.gather`:

    * `batch.commit()` takes effect when the function returns. To commit before work that must not be repeated, begin
      with an empty transaction.
    * One transaction commits the whole batch, exactly once. For several records, the return costs one more write.
    * A transaction may be meant for a part of the batch, if the function has read records before it, or only some
      inside it. If the function then fails or dies, the partition stops; see `Group.resume`.
    * The same holds from a second transaction on. The group then warns, and gets single records until the next deploy.
    * If the second transaction begins before the first is sent, both raise InvalidInput and write nothing. Single
      records follow in the same way. For a single record, that uses up an attempt.
    * A transaction of a thread or task that has outlived the function raises InvalidInput, and stops the partition.
    * If the function catches the error of a transaction, the batch has failed, unless a later transaction or `commit()`
      succeeds. A transaction that may be meant for a part makes up only for a Conflict.

    Args:
        group: the name under which the progress is stored.
        members: the number of processes. It cannot exceed `partitions`.
        timeout: the seconds, or the timedelta, after which a batch is interrupted and uses up an attempt.
        partitions, attempts, dead_letters, batch_size, ttl, backoff, backoff_max, linger, linger_bytes, retry: see
            `Stream.group`.

    Raises:
        InvalidInput: A name or number is not valid, `members` exceeds `partitions`, or the function is a consumer
            already.
        WrongType: An option has an unsuitable type, or the decorated object is a generator or not a function of one
            argument.
    """
    pauses = checked_pause(backoff, "backoff"), checked_pause(backoff_max, "backoff_max")
    linger_s = checked_linger(linger)
    options = Options(partitions, attempts, dead_letters, batch_size, ttl, *pauses, linger_s, retry, linger_bytes)
    check_options(options, checked_name(stream))
    checked_name(group, "the name of a group")
    if checked_number(members, "members", 1) > (partitions or 1):
        raise InvalidInput(f"each member needs a partition, so members={members} needs partitions={members} or more")
    declaration = Consumer(f"{stream}/{group}", stream, group, members, checked_limit("timeout", timeout), options)
    return partial(_decorate, declaration)


def _decorate[F: Callable[[Any], object]](declaration: Consumer, function: F) -> F:
    if not inspect.isfunction(function):
        raise WrongType(f"zcluster.consumer decorates a function, not {function!r}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise WrongType(f"{function.__name__} is a generator, so a call would not run it; remove its `yield`")
    try:
        read_signature(function, follow_wrapped=False).bind(None)
    except TypeError as error:
        raise WrongType(f"zcluster.consumer calls {function.__name__} with one argument, a batch: {error}") from None
    return declare(function, declaration)
