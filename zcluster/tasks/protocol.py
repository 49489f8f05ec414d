"""What clients, router and workers say to each other about tasks.

Every message is one frame, a kind (u8) and a MessagePack array, followed by the large segments of its tasks or results
as frames of their own: what is larger than `INLINE_BYTES_MAX` is never copied into a batch. STATUS alone has the form
that replicas understand, [head][body]; with a body (`STATUS_QUESTION`) it asks for single tasks too.

    client -> router   HELLO  [protocol, cluster id, client id, python, pid, start ticks]
                       SUBMIT [[definition, ...], [context, ...], [forgotten key, ...], [task, ...], lender]
                       CANCEL [[number, ...], running]              running: also those that have been started
                       RETIRE [program, join threads]               end its homes in order; see `retirement`
                       BYE []
    router -> client   WHO [incarnation]         REFUSED [text, protocol]
                       NEWS [granted, workers, [result, ...], [[number, cancelled], ...], [started number, ...],
                             [output, ...], understands RETIRE]
    worker -> client   ANSWER result                     (see `direct`)
                       LOAN [worker, function, context]     CLAIM [number]       (see `loan`)
    worker -> router   REPORT [protocol, cluster id, name, python, pid, start ticks, running or None, [held id, ...],
                               [known key, ...], understands `shared_files`, understands RETIRE]
                       DONE [sequence, [worker result, ...], [[client, number, returned], ...], [[client, output], ...],
                             [failures.Failure, ...]]
                       PONG []      LEAVE [] or [client, number] of the task that still runs
    router -> worker   WHO, REFUSED
                       WORK [acknowledged sequence, [definition, ...], [context, ...], [forgotten key, ...],
                             [worker task, ...], loan or None]
                       RECALL [[client, number], ...]      give back what has not been started
                       END [[client, number], ...]         give it back, or end its run
                       RETIRE_FOR [client, program, join threads]
                       PING []

    definition     [key, blob, name]                            bytes that only programs and their homes understand
    context        [key, program, [key of a definition, ...], blob, options]
    options        [timeout ns, retries, backoff ns, priority, name, output]
    task           [number, function, context, arguments, flags, segments]
    worker task    [client, number, function, context, arguments, flags, segments]
    result         [number, status, payload, segments]
    worker result  [client, number, status, payload, nanoseconds, segments]
    output         [worker, stream, bytes]                      whole lines; stream 1 or 2
    loan          [client, function, context]                  a client may submit such tasks to the worker itself

A task names two things that are sent once and then known by their keys: its function (a definition), and the context in
which it runs: the program that it belongs to (a definition too), the definitions that must be there, and what was asked
for with `options`. Who is sent a context has been sent all that it names, in the same message or before.

A program's definition may come alone, from the client and to a worker: a first task is near, so a home is made for it.

`segments` counts the extra frames that belong to an item, in order; then its payload in the array is empty. Instead a
payload may name a file with such data, see `shared_files`. Output that
a task wrote comes before or with its result.

WHO is the answer to anybody the router does not know: a client introduces itself and submits again all it waits for, a
worker reports what it runs and holds, and repeats the results that were not acknowledged. Sockets announce every new
connection with an empty message (PROBE_ROUTER), so a restarted router is found without a heartbeat.

Of HELLO, REPORT and REFUSED the beginning stays as it is for ever: processes of different versions meet while a cluster
is upgraded. REFUSED from a router of protocol 3 has no number. A last item that only one side knows is left out, or
ignored.
"""

from __future__ import annotations

import sys
from struct import Struct
from typing import Any, Final

import msgspec

from zcluster.tasks.failures import Failure

PROTOCOL: Final = 4
INLINE_BYTES_MAX: Final = 64 << 10
MESSAGE_BYTES_MAX: Final = 8 << 30
"""Arguments and results may be as large as memory allows; the directory of the sockets is private."""
PYTHON: Final = f"{sys.version_info.major}.{sys.version_info.minor}"

HELLO: Final = 64
SUBMIT: Final = 65
CANCEL: Final = 66
BYE: Final = 67
RETIRE: Final = 68
WHO: Final = 72
REFUSED: Final = 73
NEWS: Final = 74
ANSWER: Final = 76
LOAN: Final = 77
CLAIM: Final = 78
REPORT: Final = 80
DONE: Final = 81
PONG: Final = 82
LEAVE: Final = 83
WORK: Final = 88
RECALL: Final = 89
PING: Final = 90
END: Final = 91
RETIRE_FOR: Final = 92

# -- flags of a task --------------------------------------------------------------------------------------------------
NO_RERUN: Final = 1  # start it at most once; a loss is an error
RESUBMITTED: Final = 2  # the client has submitted it before, to an earlier router or over an earlier connection
CHUNK: Final = 4  # the arguments are a list of argument tuples, the result is [nanoseconds, results, failure]
KEYWORDS: Final = 8  # the arguments are (args, kwargs), else args alone
DIRECT: Final = 16  # the worker may send the client a copy of the result; see `direct`
LOANABLE: Final = 32  # the client has nothing else on the way, and could use a loan for tasks like this; see `loan`
LOANED: Final = 64  # the task was submitted to its worker directly, which may have it; with RESUBMITTED
SHARED_FILES: Final = 128  # the result may be in a file; see `shared_files`

# -- status of a result -----------------------------------------------------------------------------------------------
RETURNED: Final = 0
RAISED: Final = 1  # payload: see payload.dump_exception
LOST: Final = 2  # payload: UTF-8 text; becomes WorkerDied
DIED: Final = 3  # from workers only: the process that ran it has died; the text says how. Run again, or LOST
TIMED_OUT: Final = 4  # its run took longer than its timeout, and was ended; text
ENDED: Final = 5  # its run was ended because somebody cancelled it; text
OVER_MEMORY: Final = 6  # its run was ended because it needed more memory than a worker may; text
UNPREPARED: Final = 7  # the pool's initializer failed in the process that was to run it; text
ANSWERED: Final = 8  # added to one of them in DONE: the client has been sent a copy already

REFERENCE: Final = b"\x01"
"""How a payload begins that names a file, see `shared_files`; a pickle begins with another byte."""

# -- where the output of tasks goes, beside the log of their worker ---------------------------------------------------
OUTPUT_LOG: Final = 0  # nowhere else
OUTPUT_LINES: Final = 1  # to the program, as it is
OUTPUT_PREFIX: Final = 2  # to the program, each line behind the worker's name
OUTPUT_READ_BYTES: Final = 64 << 10
"""After so much of it a client says that it reads, with an empty CANCEL; else the router keeps the rest back."""

# -- answers to RETIRE. They travel as output with these stream numbers, so they arrive behind what the homes wrote ----
RETIRING: Final = 3  # from the router; the bytes are the names of the workers that it has asked, with spaces between
RETIRED: Final = 4  # from a worker: its homes of the program have exited

STATUS_QUESTION: Final = Struct("<HQ")
"""What may be asked for with a status: how many tasks of the queue (that alone will do), and the id of a task to be
cancelled, or 0. The answer has beside the counts:

    {"tasks": {worker: task, ...}, "queue": [task, ...], "cancelled": task, or null if there was none with that id}
    task    {"id": for cancelling it, "function": "module:name", or the name that its program gave it, "client_pid",
             "attempt": 1 .., "seconds": since it was begun}

Unlike the counts of every status this is made only on request, and never longer than asked for, or LISTED_MAX."""
LISTED_MAX: Final = 1000
ACCOUNTS_QUESTION: Final = b"a"
"""Behind a STATUS_QUESTION: asks for `functions` (those that take the time) and `metrics`, see `accounts`. An older
router answers as without."""

TIMELINE_QUESTION: Final = Struct("<HQQ")
"""The same, and the number of the first bar of the timeline that is not known yet (0: none is known). The answer has
beside the rest, unless the router is older than this question:

    {"timeline": {"now", "since": monotonic ns, since when it is recorded, "next": number of the next bar,
                  "bars": [timeline.Bar, ...], "causes": [timeline.Cause or null, for each bar],
                  "failures": [failures.FailureGroup, ...], "ended": {function: [returned, otherwise, ns in all]},
                  "unfinished": {function: count}, "loaned": {worker: [function, ended, of these failed]}}}"""

TaskId = tuple[int, int]
"""(client id, number)"""


SHARED: Final = "shared"
"""Name of a program's definition if other processes have the same program, as each `zcluster submit` has: its homes are
kept for a while when the last of them has gone."""


class Definition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Something that homes are to know, by its key: a function, a global, a program, data that was sent ahead."""

    key: bytes
    blob: bytes
    name: str = ""  # for people; of a function: module:name

    def __repr__(self) -> str:  # what a program tells its homes is nobody else's business
        return f"<Definition {self.name} {self.key.hex()}, {len(self.blob)} bytes>"


class Options(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a program has asked for its tasks. 0: no limit, none."""

    timeout_ns: int = 0  # for each run, from its start
    retries: int = 0  # runs more, after one that raised, timed out or died
    backoff_ns: int = 0  # before the first of them; doubled for each further one
    priority: int = 0  # higher ones are started first
    name: str = ""  # for people, instead of the function's
    output: int = OUTPUT_LINES


DEFAULT: Final = Options()
NAME_MAX: Final = 200
"""Characters of a name for people."""


class Context(msgspec.Struct, array_like=True, frozen=True):
    """What must be there when a task runs. `blob` tells its home what the definitions are for."""

    key: bytes
    program: bytes
    needs: tuple[bytes, ...] = ()
    blob: bytes = b""
    options: Options = Options()


Output = tuple[str, int, bytes]
"""(worker, stream, whole lines)"""


_encode = msgspec.msgpack.Encoder().encode
_KINDS = [bytes([kind]) for kind in range(256)]


def pack(kind: int, body: Any) -> bytes:
    return _KINDS[kind] + _encode(body)


class Hello(msgspec.Struct, array_like=True, frozen=True):
    protocol: int
    cluster_id: str
    client: int
    python: str
    pid: int
    ticks: int


class Submit(msgspec.Struct, array_like=True, frozen=True):
    definitions: list[Definition]
    contexts: list[Context]
    forgotten: list[bytes]
    tasks: list[tuple[int, bytes, bytes, bytes, int, int]]
    lender: str = ""  # the worker that may have those that are LOANED


class News(msgspec.Struct, array_like=True, frozen=True):
    granted: int
    workers: int
    results: list[tuple[int, int, bytes, int]]
    cancelled: list[tuple[int, bool]]
    started: list[int]
    output: list[Output]
    retires: bool = False


class Refused(msgspec.Struct, array_like=True, frozen=True):
    text: str
    protocol: int = 3


class Report(msgspec.Struct, array_like=True, frozen=True):
    protocol: int
    cluster_id: str
    name: str
    python: str
    pid: int
    ticks: int
    running: TaskId | None
    held: list[TaskId]
    known: list[bytes] = []  # of definitions and contexts
    shared_files: bool = False
    retires: bool = False


class Loan(msgspec.Struct, array_like=True, frozen=True):
    client: int
    function: bytes
    context: bytes


class Done(msgspec.Struct, array_like=True, frozen=True):
    sequence: int
    results: list[tuple[int, int, int, bytes, int, int]]
    recalled: list[tuple[int, int, bool]]
    output: list[tuple[int, Output]]
    failures: list[Failure] = []


class Work(msgspec.Struct, array_like=True, frozen=True):
    acknowledged: int
    definitions: list[Definition]
    contexts: list[Context]
    forgotten: list[bytes]
    tasks: list[tuple[int, int, bytes, bytes, bytes, int, int]]
    loan: Loan | None = None


DECODERS: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    HELLO: msgspec.msgpack.Decoder(Hello),
    SUBMIT: msgspec.msgpack.Decoder(Submit),
    CANCEL: msgspec.msgpack.Decoder(tuple[list[int], bool]),
    BYE: msgspec.msgpack.Decoder(list[int]),
    RETIRE: msgspec.msgpack.Decoder(tuple[bytes, bool]),
    RETIRE_FOR: msgspec.msgpack.Decoder(tuple[int, bytes, bool]),
    WHO: msgspec.msgpack.Decoder(tuple[int]),
    REFUSED: msgspec.msgpack.Decoder(Refused),
    NEWS: msgspec.msgpack.Decoder(News),
    ANSWER: msgspec.msgpack.Decoder(tuple[int, int, bytes, int]),
    LOAN: msgspec.msgpack.Decoder(tuple[str, bytes, bytes]),
    CLAIM: msgspec.msgpack.Decoder(tuple[int]),
    REPORT: msgspec.msgpack.Decoder(Report),
    DONE: msgspec.msgpack.Decoder(Done),
    PONG: msgspec.msgpack.Decoder(list[int]),
    LEAVE: msgspec.msgpack.Decoder(list[int]),
    WORK: msgspec.msgpack.Decoder(Work),
    RECALL: msgspec.msgpack.Decoder(list[TaskId]),
    PING: msgspec.msgpack.Decoder(list[int]),
    END: msgspec.msgpack.Decoder(list[TaskId]),
}


def unpack(frame: bytes) -> tuple[int, Any]:
    """(kind, body). Raises: ValueError for anything that is not one of ours."""
    kind = frame[0] if frame else 0
    decoder = DECODERS.get(kind)
    if decoder is None:
        raise ValueError(f"unknown kind {kind}")
    try:
        return kind, decoder.decode(frame[1:] if len(frame) < 4096 else memoryview(frame)[1:])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None


def split_segments(counts: list[int], parts: list[bytes]) -> list[list[bytes] | None]:
    """The segments of each item of a batch, `parts` being all frames after the first. Raises: ValueError."""
    if not parts:
        if any(counts):
            raise ValueError("segments are missing")
        return [None] * len(counts)
    found: list[list[bytes] | None] = []
    at = 0
    for count in counts:
        if count < 0:
            raise ValueError("negative count of segments")
        found.append(parts[at : at + count] if count else None)
        at += count
    if at != len(parts):
        raise ValueError(f"{len(parts)} segments came, {at} were announced")
    return found
