"""The record of the store operations that a test's clients send, and of their outcomes.

    wire operation --begin--> Entry --end--> its outcome
    entries --history--> operations that `checker.verdict` can check

Clients record each operation as they send it, so the record covers every user of a client's `kv`: threads, event
loops, and the locks and queues of `zcluster.coordination`. In the test's process an entry costs a microsecond; it is
converted only when a history is requested.

A client that is passed to a task or another process records into a file of that process: one record when an operation
begins, and one when it ends. So an operation whose process was killed is still known to have begun.

Wire operations that a history does not have are translated:

    list                    a read of each listed key, and of each known key that it would have listed
    count, delete_prefix    kept; in a transaction a count is omitted, and a delete_prefix deletes each known key
    put with a ttl or       a put, and a delete by the cluster (client 0) at any later time, or never. The same
    a lease                 delete follows an increment or a renew with a ttl
    watch                   each reported change is a read of that value at any earlier time
    grant, revoke, ttl, renew, the store's revision     omitted, since they do not concern values

Times come from the machine's monotonic clock, which all processes share.
"""

import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

from zcluster.base import wire
from zcluster.checker.history import (
    NO_EFFECT,
    Answer,
    Call,
    Comparison,
    KeyRange,
    Kind,
    Operation,
    Recorder,
    Status,
    part,
)
from zcluster.client.requests import Op
from zcluster.host.platform.clock import monotonic_ns
from zcluster.machines.kv.operations import OPERATIONS
from zcluster.system.process import read_environment
from zcluster.testing.ranges import join_scans, keys_under, listed_values

EVER: Final = -1
"""As `stale_ms`: the answer may be as old as the cluster."""
THE_CLUSTER: Final = 0
"""The client that deletes what expires."""
_LENGTH: Final = struct.Struct("<I")

WATCHED: Final = 0
"""The pseudo-operation of a change that a watch reported. Its answer has the form of OP_GET_META's."""

_READS: Final = frozenset([WATCHED, *(row.code for row in OPERATIONS.rows.values() if row.read_only)])
_PUTS: Final = (wire.OP_PUT, wire.OP_PUT_TTL, wire.OP_PUT_LEASE)
_KINDS: Final[dict[int, Kind]] = {
    **dict.fromkeys(_PUTS, "put"),
    wire.OP_GET: "get",
    wire.OP_GET_META: "get",
    WATCHED: "get",
    wire.OP_DELETE: "delete",
    wire.OP_CAS: "cas",
    wire.OP_APPEND: "append",
    wire.OP_INCREMENT: "increment",
    wire.OP_INCREMENT_TTL: "increment",
}
_PREFIX_KINDS: Final[dict[int, Kind]] = {wire.OP_COUNT: "count", wire.OP_DELETE_PREFIX: "delete_prefix"}


class Entry:
    """One wire operation and its outcome.

    Attributes:
        client: The client's number, unique in its process.
        place: Where the client runs, if not in the test: a worker (n1.w1), or a process id.
        stale_ms: How old the answer may be under the requested consistency; EVER means any age.
        status: "unknown" until the operation has ended.
    """

    __slots__ = ("_ended", "answer", "called_ns", "client", "op", "place", "returned_ns", "stale_ms", "status")

    def __init__(
        self, client: int, op: Op, stale_ms: int, called_ns: int, ended: Callable[[Entry], None] | None
    ) -> None:
        self.client = client
        self.op = op
        self.stale_ms = stale_ms
        self.called_ns = called_ns
        self.returned_ns: int | None = None
        self.status: Status = "unknown"
        self.answer: Any = None
        self.place = ""
        self._ended = ended

    def end(self, answer: Any) -> None:
        """Record the cluster's answer, or the exception in its place."""
        self.returned_ns = monotonic_ns()
        if isinstance(answer, BaseException):
            had_no_effect = isinstance(answer, NO_EFFECT) or self.op[0] in _READS
            self.status = "fail" if had_no_effect else "unknown"
        else:
            if self.op[0] == wire.OP_TRANSACT:  # copied, because the caller decodes this list in place
                answer = [answer[0], list(answer[1])]
            self.answer = answer
            self.status = "ok"  # last, because `Recording.entries` may be reading in another thread
        if self._ended is not None:
            self._ended(self)


class Recording:
    """The entries of one test. Thread-safe. Outside the test's process, it writes them to a file.

    Args:
        directory: Holds the files of other processes, and nothing else. The caller creates it.
        test_pid: The id of the test's process, which keeps its entries in memory.
    """

    def __init__(self, directory: Path, test_pid: int) -> None:
        self.test_pid = test_pid
        self.begin_anew(directory)

    def begin_anew(self, directory: Path) -> None:
        """Start the record of another test. Clients that are kept between tests continue to record."""
        self.directory = directory
        self._entries: list[Entry] = []
        if os.getpid() == self.test_pid:
            _here[directory] = self

    @staticmethod
    def find(directory: Path, test_pid: int) -> Recording:
        """Return the recording for a client that was sent to this process, which may be the test's own."""
        if os.getpid() == test_pid:
            own = _here.get(directory)
            if own is not None:
                return own
        return Recording(directory, test_pid)

    def begin(self, client: int, op: Op, stale_ms: int = 0) -> Entry:
        """Record an operation that is about to be sent."""
        now = monotonic_ns()
        if os.getpid() == self.test_pid:
            entry = Entry(client, op, stale_ms, now, None)
            self._entries.append(entry)
            return entry
        return self._file().begin(client, op, stale_ms, now)

    def _file(self) -> _File:
        """Return this process's file, which all its clients share. A forked child gets its own."""
        file = _files.get(self.directory)
        if file is None or file.pid != os.getpid():
            file = _files[self.directory] = _File(self.directory)
        return file

    def entries(self) -> list[Entry]:
        """Return the entries of all processes by call time. Clients are numbered from 1, by their first call."""
        by_process = [("", entry) for entry in self._entries]
        with suppress(OSError):
            for path in sorted(self.directory.iterdir()):
                pid, _, place = path.name.split("-", 2)
                by_process += [(pid, entry) for entry in _read(path.read_bytes(), place)]
        by_process.sort(key=lambda pair: pair[1].called_ns)
        numbers: dict[tuple[str, int], int] = {}
        entries = []
        for pid, entry in by_process:
            number = numbers.setdefault((pid, entry.client), len(numbers) + 1)
            kept = Entry(number, entry.op, entry.stale_ms, entry.called_ns, None)
            kept.place = entry.place
            # An operation may end at this moment: its status is written last and read first.
            kept.status = entry.status
            if kept.status != "unknown":
                kept.returned_ns = entry.returned_ns
                kept.answer = entry.answer
            entries.append(kept)
        return entries


class _File:
    """The records of one other process: [number, client, called, op, stale] and [number, returned, status, answer]."""

    def __init__(self, directory: Path) -> None:
        self.pid = os.getpid()
        self._numbers = count()
        marks = read_environment(os.getppid())  # a runner's parent carries its worker's name
        place = marks.get("ZCLUSTER_PROCESS", f"pid {self.pid}")
        path = directory / f"{self.pid}-{monotonic_ns()}-{place}"
        try:
            self._descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except FileNotFoundError:  # the cluster is gone, so no test will read this
            self._descriptor = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)

    def begin(self, client: int, op: Op, stale_ms: int, now: int) -> Entry:
        """Write the record of an operation's start. Return an entry that writes the second record when it ends."""
        number = next(self._numbers)
        self._write([number, client, now, op, stale_ms])
        return Entry(client, op, stale_ms, now, lambda e: self._write([number, e.returned_ns, e.status, e.answer]))

    def _write(self, record: list[Any]) -> None:
        body = wire.encode(record)
        os.write(self._descriptor, _LENGTH.pack(len(body)) + body)


_here: Final[WeakValueDictionary[Path, Recording]] = WeakValueDictionary()
"""Recordings of this process's own tests."""
_files: Final[dict[Path, _File]] = {}


def _read(data: bytes, place: str) -> list[Entry]:
    """Parse the entries of a file, ignoring a truncated last record."""
    entries: dict[int, Entry] = {}
    position = 0
    while position + _LENGTH.size <= len(data):
        (length,) = _LENGTH.unpack_from(data, position)
        body = data[position + _LENGTH.size : position + _LENGTH.size + length]
        if len(body) < length:
            break
        position += _LENGTH.size + length
        number, *fields = wire.decode(body)
        if len(fields) == 4:
            client, called_ns, op, stale_ms = fields
            entries[number] = entry = Entry(client, op, stale_ms, called_ns, None)
            entry.place = place
        else:
            entry = entries[number]
            entry.returned_ns, entry.status, entry.answer = fields
    return list(entries.values())


# -- entries as a history ---------------------------------------------------------------------------------------------
def history(entries: Sequence[Entry], *, stale_reads: bool = False) -> list[Operation]:
    """Convert entries to checkable operations, in call order. `line` is each one's position, from 1.

    Args:
        stale_reads: Date a read that may be stale from the earliest moment it may reflect, instead of from its call.
    """
    entries = join_scans(entries)
    keys: set[str] = set()
    for entry in entries:
        keys.update(_keys(entry.op))
    known = sorted(keys)
    first_ns = min((entry.called_ns for entry in entries), default=0)
    operations: list[Operation] = []
    backdated: list[Operation] = []
    for entry in entries:
        begin_ns = _begin_ns(entry, first_ns, stale_reads)
        if begin_ns == entry.called_ns:
            operations += _operations(entry, known, begin_ns)
        else:
            backdated += _operations(entry, known, begin_ns)
    operations += _narrowed(backdated, operations)
    operations.sort(key=lambda o: o.call)
    return [_numbered(operation, line) for line, operation in enumerate(operations, 1)]


def _numbered(operation: Operation, line: int) -> Operation:
    return replace(operation, line=line)


def _begin_ns(entry: Entry, first_ns: int, stale_reads: bool) -> int:
    """Return the earliest moment at which an entry may have taken effect. No operation began before `first_ns`."""
    if entry.op[0] == WATCHED or (stale_reads and entry.stale_ms == EVER):
        return first_ns
    if not stale_reads:
        return entry.called_ns
    return max(first_ns, entry.called_ns - entry.stale_ms * 1_000_000)


def _narrowed(reads: Sequence[Operation], others: Sequence[Operation]) -> Iterator[Operation]:
    """Move each stale read's start up to the first write of its value. Reads from any time slow the checker down."""
    if not reads:
        return
    written: dict[tuple[str, object], int] = {}
    unclear = set()  # keys that may have had values that no client saw
    for operation in others:
        for one in (operation, *operation.then, *operation.otherwise):
            value = one.output if one.kind in ("append", "increment") else one.value
            if one.kind in ("append", "increment") and value is None:
                unclear.add(one.key)
            written.setdefault((one.key, value), one.call)  # in the order of the calls
    for read in reads:
        begin_ns = read.call
        if read.output is not None and read.key not in unclear:
            begin_ns = written.get((read.key, read.output), read.call)
        if read.returned is not None and read.call < begin_ns <= read.returned:
            yield replace(read, call=begin_ns)
        else:
            yield read


def _operations(entry: Entry, known: Sequence[str], begin_ns: int) -> Iterator[Operation]:
    """Translate one entry into operations of the history, as the module's docstring describes."""
    code = entry.op[0]
    answered = entry.status == "ok"
    if code in _READS and not answered:
        return
    ops: Sequence[Op] = [entry.op]
    if code in _PREFIX_KINDS:
        key_range = KeyRange(_PREFIX_KINDS[code], entry.op[1], size=entry.answer if answered else None)
        asked = Operation(0, key_range.kind, "", 0, None, "unknown", key_range=key_range)
        yield _operation(entry, asked, Answer(), begin_ns)
    elif code == wire.OP_TRANSACT:
        asked, answer = _transaction(entry, known)
        if asked.keys:
            yield _operation(entry, asked, answer, begin_ns)
        ops = _branch_ops(entry.op)
    else:
        for asked, answer in _on_single_keys(entry.op, entry.answer, answered, known):
            yield _operation(entry, asked, answer, begin_ns)
    if entry.status != "fail":
        for op in filter(_starts_expiry, ops):
            yield Operation(THE_CLUSTER, "delete", op[1], begin_ns, None, "unknown")


def _starts_expiry(op: Op) -> bool:
    """Return whether an operation schedules a delete. A renew without a ttl only postpones an existing one."""
    if op[0] == wire.OP_RENEW:
        return op[2] is not None
    return op[0] in (wire.OP_PUT_TTL, wire.OP_PUT_LEASE, wire.OP_INCREMENT_TTL)


def _on_single_keys(op: Op, result: Any, answered: bool, known: Sequence[str]) -> list[tuple[Operation, Answer]]:
    """Express an operation of the wire as operations on one key each, with their answers."""
    if op[0] in _KINDS:
        return [(_asked(op), _answer(op, result) if answered else Answer())]
    if op[0] == wire.OP_LIST and answered:
        return [(part("get", key), Answer(text(value))) for key, value in listed_values(op, result, known)]
    if op[0] == wire.OP_DELETE_PREFIX:
        return [(part("delete", key), Answer()) for key in keys_under(op[1], None, known)]
    return []


_NO_RECORDER: Final = Recorder()


def _operation(entry: Entry, asked: Operation, answer: Answer, begin_ns: int) -> Operation:
    """Return a request of the history with the entry's client, status and end, and with this answer and start."""
    call = Call(_NO_RECORDER, replace(asked, client=entry.client), begin_ns)
    return call.operation(entry.returned_ns, entry.status, answer)


def _asked(op: Op) -> Operation:
    """Convert the request of an operation on one key."""
    code, key, *arguments = op
    value = expect = None
    if code == wire.OP_CAS:
        expect, value = map(text, arguments)
    elif _KINDS[code] == "increment":
        value = str(arguments[0])
    elif arguments:
        value = text(arguments[0])
    return Operation(0, _KINDS[code], key, 0, None, "unknown", value, expect)


def _answer(op: Op, answer: Any) -> Answer:
    """Convert the answer of an operation on one key."""
    code = op[0]
    if code in _PUTS:
        return Answer(None, answer if type(answer) is int else None)
    if code in (wire.OP_GET_META, WATCHED):
        revision, value = answer
        return Answer(text(value), revision)
    if _KINDS[code] == "increment":
        return Answer(str(answer))
    if isinstance(answer, bytes):
        return Answer(text(answer))
    return Answer(answer)


def _transaction(entry: Entry, known: Sequence[str]) -> tuple[Operation, Answer]:
    """Convert the request and the answer of a transaction."""
    compared, *branches = wire.decode(entry.op[1])
    compare: list[Comparison] = [(key, text(o) if isinstance(o, bytes) else o) for key, o in compared]
    answer = Answer()
    parts: list[tuple[Operation, ...]] = []
    for ops, taken_if in zip(branches, (True, False), strict=True):
        applied = entry.status == "ok" and entry.answer[0] == taken_if
        results = entry.answer[1] if applied else [None] * len(ops)
        singles = []
        for op, result in zip(ops, results, strict=True):
            singles += _on_single_keys(op, result, applied, known)
        parts.append(tuple(asked for asked, _ in singles))
        if applied:
            answer = Answer(taken_if, None, [each for _, each in singles])
    asked = Operation(0, "transact", "", 0, None, "unknown", compare=tuple(compare), then=parts[0], otherwise=parts[1])
    return asked, answer


def _branch_ops(transaction: Op) -> list[Op]:
    """Return the operations of both branches of a transaction, whichever was taken."""
    _, then, otherwise = wire.decode(transaction[1])
    return [*then, *otherwise]


def _keys(op: Op) -> list[str]:
    """Return the keys that an operation reads or writes by name."""
    ops = _branch_ops(op) if op[0] == wire.OP_TRANSACT else [op]
    return [each[1] for each in ops if each[0] in _KINDS]


def text(value: bytes | None) -> str | None:
    """Convert a value to the text that a history stores."""
    return None if value is None else value.decode("utf-8", "surrogateescape")
