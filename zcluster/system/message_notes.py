"""The notes that nodes and the router write during a recording of messages, and the pipe that carries them.

    <cluster>/run/messages.RANDOM.pipe      a named pipe; each line is one `Note` as JSON
    <cluster>/run/tasks.RANDOM.pipe         the same for the `TaskNote`s of the router (`tasks.router.tap`)

The reader (`admin.messages`) creates the pipe, and all nodes (`node.tap`) write to it without ever waiting. A note
outlives its node in the pipe. The recording lasts as long as the pipe has its name: the reader removes that at the end,
and so does a node that cannot write, because the pipe is full or its reader is dead.
"""

import os
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base.types import Index, Nanoseconds, Term

PIPES: Final = "run/messages.*.pipe"
TASK_PIPES: Final = "run/tasks.*.pipe"
HELD_NOTES_MAX: Final = 10_000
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

    No method raises, and any thread may call them. Only `find` uses the disk.

    Args:
        on_end: called whenever a recording has been left.
        start_job: runs a function in the thread that calls `find`.
    """

    def __init__(
        self, directory: Path, pattern: str, on_end: Callable[[], None], start_job: Callable[[Callable[[], None]], None]
    ) -> None:
        self._directory = directory
        self._pattern = pattern
        self._on_end = on_end
        self._start_job = start_job
        self._open: dict[Path, int] = {}
        self._held: list[bytes] | None = None
        self._lock = threading.Lock()  # no thread may write to a descriptor that another has closed

    def __bool__(self) -> bool:
        return bool(self._open) or self._held is not None

    def hold(self) -> None:
        """Keep the notes until `adopt`, so that the recordings that are found by then get them too."""
        with self._lock:
            self._held = self._held or []

    def find(self) -> dict[Path, int | None]:
        """Return the pipes that exist, each with a new descriptor unless it is open already. Pass that to `adopt`."""
        found: dict[Path, int | None] = {}
        with suppress(OSError):
            for path in self._directory.glob(self._pattern):
                found[path] = None if path in self._open else _open_pipe(path)
            return found
        return dict.fromkeys(self._open.copy()) | found

    def adopt(self, found: dict[Path, int | None]) -> None:
        """Join the recordings that have begun, and leave those that have ended."""
        with self._lock:
            self._open |= {path: pipe for path, pipe in found.items() if pipe is not None}
            for path in self._open.keys() - found.keys():
                self._end(path)
            self._release()

    def write(self, note: msgspec.Struct) -> None:
        line = msgspec.json.encode(note) + b"\n"
        with self._lock:
            if self._held is None:
                self._write(line)
                return
            self._held.append(line)
            if len(self._held) >= HELD_NOTES_MAX:
                self._release()

    def _release(self) -> None:
        held, self._held = self._held, None
        for line in held or ():
            self._write(line)

    def _write(self, line: bytes) -> None:
        for path, pipe in list(self._open.items()):
            try:
                os.write(pipe, line)  # all or nothing, because it is shorter than PIPE_BUF
            except OSError:
                self._end(path)

    def _end(self, path: Path) -> None:
        self._start_job(partial(_close_pipe, path, self._open.pop(path)))
        self._on_end()


def _open_pipe(path: Path) -> int | None:
    """Open a recording's pipe for writing. Remove it if its reader is dead."""
    with suppress(OSError):
        status = path.lstat()
        if stat.S_ISFIFO(status.st_mode) and status.st_uid == os.geteuid():  # members of the group may write here
            try:
                return os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
            except OSError:
                path.unlink()
    return None


def _close_pipe(path: Path, pipe: int) -> None:
    with suppress(OSError):
        path.unlink()
    os.close(pipe)
