"""The notes that nodes and the router write during a recording of messages, and the pipe that carries them.

    <cluster>/run/messages.RANDOM.pipe      a named pipe; each line is one `Note` as JSON
    <cluster>/run/tasks.RANDOM.pipe         the same for the `TaskNote`s of the router (`tasks.router.tap`)

The reader (`admin.messages`) creates the pipe, and all nodes (`node.tap`) write to it without ever waiting. A note
outlives its node in the pipe. The recording lasts as long as the pipe has its name: the reader removes that at the end,
and so does a node that cannot write, because the pipe is full or its reader is dead.
"""

from __future__ import annotations

import os
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base.types import Index, Nanoseconds, Term

PIPES: Final = "run/messages.*.pipe"
TASK_PIPES: Final = "run/tasks.*.pipe"
CLIENTS: Final = "clients"
CALL_FAILED: Final = "a call failed"
DIRECT_COPY: Final = "also straight to the client"
HANDED_BACK: Final = "handed back"
"""These three are the parts of a `TaskNote.detail` that a reader looks for."""
WHOLE_LOG: Final = "whole log"
"""The `detail` of `present`. Without it, a reader of 0.12.0 warns that `discard` and `install` are not noted."""


class Note(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One thing that a node did. No field can hold a key or a value.

        what                kind            first, last     number
        sent, received      the message's   its indexes     tells it from similar messages
        request, reply      the message's                   the same for a request and its reply
        present, role       the role                        the node's incarnation
        commit                              the indexes
        batch               "vote" or ""    its entries     its `seq`, as it goes to the log writer
        written, synced                                     the `seq` of the last such batch
        discard                             its entries
        install                             the checkpoint's

    A node writes `present` whenever it has looked for pipes. `writes` counts the operations in a request or in entries,
    and `size_bytes` is a checkpoint's. New fields go last: a reader of 0.12.0 ignores them, and any unknown `what`.
    """

    node: str
    at: Nanoseconds
    what: str
    kind: str = ""
    term: Term | None = None
    first: Index | None = None
    last: Index | None = None
    number: int = 0
    detail: str = ""
    peer: str = CLIENTS
    took: Nanoseconds = 0
    writes: int | None = None
    size_bytes: int | None = None


class TaskNote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One thing that the router did with one task. No field can hold an argument or a result.

        what                client, number
        sent, received      the task's id; the number of a loan is 0. The notes of one message have the same time
        requeue             the task's id. `detail` is the reason
        cut                 the id of a part of the chunk with the number `whole`
        left                a client that has gone, and 0
        loaned              a worker's pid, and how many tasks it has run under loans; `failed` of them have failed

    The router writes `loaned` for each worker when it joins a recording, and then on changes. New fields go last.
    """

    at: Nanoseconds
    what: str
    client: int
    number: int
    kind: str = ""
    peer: str = CLIENTS
    detail: str = ""
    function: str = ""
    calls: int = 0  # 0 for a single call, and for a chunk whose size the program has set
    took: Nanoseconds = 0
    whole: int = 0
    failed: int = 0


class Pipes:
    """One process's end of the recordings whose pipes match `pattern`. It is true while there is one.

    No method waits or raises, and any thread may call them. `on_end` is called whenever a recording has been left.
    """

    def __init__(self, directory: Path, pattern: str, on_end: Callable[[], None]) -> None:
        self._directory = directory
        self._pattern = pattern
        self._on_end = on_end
        self._open: dict[Path, int] = {}
        self._lock = threading.Lock()  # no thread may write to a descriptor that another has closed

    def __bool__(self) -> bool:
        return bool(self._open)

    def look(self) -> None:
        """Join the recordings that have begun, and leave those that have ended."""
        with self._lock, suppress(OSError):
            paths = set(self._directory.glob(self._pattern))
            for path in self._open.keys() - paths:
                self._end(path)
            for path in paths - self._open.keys():
                self._join(path)

    def write(self, note: msgspec.Struct) -> None:
        line = msgspec.json.encode(note) + b"\n"
        with self._lock:
            for path, pipe in list(self._open.items()):
                try:
                    os.write(pipe, line)  # all or nothing, because it is shorter than PIPE_BUF
                except OSError:
                    self._end(path)

    def _join(self, path: Path) -> None:
        status = path.lstat()
        if stat.S_ISFIFO(status.st_mode) and status.st_uid == os.geteuid():  # members of the group may write here
            try:
                self._open[path] = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
            except OSError:
                self._end(path)

    def _end(self, path: Path) -> None:
        with suppress(OSError):
            path.unlink()
        if path in self._open:
            os.close(self._open.pop(path))
        self._on_end()
