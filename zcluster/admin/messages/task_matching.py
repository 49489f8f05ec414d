"""Joins the router's notes into messages and marks. Pure.

Clients and tasks are numbered from 1, in the order in which they first appear.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from zcluster.admin.messages.matching import to_ms
from zcluster.admin.messages.records import Bypassed, Mark, Message, TaskMark, TaskMessage
from zcluster.system.ask import ROUTER
from zcluster.system.message_notes import CALL_FAILED, DIRECT_COPY, TaskNote

REPEATED: Final = "repeated for a new router"


def count_bypassed(notes: Iterable[TaskNote]) -> Bypassed:
    """Count the tasks that have run under loans between the first and the last note of each worker."""
    totals: dict[int, list[TaskNote]] = defaultdict(list)
    for note in notes:
        if note.what == "loaned":
            totals[note.client].append(note)
    tasks = sum(max(0, each[-1].number - each[0].number) for each in totals.values())
    return Bypassed(tasks, sum(max(0, each[-1].failed - each[0].failed) for each in totals.values()))


def join_notes(notes: Sequence[TaskNote]) -> tuple[list[Message], list[Mark]]:
    """Return one message or mark for all notes that say the same at the same time."""
    groups: dict[object, list[TaskNote]] = defaultdict(list)
    for note in _with_history(notes):
        groups[note.at, note.what, note.client, note.kind, note.peer, note.function, note.detail, note.whole].append(
            note
        )
    clients: dict[int, int] = defaultdict(lambda: len(clients) + 1)
    labels: dict[tuple[int, int], int] = defaultdict(lambda: len(labels) + 1)
    messages: list[Message] = []
    marks: list[Mark] = []
    for group in groups.values():
        note = group[0]
        detail = note.detail
        if note.what == "cut":
            detail = f"the calls that task {labels[note.client, note.whole]} has not begun"
        tasks = tuple(sorted({labels[one.client, one.number] for one in group if one.number}))
        if note.what in ("sent", "received"):
            messages.append(_message(group, tasks, clients[note.client]))
        else:
            marks.append(TaskMark(note.what, ROUTER, to_ms(note.at), detail=detail, tasks=tasks))
    return messages, marks


def _with_history(notes: Sequence[TaskNote]) -> Iterator[TaskNote]:
    """Yield the notes about tasks, with what only other notes tell. A client that leaves drops its open tasks."""
    answered = {(note.client, note.number) for note in notes if note.kind == "Result" or DIRECT_COPY in note.detail}
    unanswered: dict[int, list[int]] = defaultdict(list)
    endings: dict[tuple[int, int], TaskNote] = {}
    for note in notes:
        task = note.client, note.number
        ending = endings.get(task)
        if note.what == "left":
            numbers = unanswered.pop(note.client, ())
            yield from (replace(note, what="drop", number=number, detail="the client has gone") for number in numbers)
        elif note.kind == "Done" and ending and note.took and (ending.peer, ending.took) == (note.peer, note.took):
            yield replace(note, detail=REPEATED, took=0)
        elif note.kind == "Result" and ending and ending.detail.startswith(CALL_FAILED):
            yield replace(note, detail=CALL_FAILED)
        elif note.what != "loaned":
            yield note
        if note.kind == "Done":
            endings[task] = note
        elif (note.kind == "Submit" or note.what == "cut") and task not in answered:
            unanswered[note.client].append(note.number)


def _message(group: Sequence[TaskNote], tasks: tuple[int, ...], client: int) -> TaskMessage:
    note = group[0]
    is_sent = note.what == "sent"
    took = sum(one.took for one in group)
    return TaskMessage(
        kind=note.kind,
        sender=ROUTER if is_sent else note.peer,
        receiver=note.peer if is_sent else ROUTER,
        sent_ms=to_ms(note.at) if is_sent else None,
        received_ms=None if is_sent else to_ms(note.at),
        fate="unknown" if is_sent else "arrived",
        detail=note.detail,
        tasks=tasks,
        client=client,
        function=note.function or None,
        calls=sum(one.calls or 1 for one in group) if any(one.calls > 1 for one in group) else None,
        took_ms=to_ms(took) if took else None,
    )
