"""Diagrams of generated recordings of tasks keep what is rare, and their counts add up."""

from __future__ import annotations

import random
import re
from xml.etree import ElementTree

import pytest
from msgspec.structs import replace

from zcluster.admin.messages.folding import ROWS_MAX
from zcluster.admin.messages.records import Bypassed, Mark
from zcluster.admin.messages.task_diagram import draw
from zcluster.admin.messages.task_matching import count_bypassed, join_notes
from zcluster.base.types import MS
from zcluster.system.message_notes import TaskNote


def generate(count, workers, requeued=()):
    """Return the diagram of tasks that run one after the other. Each of `requeued` runs again at the end."""
    rng = random.Random(count)
    names = [f"n1.w{number + 1}" for number in range(workers)]
    notes = []

    def add(what, number, kind="", **fields):
        notes.append(TaskNote(len(notes) * MS, what, 77, number, kind, **fields))

    def run(number):
        name = rng.choice(names)
        add("sent", number, "Work", peer=name)
        if number % 3 == 0 and number not in requeued:
            add("sent", number, "Recall", peer=name)
            add("received", number, "Reply", peer=name, detail="handed back")
            add("requeue", number, detail=f"handed back by {name}")
            add("sent", number, "Work", peer=name)
        add("received", number, "Done", peer=name, detail="returned", took=MS)
        add("sent", number, "Result")

    for number in range(1, count + 1):
        add("received", number, "Submit", function="work:f")
        if number in requeued:
            add("sent", number, "Work", peer=names[-1])
        else:
            run(number)
    for number in sorted(requeued):
        add("requeue", number, detail=f"{names[-1]} died")
        run(number)
    messages, marks = join_notes(notes)
    marks.append(Mark("killed", names[-1], len(notes), detail=f"{names[-1]} is killed with SIGKILL"))
    return draw("auto", dict.fromkeys(["router", *names], "up"), messages, marks, Bypassed(0, 0), [])


@pytest.mark.parametrize(("count", "workers"), [(5, 1), (40, 4), (300, 5), (1000, 64)])
def test_a_task_that_ran_again_keeps_its_rows_and_the_others_are_counted(count, workers):
    requeued = set(random.Random(workers).sample(range(1, count + 1), 3))
    drawing = generate(count, workers, requeued)
    words = [row.words for row in drawing.rows]
    for number in requeued:
        kinds = [text.split()[0].rstrip(":") for text in words if re.search(rf"task {number}\b", text)]
        assert kinds == ["Submit", "Work", "the", "Work", "Done", "Result"]
    folded = sum(int(found.replace(",", "")) for found in re.findall(r"(\d[\d,]*) tasks? done", "\n".join(words)))
    assert folded + sum(text.startswith("Done") for text in words) == count
    assert drawing.warnings == []
    assert len(words) < 150
    assert len(drawing.columns) == 2 + min(workers, 4)
    assert drawing.rows[-1].states == {f"n1.w{workers}": "down"}
    assert max(map(len, drawing.text().splitlines())) <= 80
    ElementTree.fromstring(drawing.svg())


def test_a_worker_in_the_shared_column_is_named():
    rows = [row for row in generate(20, 9).rows if row.arrows and row.arrows[0].receiver == "6 others"]
    assert rows
    assert all(re.match(r"Work to n1\.w\d: ", row.words) for row in rows)


def test_a_kill_stays_among_too_many_retries():
    drawing = generate(600, 2, range(1, 601))
    assert len(drawing.rows) <= ROWS_MAX
    assert "is killed" in drawing.rows[-1].words
    assert "requeue" in drawing.warnings[0]


def test_the_notes_of_one_message_are_joined_by_client_and_function():
    submits = [(9, 1, "f"), (9, 2, "f"), (9, 3, "g"), (4, 1, "f")]
    notes = [TaskNote(0, "received", client, number, "Submit", function=name) for client, number, name in submits]
    messages, marks = join_notes([*notes, TaskNote(1, "cut", 4, 5, whole=1)])
    assert [(one.client, one.tasks) for one in messages] == [(1, (1, 2)), (1, (3,)), (2, (4,))]
    assert [(mark.tasks, mark.detail) for mark in marks] == [((5,), "the calls that task 4 has not begun")]


def test_loaned_tasks_are_counted_from_the_first_note_of_each_worker():
    totals = [(100, 50, 5), (100, 70, 6), (200, 0, 0), (200, 3, 1)]
    assert count_bypassed(TaskNote(0, "loaned", pid, count, failed=failed) for pid, count, failed in totals) == (23, 2)


def test_a_repeated_result_is_no_run_and_a_failed_call_is_in_the_result():
    done = TaskNote(0, "received", 7, 1, "Done", "n1.w1", "a call failed", took=1234)
    notes = [done, replace(done, at=MS), TaskNote(2 * MS, "sent", 7, 1, "Result")]
    drawing = draw("auto", {"router": "up", "n1.w1": "up"}, *join_notes(notes), Bypassed(0, 0), [])
    assert [row.words for row in drawing.rows[1:]] == [
        "Done: task 1, repeated for a new router",
        "Result: task 1, a call failed",
    ]
    assert drawing.note.startswith("1 finished run ")


def test_a_client_that_leaves_drops_only_its_unanswered_tasks():
    notes = [TaskNote(0, "received", client, number, "Submit") for client, number in [(7, 1), (7, 2), (7, 3), (8, 1)]]
    notes += [TaskNote(1, "sent", 7, 1, "Result"), TaskNote(2, "left", 7, 0)]
    notes.append(TaskNote(3, "received", 7, 2, "Done", "n1.w1", "returned, also straight to the client"))
    assert [(mark.kind, mark.tasks) for mark in join_notes(notes)[1]] == [("drop", (3,))]
