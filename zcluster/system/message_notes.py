"""The notes that nodes write during a recording of messages, and the pipe that carries them.

    <cluster>/run/messages.RANDOM.pipe      a named pipe; each line is one `Note` as JSON

The reader (`admin.messages`) creates the pipe, and all nodes (`node.tap`) write to it without ever waiting. A note
outlives its node in the pipe. The recording lasts as long as the pipe has its name: the reader removes that at the end,
and so does a node that cannot write, because the pipe is full or its reader is dead.
"""

from __future__ import annotations

from typing import Final

import msgspec

from zcluster.base.types import Index, Nanoseconds, Term

PIPES: Final = "run/messages.*.pipe"
CLIENTS: Final = "clients"
WHOLE_LOG: Final = "whole log"
"""The `detail` of `present` from a node that also notes `discard` and `install`. Those of 0.9.0 do not."""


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
    and `size_bytes` is a checkpoint's. New fields go last: an older reader ignores them, and any unknown `what`.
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
