"""Histories: the operations of the store's clients, with their answers and times.

A history is a text file of one JSON object a line, one for each operation:

    {"client": 0, "op": "cas", "key": "x", "expect": "1", "value": "2", "output": true, "call": 31, "return": 40,
     "status": "ok"}

    client   whole number; its operations may overlap
    op       put, get, delete, cas, append, increment, transact, list, count, delete_prefix
    value    what put stores, append and increment add (increment: a whole number), and cas stores (null: cas deletes)
    expect   of cas: what must be stored (null: the key must be absent)
    output   get: the value or null; cas: whether it was swapped; increment: the new number; all of these are required
             if `status` is "ok". append: the new value; delete: whether the key existed; both may be left out, or
             null
    call     ns on a monotonic clock common to all clients, taken before the operation was sent
    return   the same clock, after the answer; may be left out, or null, unless `status` is "ok"
    status   ok; fail: certainly no effect; unknown: takes effect at any time after `call`, or never
    revision of put: which change of the store it made; of get: which one made the value (0: there is none). May be left
             out; where it is given, `revisions` compares it

A transaction has no key and value of its own, but several operations that take effect together:

    {"client": 1, "op": "transact", "compare": [["stock", "5"], ["lock", null], ["price", 17]],
     "then": [{"op": "put", "key": "stock", "value": "4"}, {"op": "get", "key": "price", "output": "8"}], "else": [],
     "output": true, "call": 50, "return": 60, "status": "ok"}

    compare    [key, what must be stored (null: the key must be absent; a number: the value must be of this revision)]
    then, else which operations are applied, in order, if all comparisons hold, if not: put, get, delete, append and
               increment
    output     whether all comparisons held; the outputs of the branch that was applied stand in its operations

`list`, `count` and `delete_prefix` have a `prefix` in place of a key, and take effect on all its keys at one moment:

    {"client": 2, "op": "list", "prefix": "a/", "after": null, "limit": 10, "output": {"a/1": "x"}, "call": 70,
     "return": 80, "status": "ok"}

    after, limit   of list, optional: only keys after this one; at most this many
    output         list: the keys and their values; count: the number of keys; delete_prefix: the number of keys deleted

The lines may be in any order, and equal times count as concurrent. Keys and values are strings, and a number is stored
as its digits. Every key is absent at the start. The format has no ttl: record a key that may expire as its write, plus
a `delete` with the status "unknown".

Fields with other names are ignored, and operations with other names refused: so whatever changes what an operation
means needs a name of its own. The output of an operation that is not "ok" is ignored, too.
Values that are not UTF-8 are written losslessly with Python's `surrogateescape`.

`linearize` defines what a history means.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, Protocol, TextIO, cast, overload

from zcluster.errors import Busy, InvalidInput, NoQuorum, NotSupported
from zcluster.host.platform.clock import monotonic_ns

if TYPE_CHECKING:
    from zcluster.client.requests import Strong
    from zcluster.machines.kv.operations import Versioned

Kind = Literal["put", "get", "delete", "cas", "append", "increment", "transact", "list", "count", "delete_prefix"]
Status = Literal["ok", "fail", "unknown"]
Output = str | bool | None
Comparison = tuple[str, str | int | None]
"""(key, expected): a value, None for a missing key, or the revision of the value."""

PREFIX_KINDS: Final = ("list", "count", "delete_prefix")
KINDS: Final = ("put", "get", "delete", "cas", "append", "increment", "transact", *PREFIX_KINDS)
PARTS: Final = ("put", "get", "delete", "append", "increment")
"""Operations that may be part of a transaction."""
STATUSES: Final = ("ok", "fail", "unknown")


class BadHistory(InvalidInput):
    """A line that is not a valid operation. `line` counts from 1."""

    def __init__(self, line: int, what: str) -> None:
        super().__init__(f"line {line}: {what}")
        self.line = line
        self.what = what

    def __reduce__(self) -> tuple[type[BadHistory], tuple[int, str]]:
        return BadHistory, (self.line, self.what)


class KeyRange(NamedTuple):
    """The arguments and the answer of a list, count or delete_prefix.

    pairs: the keys and values that a list returned. size: the number of keys that a count or delete_prefix returned.
    others: in a search, how many keys exist besides those that the operation names; None if it names all (`prefixes`).
    """

    kind: Kind
    prefix: str
    after: str | None = None
    limit: int | None = None
    pairs: tuple[tuple[str, str], ...] = ()
    size: int | None = None
    others: int | None = None


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of one client.

    `value` and `output` of an increment are numbers as text, as the store keeps them.
    `call` and `returned` are ns; `returned` is None while (or if) no answer came. `line` is where the operation stands
    in its file, from 1; 0 if it came from none. `compare`, `then` and `otherwise` are those of a transaction; its
    operations have its times, and its status if they were applied, else they are "fail". `key_range` is set for a list,
    count or delete_prefix, and for the transaction that stands for it in a search (`prefixes`).
    """

    client: int
    kind: Kind
    key: str
    call: int
    returned: int | None
    status: Status = "ok"
    value: str | None = None
    expect: str | None = None
    output: Output = None
    line: int = 0
    revision: int | None = None
    compare: tuple[Comparison, ...] = ()
    then: tuple[Operation, ...] = ()
    otherwise: tuple[Operation, ...] = ()
    key_range: KeyRange | None = None

    @property
    def keys(self) -> tuple[str, ...]:
        """All keys that the operation names."""
        if self.kind in PREFIX_KINDS and self.key_range is not None:
            return tuple(key for key, _ in self.key_range.pairs)
        if self.kind != "transact":
            return (self.key,)
        named = [*(key for key, _ in self.compare), *(part.key for part in (*self.then, *self.otherwise))]
        return tuple(dict.fromkeys(named))

    @property
    def applied(self) -> tuple[Operation, ...]:
        """The operations of a transaction that took effect, if its outcome is known."""
        if self.status != "ok":
            return ()
        if self.output:
            return self.then
        return self.otherwise


# -- reading ----------------------------------------------------------------------------------------------------------
def parse_history(lines: Iterable[str]) -> list[Operation]:
    """Parse all operations in file order, skipping empty lines.

    Raises:
        BadHistory: A line is not a valid operation.
    """
    return [parse_operation(line, number) for number, line in enumerate(lines, 1) if line.strip()]


def parse_operation(text: str, line: int = 0) -> Operation:
    """Parse one line of a history.

    >>> parse_operation('{"client": 1, "op": "put", "key": "k", "value": "v", "call": 3, "status": "unknown"}').value
    'v'

    Raises:
        BadHistory: The line is not a valid operation. The message names the line and the field.
    """
    try:
        fields = json.loads(text)
    except json.JSONDecodeError as error:
        raise BadHistory(line, f"no JSON: {error.msg} at column {error.colno}") from None
    except (ValueError, RecursionError) as error:
        raise BadHistory(line, f"no JSON: {error}") from None
    if not isinstance(fields, dict):
        raise BadHistory(line, f"an operation is an object, not {_shown(fields)}")
    return _Fields(fields, line).operation()


class _Fields:
    """One JSON object of a history, with typed access to its fields."""

    def __init__(self, fields: dict[str, Any], line: int) -> None:
        self._fields = fields
        self._line = line

    def operation(self) -> Operation:
        kind = cast(Kind, self._one_of("op", KINDS))
        status = cast(Status, self._one_of("status", STATUSES))
        client = self._whole("client")
        call = self._whole("call")
        returned = None
        if status == "ok" or self._has("return"):
            returned = self._whole("return")
        if returned is not None and returned < call:
            self._refuse("return", f"is {returned}, before call, {call}")
        if kind in PREFIX_KINDS:
            key_range = self._key_range(kind, answered=status == "ok")
            return Operation(client, kind, "", call, returned, status, line=self._line, key_range=key_range)
        if kind == "transact":
            return self._transaction(client, kind, call, returned, status)
        return self._one(client, kind, call, returned, status)

    def _has(self, name: str) -> bool:
        """Return whether an optional field is present and not null."""
        return self._fields.get(name) is not None

    def _one(self, client: int, kind: Kind, call: int, returned: int | None, status: Status) -> Operation:
        """Parse an operation on one key."""
        key = self._text("key")
        value: str | None = None
        expect = None
        if kind in ("put", "append"):
            value = self._text("value")
        elif kind == "increment":
            value = self._number("value")
        elif kind == "cas":
            value = self._text_or_null("value")
            expect = self._text_or_null("expect")
        output = revision = None
        if status == "ok":
            output = self._output(kind)
            if kind in ("put", "get") and self._has("revision"):
                revision = self._whole("revision")
        return Operation(client, kind, key, call, returned, status, value, expect, output, self._line, revision)

    def _transaction(self, client: int, kind: Kind, call: int, returned: int | None, status: Status) -> Operation:
        output = self._boolean("output") if status == "ok" else None
        branches = []
        for name, applied in (("then", output is True), ("else", output is False)):
            known = _branch_status(status, applied)
            parts = [_Fields(self._object(part, name), self._line) for part in self._list(name)]
            kinds = [cast(Kind, part._one_of("op", PARTS)) for part in parts]
            branches.append(tuple(p._one(client, k, call, returned, known) for p, k in zip(parts, kinds, strict=True)))
        compare = tuple(self._comparison(pair) for pair in self._list("compare"))
        then, otherwise = branches
        return Operation(
            client, kind, "", call, returned, status, None, None, output, self._line, None, compare, then, otherwise
        )

    def _key_range(self, kind: Kind, *, answered: bool) -> KeyRange:
        prefix = self._text("prefix")
        if kind != "list":
            if answered:
                return KeyRange(kind, prefix, size=self._size("output"))
            return KeyRange(kind, prefix)
        after = self._text("after") if self._has("after") else None
        limit = self._size("limit") if self._has("limit") else None
        listed = {}
        if answered:
            listed = self._typed("output", "an object of keys and values", dict)
        for key, value in listed.items():
            if not isinstance(value, str):
                self._refuse("output", f"has strings as values, not {_shown(value)}")
            if not key.startswith(prefix) or (after is not None and key <= after):
                self._refuse("output", f"has the key {_shown(key)}, which the listing did not ask for")
        if limit is not None and len(listed) > limit:
            self._refuse("output", f"has {len(listed)} keys, more than the limit of {limit}")
        return KeyRange(kind, prefix, after, limit, tuple(sorted(listed.items())))

    def _size(self, name: str) -> int:
        size: int = self._typed(name, "a whole number", int)
        if size < 0:
            self._refuse(name, f"is a number of keys, not {size}")
        return size

    def _list(self, name: str) -> list[Any]:
        content: list[Any] = self._typed(name, "a list", list)
        return content

    def _object(self, content: Any, name: str) -> dict[str, Any]:
        if not isinstance(content, dict):
            self._refuse(name, f"has operations, not {_shown(content)}")
        return cast(dict[str, Any], content)

    def _comparison(self, pair: Any) -> Comparison:
        if (
            not isinstance(pair, list)
            or len(pair) != 2
            or type(pair[0]) is not str
            or type(pair[1]) not in (str, int, type(None))
        ):
            self._refuse("compare", f"has pairs of a key and a string, null or revision, not {_shown(pair)}")
        return pair[0], pair[1]

    def _output(self, kind: Kind) -> Output:
        match kind:
            case "get":
                return self._text_or_null("output")
            case "cas":
                return self._boolean("output")
            case "increment":
                return self._number("output")
            case "append" if self._has("output"):
                return self._text("output")
            case "delete" if self._has("output"):
                return self._boolean("output")
            case _:
                return None  # an optional output is missing, or it is a put's, which says nothing about the key

    def _refuse(self, name: str, what: str) -> None:
        raise BadHistory(self._line, f'"{name}" {what}')

    def _get(self, name: str, wanted: str) -> Any:
        if name not in self._fields:
            self._refuse(name, f"is missing; it is {wanted}")
        return self._fields[name]

    def _typed(self, name: str, wanted: str, *types: type) -> Any:
        """Return a field that has one of `types`. `wanted` describes them for the error message."""
        content = self._get(name, wanted)
        if type(content) not in types:
            self._refuse(name, f"is {wanted}, not {_shown(content)}")
        return content

    def _whole(self, name: str) -> int:
        content: int = self._typed(
            name, "a whole number of ns" if name in ("call", "return") else "a whole number", int
        )
        if content.bit_length() > 64:
            self._refuse(name, f"has at most 64 bits, not {content.bit_length():,}")
        return content

    def _number(self, name: str) -> str:
        """Return a field that must be a whole number, as text, which is how the store keeps numbers."""
        return str(self._whole(name))

    def _text(self, name: str) -> str:
        content: str = self._typed(name, "a string", str)
        return content

    def _text_or_null(self, name: str) -> str | None:
        content: str | None = self._typed(name, "a string or null", str, type(None))
        return content

    def _boolean(self, name: str) -> bool:
        content: bool = self._typed(name, "true or false", bool)
        return content

    def _one_of(self, name: str, allowed: tuple[str, ...]) -> str:
        wanted = f"one of {', '.join(allowed)}"
        content = self._get(name, wanted)
        if content not in allowed:
            self._refuse(name, f"is {wanted}, not {_shown(content)}")
        return str(content)


def _branch_status(status: Status, applied: bool) -> Status:
    """Return the status of the operations in one branch of a transaction that has `status`."""
    if applied:
        return "ok"
    if status == "ok":
        return "fail"  # the other branch was applied
    return status


def _shown(value: Any) -> str:
    """Format a JSON value for an error message, in at most 40 characters."""
    text = json.dumps(value)
    if len(text) <= 40:
        return text
    return text[:37] + "..."


# -- writing ----------------------------------------------------------------------------------------------------------
def encode_operation(operation: Operation) -> str:
    """Encode an operation as one ASCII line without a newline, its fields in the documented order."""
    fields = {"client": operation.client, **_operation_fields(operation)}
    fields |= {"call": operation.call, "return": operation.returned, "status": operation.status}
    return json.dumps(fields)


def _operation_fields(operation: Operation) -> dict[str, Any]:
    """Return the fields for an operation's arguments and answer."""
    if operation.key_range is not None:
        return _range_fields(operation.key_range, answered=operation.status == "ok")
    fields: dict[str, Any] = {"op": operation.kind}
    if operation.kind == "transact":
        fields["compare"] = operation.compare
        fields |= {
            "then": list(map(_operation_fields, operation.then)),
            "else": list(map(_operation_fields, operation.otherwise)),
        }
    else:
        fields["key"] = operation.key
    if operation.kind == "cas":
        fields["expect"] = operation.expect
    if operation.kind in ("put", "append", "cas", "increment"):
        fields["value"] = operation.value
    if operation.status == "ok" and operation.kind != "put":
        fields["output"] = operation.output
    if operation.kind == "increment":
        fields |= {name: int(fields[name]) for name in ("value", "output") if name in fields}
    if operation.revision is not None:
        fields["revision"] = operation.revision
    return fields


def _range_fields(key_range: KeyRange, *, answered: bool) -> dict[str, Any]:
    fields: dict[str, Any] = {"op": key_range.kind, "prefix": key_range.prefix}
    if key_range.kind == "list":
        fields |= {"after": key_range.after, "limit": key_range.limit}
    if answered and key_range.kind == "list":
        fields["output"] = dict(key_range.pairs)
    elif answered:
        fields["output"] = key_range.size
    return fields


def write_history(stream: TextIO, operations: Iterable[Operation]) -> None:
    for operation in operations:
        stream.write(encode_operation(operation) + "\n")


class Recorder:
    """Collects operations as they happen, from any number of threads.

    Times are made strictly increasing, which preserves the order of calls and answers even if the clock is simulated or
    coarse. That is sound, because they are recorded one at a time, between the true start and end of each operation.

    Args:
        stream: Receives each finished operation as a line at once. With None, operations are only kept in memory.
        clock: Returns monotonic nanoseconds.
    """

    def __init__(self, stream: TextIO | None = None, clock: Callable[[], int] = monotonic_ns) -> None:
        self._stream = stream
        self._clock = clock
        self._lock = threading.Lock()
        self._last_ns: int | None = None
        self._finished: list[Operation] = []
        self._open: dict[Call, None] = {}

    def call(self, client: int, kind: Kind, key: str, *, value: str | None = None, expect: str | None = None) -> Call:
        """Record an operation that is about to be sent. Report its end with exactly one method of the result."""
        return self._begin(Operation(client, kind, key, 0, None, "unknown", value, expect))

    def transaction(
        self,
        client: int,
        compare: Sequence[Comparison],
        then: Sequence[Operation],
        otherwise: Sequence[Operation] = (),
    ) -> Call:
        """Record a transaction, as `call` does. Build its operations with `part`."""
        about = Operation(client, "transact", "", 0, None, "unknown", compare=tuple(compare))
        return self._begin(replace(about, then=tuple(then), otherwise=tuple(otherwise)))

    def _begin(self, asked: Operation) -> Call:
        with self._lock:
            started = Call(self, asked, self._now())
            self._open[started] = None
            return started

    def operations(self) -> list[Operation]:
        """Return the finished operations in order of completion, followed by the open ones as unknown."""
        with self._lock:
            return [*self._finished, *(self._unfinished(call) for call in self._open)]

    def close(self) -> None:
        """Write the open operations as unknown. The caller's stream stays open. Idempotent."""
        with self._lock:
            for call in self._open:
                self._keep(self._unfinished(call))
            self._open.clear()
            if self._stream is not None:
                self._stream.flush()

    def __enter__(self) -> Recorder:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def finish(self, call: Call, status: Status, answer: Answer) -> None:
        """Record the end of a `Call`. A second end, or one after `close`, is ignored."""
        with self._lock:
            if call in self._open:
                del self._open[call]
                self._keep(call.operation(self._now(), status, answer))

    def _keep(self, operation: Operation) -> None:
        self._finished.append(operation)
        if self._stream is not None:
            self._stream.write(encode_operation(operation) + "\n")

    def _now(self) -> int:
        """Return the clock's time, raised if necessary so that it is later than every time returned before."""
        now = self._clock()
        if self._last_ns is not None and now <= self._last_ns:
            now = self._last_ns + 1
        self._last_ns = now
        return now

    @staticmethod
    def _unfinished(call: Call) -> Operation:
        return call.operation(None, "unknown", Answer())


class Answer(NamedTuple):
    """An operation's answer. For a transaction, `results` has those of the applied branch, each with its revision."""

    output: Output = None
    revision: int | None = None
    results: Sequence[Answer] = ()


class Call:
    """An operation under way."""

    def __init__(self, recorder: Recorder, asked: Operation, called_ns: int) -> None:
        self._recorder = recorder
        self._asked = asked
        self._called_ns = called_ns

    def ok(self, output: Output = None, revision: int | None = None, results: Sequence[Answer] = ()) -> None:
        self._recorder.finish(self, "ok", Answer(output, revision, results))

    def fail(self) -> None:
        """Record that the operation certainly had no effect, and never will."""
        self._recorder.finish(self, "fail", Answer())

    def unknown(self) -> None:
        """Record that the operation may have taken effect, or may still."""
        self._recorder.finish(self, "unknown", Answer())

    def operation(self, returned_ns: int | None, status: Status, answer: Answer) -> Operation:
        """Return this call as an operation of the history, with the given outcome."""
        asked = replace(self._asked, call=self._called_ns, returned=returned_ns, status=status)
        branches = []
        for parts, applied in ((asked.then, answer.output is True), (asked.otherwise, answer.output is False)):
            answers = answer.results if applied else [Answer()] * len(parts)
            known = _branch_status(status, applied)
            told = [
                replace(part, client=asked.client, call=asked.call, returned=returned_ns, status=known)
                for part in parts
            ]
            branches.append(
                tuple(
                    replace(part, output=result.output, revision=result.revision)
                    for part, result in zip(told, answers, strict=True)
                )
            )
        then, otherwise = branches
        return replace(asked, output=answer.output, revision=answer.revision, then=then, otherwise=otherwise)


def part(kind: Kind, key: str, value: str | None = None) -> Operation:
    """Build one operation of a transaction, for `Recorder.transaction`."""
    return Operation(0, kind, key, 0, None, "unknown", value)


# -- around a client --------------------------------------------------------------------------------------------------
class Store(Protocol):
    """The part of a client's `kv` that `RecordedStore` uses."""

    def put(self, key: str, value: bytes, *, timeout: float = 10) -> object: ...
    @overload
    def get(
        self, key: str, *, meta: Literal[False] = ..., consistency: Strong = ..., timeout: float = ...
    ) -> bytes | None: ...
    @overload
    def get(self, key: str, *, meta: Literal[True], consistency: Strong = ..., timeout: float = ...) -> Versioned: ...
    def delete(self, key: str, *, timeout: float = 10) -> bool: ...
    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool: ...
    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes: ...
    def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int: ...
    def transaction(self) -> Any: ...


Change = tuple[Any, ...]
"""An operation of a transaction: its kind, its key, and the value to put, append or add."""

NO_EFFECT: Final = (InvalidInput, NoQuorum, Busy, NotSupported, TypeError)
"""Errors after which an operation was certainly not applied. After any other it may have been."""


class RecordedStore:
    """Wraps a client's `kv` and records its calls. Errors are recorded and then raised.

    Use one for each thread, each with its own client number. `prefix` is added to keys in the store, but not in the
    history.
    """

    def __init__(self, store: Store, recorder: Recorder, client: int, prefix: str = "") -> None:
        self._store = store
        self._recorder = recorder
        self._client = client
        self._prefix = prefix

    def put(self, key: str, value: bytes, *, timeout: float = 10) -> None:
        with self._recorded("put", key, value=_text(value)) as answer:
            answer.revision = _revision(self._store.put(self._prefix + key, value, timeout=timeout))

    def get(self, key: str, *, consistency: Strong = "linearizable", timeout: float = 10) -> bytes | None:
        """Read a key. `consistency` is "linearizable", "lease" or "cached"; weaker reads would fail the check."""
        with self._recorded("get", key) as answer:
            result = self._store.get(self._prefix + key, consistency=consistency, timeout=timeout)
            answer.output = _text(result)
        return result

    def get_versioned(self, key: str, *, consistency: Strong = "linearizable", timeout: float = 10) -> Versioned:
        """Read a key's value together with its revision."""
        with self._recorded("get", key) as answer:
            result = self._store.get(self._prefix + key, meta=True, consistency=consistency, timeout=timeout)
            answer.output = _text(result.value)
            answer.revision = result.revision
        return result

    def delete(self, key: str, *, timeout: float = 10) -> bool:
        with self._recorded("delete", key) as answer:
            answer.output = existed = self._store.delete(self._prefix + key, timeout=timeout)
        return existed

    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        with self._recorded("cas", key, value=_text(new), expect=_text(expected)) as answer:
            answer.output = swapped = self._store.cas(self._prefix + key, expected, new, timeout=timeout)
        return swapped

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        with self._recorded("append", key, value=_text(data)) as answer:
            new = self._store.append(self._prefix + key, data, timeout=timeout)
            answer.output = _text(new)
        return new

    def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int:
        with self._recorded("increment", key, value=str(by)) as answer:
            new = self._store.increment(self._prefix + key, by, timeout=timeout)
            answer.output = str(new)
        return new

    def transact(
        self,
        compare: Sequence[tuple[str, bytes | int | None]],
        then: Sequence[Change],
        otherwise: Sequence[Change] = (),
        *,
        timeout: float = 10,
    ) -> bool:
        """Run a transaction, and return whether all comparisons held. A number is compared with the revision."""
        transaction = self._store.transaction()
        for key, operand in compare:
            if isinstance(operand, int):
                transaction.compare_revision(self._prefix + key, operand)
            else:
                transaction.compare(self._prefix + key, operand)
        for branch, changes in ((transaction, then), (transaction.otherwise, otherwise)):
            for kind, key, *argument in changes:
                getattr(branch, kind)(self._prefix + key, *argument)
        compared = [(key, _text(o) if isinstance(o, bytes) else o) for key, o in compare]
        parts = ([part(kind, key, *map(_argument, rest)) for kind, key, *rest in ops] for ops in (then, otherwise))
        with _Answer(self._recorder.transaction(self._client, compared, *parts)) as answer:
            done = transaction.commit(timeout=timeout)
            answer.output = succeeded = bool(done)
            applied = then if succeeded else otherwise
            answer.results = [
                _part_answer(change[0], result) for change, result in zip(applied, done.results, strict=True)
            ]
        return succeeded

    def _recorded(self, kind: Kind, key: str, *, value: str | None = None, expect: str | None = None) -> _Answer:
        return _Answer(self._recorder.call(self._client, kind, key, value=value, expect=expect))


class _Answer:
    """Ends a call according to the outcome of a `with` block."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self.output: Output = None
        self.revision: int | None = None
        self.results: Sequence[Answer] = ()

    def __enter__(self) -> _Answer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._call.ok(self.output, self.revision, self.results)
        elif isinstance(error, NO_EFFECT):
            self._call.fail()
        else:
            self._call.unknown()


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode("utf-8", "surrogateescape")


def _argument(value: bytes | int) -> str | None:
    return str(value) if isinstance(value, int) else _text(value)


def _revision(answer: object) -> int | None:
    return answer if type(answer) is int else None


def _part_answer(kind: Kind, result: Any) -> Answer:
    """Convert the result of one operation of a transaction."""
    if kind == "put":
        return Answer(None, _revision(result))
    if result is None or isinstance(result, bool):
        return Answer(result)
    return Answer(_argument(result))


def by_component(operations: Sequence[Operation]) -> list[tuple[tuple[str, ...], list[Operation]]]:
    """Group the operations by the sets of keys that transactions connect, directly or indirectly.

    A key that shares no transaction is a group of its own. The groups are in order of their first operation.
    """
    leads_to: dict[str, str] = {}  # a key -> another one of its component; the first one -> itself

    def first(key: str) -> str:
        """Return the key that represents this key's component (union-find, with path halving)."""
        while leads_to[key] != key:
            leads_to[key] = leads_to[leads_to[key]]
            key = leads_to[key]
        return key

    order: dict[str, None] = {}
    for operation in operations:
        named = operation.keys
        for key in named:
            order[key] = None
            leads_to.setdefault(key, key)
            leads_to[first(key)] = first(named[0])
    keys: dict[str, list[str]] = {}
    for key in order:
        keys.setdefault(first(key), []).append(key)
    groups: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.keys:
            groups.setdefault(first(operation.keys[0]), []).append(operation)
    return [(tuple(keys[name]), group) for name, group in groups.items()]
