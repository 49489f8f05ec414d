"""The dispatcher's output: everything to be sent at the end of a loop iteration, grouped by receiver."""

import msgspec

from zcluster.tasks import protocol as p
from zcluster.tasks.protocol import Assignment, CancelReply, Context, Cut, Definition, Loan, Output, Result, TaskId


class ToWorker(msgspec.Struct):
    """The messages of one loop iteration for one worker. `buffers` holds the extra frames of `tasks`, in order."""

    worker: int
    definitions: list[Definition] = []
    contexts: list[Context] = []
    forgotten: list[bytes] = []
    tasks: list[Assignment] = []
    buffers: list[bytes] = []
    recall: list[TaskId] = []
    end: list[TaskId] = []
    loan: Loan | None = None


class ToClient(msgspec.Struct):
    """The messages of one loop iteration for one client.

    `granted` is the total number of tasks that the client may submit, counted from when it joined.
    """

    client: int
    granted: int
    results: list[Result] = []
    buffers: list[bytes] = []
    cancelled: list[CancelReply] = []
    started: list[int] = []
    output: list[Output] = []  # the router's own notices
    cuts: list[Cut] = []
    paused: p.Paused | None = None
    held: list[int] | None = None


class Actions(msgspec.Struct):
    """Everything that one loop iteration sends to workers and clients."""

    workers: list[ToWorker] = []
    clients: list[ToClient] = []
