"""Chooses, folds and words the rows of a recording of tasks, for `drawing`. Pure."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from zcluster.admin.messages.diagram import FAULT_SIGN, STATES, changes_state
from zcluster.admin.messages.drawing import BLUE, GREEN, GREY, ORANGE, PINK, PURPLE, Arrow, Drawing, Row, Sign, total
from zcluster.admin.messages.folding import ROWS_MAX, fold
from zcluster.admin.messages.records import Bypassed, Mark, Message, TaskMark, TaskMessage
from zcluster.admin.messages.task_matching import REPEATED
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import nanoseconds_text, plural
from zcluster.base.types import MS
from zcluster.system.message_notes import CLIENTS, HANDED_BACK

KEY: Final = "Pink: clients. Blue: choice of a worker. Green: result. Purple: bypass. Orange: fault."
RULES: Final = {
    "auto": "Idle workers take turns, but first those that have run the program.",
    "round_robin": "The workers take turns. Short tasks also go to busy ones, whatever they hold.",
    "random": "A task goes to a random idle worker. If there is none, a short task goes to any.",
    "least_loaded": "A task goes to the worker that holds the fewest.",
    "power_of_two": "A task goes to the less loaded of two random workers.",
}
NO_TASKS: Final = "No task has passed this cluster's router. Note that `Executor(N)` starts a cluster of its own."
COLOURS: Final = {
    **dict.fromkeys(("Submit", "Cancel", "Result"), PINK),
    **dict.fromkeys(("Work", "Recall", "Reply", "cut"), BLUE),
    "Done": GREEN,
    "Loan": PURPLE,
}
"""Any other kind, and any failure, is orange. Only purple and orange rows are rare."""
MARK_WORDS: Final = {"requeue": "queues {} again", "cut": "queues {}", "drop": "drops {}"}
WORKER_COLUMNS_MAX: Final = 4
RANGES_MAX: Final = 10

Item = Message | Mark


class _Row(NamedTuple):
    """One item, several submits that follow each other, or any items that are folded."""

    items: tuple[Item, ...]
    is_folded: bool = False


def draw(
    balance: str,
    states: Mapping[str, str],
    messages: Sequence[Message],
    marks: Sequence[Mark],
    bypassed: Bypassed,
    warnings: Sequence[str],
) -> Drawing:
    """`states` has the router and then each worker, "up" or "down" at the beginning."""
    _, *workers = states
    items: list[Item] = [*marks, *messages]
    items.sort(key=lambda item: item.at_ms)
    rows, folded = _choose_rows(items)
    column_of = _columns(workers, items)
    columns = {CLIENTS: "up"} | {name: state for name, state in states.items() if name not in column_of}
    columns |= dict.fromkeys(column_of.values(), "up")
    has_clients = any(isinstance(one, TaskMessage) and one.client > 1 for one in messages)
    runs = Counter(one.sender for one in messages if _is_run(one) for _ in _tasks(one))
    by_worker = total("finished runs", (f"on {name}" for name in workers for _ in range(runs[name])))
    failed = f" ({bypassed.failed:,} failed)" if bypassed.failed else ""
    loaned = [f"{plural(bypassed.tasks, 'task')} bypassed the router under loans{failed}"] if bypassed.tasks else []
    rule = RULES.get(balance, "The cluster's own policy is asked for each task.")
    counted = f"{plural(runs.total(), 'finished run')} and {plural(len(messages), 'message')}"
    return Drawing(
        title=f"Tasks, {plural(len(workers), 'worker')}, policy {escape(balance)}",
        opening=rule if messages or loaned else NO_TASKS,
        columns=columns,
        rows=[_finish(row, column_of, has_clients, [name for name in states if name not in column_of]) for row in rows],
        totals=[total("messages", (one.kind for one in messages)), by_worker, *loaned],
        note=f"{'; '.join([counted, *loaned])}. Time is not to scale.",
        warnings=[*warnings, *folded],
        key=KEY,
    )


def _choose_rows(items: Sequence[Item]) -> tuple[list[_Row], list[str]]:
    """Return the rows, and a warning if rare ones had to be folded. Then the faults of processes stay."""
    requeued = {task for item in items if item.kind == "requeue" and _colour(item) == ORANGE for task in _tasks(item)}

    def is_rare(item: Item) -> bool:
        return _colour(item) in (ORANGE, PURPLE) or not requeued.isdisjoint(_tasks(item))

    every = [_Row(tuple(alike)) for _, alike in groupby(items, _submit_key)]
    for wanted in (is_rare, lambda item: isinstance(item, Mark) and is_rare(item), lambda item: type(item) is Mark):
        rows = fold(every, partial(_has, wanted), _fold_run)
        folded = [item for row in rows if row.is_folded for item in row.items]
        if not any(map(wanted, folded)):
            break
    kinds = [item.kind for item in folded if is_rare(item)]
    return rows, [total(f"To fit {ROWS_MAX} rows, these are folded too", kinds) + "."] if kinds else []


def _submit_key(item: Item) -> object:
    """Return what submits must share to have one row. The key of any other item equals no other."""
    if isinstance(item, TaskMessage) and item.kind == "Submit":
        return item.client, item.function, item.detail
    return object()


def _has(wanted: Callable[[Item], bool], row: _Row) -> bool:
    return any(map(wanted, row.items))


def _fold_run(run: Sequence[_Row]) -> _Row:
    return _Row(tuple(item for row in run for item in row.items), is_folded=True)


def _columns(workers: Sequence[str], items: Sequence[Item]) -> dict[str, str]:
    """Return the workers that share the last column, with its name. The first used do not, above all after faults."""
    if len(workers) <= WORKER_COLUMNS_MAX:
        return {}
    used = dict.fromkeys(item.receiver for item in items if isinstance(item, Message) and item.receiver in workers)
    faulty = {item.node for item in items if isinstance(item, Mark) and item.kind != "started"}
    ranked = list(dict.fromkeys([*(name for name in used if name in faulty), *used, *workers]))
    others = ranked[WORKER_COLUMNS_MAX - 1 :]
    return dict.fromkeys(others, f"{len(others)} others")


def _finish(row: _Row, column_of: Mapping[str, str], has_clients: bool, processes: Sequence[str]) -> Row:
    item = row.items[0]
    if row.is_folded:
        return Row(item.at_ms, _count(row.items), GREY)
    if isinstance(item, TaskMessage):
        words = _message_words([one for one in row.items if isinstance(one, TaskMessage)], column_of, has_clients)
        arrow = Arrow(column_of.get(item.sender, item.sender), column_of.get(item.receiver, item.receiver))
        return Row(item.at_ms, words, _colour(item), [arrow])
    assert isinstance(item, Mark)
    node = item.node
    if isinstance(item, TaskMark):
        words = f"the router {MARK_WORDS[item.kind].format(_name_tasks(item.tasks))}: {item.detail}"
        return Row(item.at_ms, words, _colour(item), signs=[Sign(node, "◆")])
    state = "up" if item.kind == "started" else STATES[item.kind] if changes_state(item) else None
    states = {node: state} if node and state and node not in column_of else {}
    if item.kind == "power_cut":
        states = dict.fromkeys(processes, "down")
    sign = Sign(node and column_of.get(node, node), FAULT_SIGN[0])
    return Row(item.at_ms, item.detail, ORANGE, signs=[sign], states=states)


def _message_words(alike: Sequence[TaskMessage], column_of: Mapping[str, str], has_clients: bool) -> str:
    message = alike[0]
    function = escape(message.function or "its function")
    client = f"client {message.client}" if has_clients else "the client"
    if message.kind == "Loan":
        return f"Loan: {client} may now send calls of {function} straight to {message.receiver}, bypassing the router"
    facts = [_name_tasks([task for one in alike for task in one.tasks])]
    if any(one.calls for one in alike):
        facts[0] += f" ({plural(sum(one.calls or len(one.tasks) for one in alike), 'call')})"
    if message.kind == "Submit" and message.function:
        facts.append(function)
    if message.kind == "Submit" and has_clients:
        facts.append(f"from {client}")
    facts.append(message.detail)
    if len(alike) > 1:
        facts.append(f"in {len(alike):,} messages")
    if message.took_ms:
        facts.insert(1, f"ran {nanoseconds_text(round(message.took_ms * MS))}")
    worker = f" from {message.sender}" if message.sender in column_of else ""
    worker += f" to {message.receiver}" if message.receiver in column_of else ""
    return f"{message.kind}{worker}: {', '.join(filter(None, facts))}"


def _name_tasks(tasks: Sequence[int]) -> str:
    """Name tasks by their numbers, or count them if that would be long.

    >>> _name_tasks([4]), _name_tasks([1, 2, 3, 5, 6]), _name_tasks(range(1, 30, 2))
    ('task 4', 'tasks 1-3 5 6', '15 tasks between 1 and 29')
    """
    ranges = []
    for _, pairs in groupby(enumerate(tasks), lambda pair: pair[1] - pair[0]):
        run = [str(task) for _, task in pairs]
        ranges += run if len(run) < 3 else [f"{run[0]}-{run[-1]}"]
    if len(ranges) > RANGES_MAX:
        return f"{plural(len(tasks), 'task')} between {min(tasks)} and {max(tasks)}"
    return f"{'task' if len(tasks) == 1 else 'tasks'} {' '.join(ranges)}"


def _count(items: Sequence[Item]) -> str:
    counts = {
        "submitted": sum(len(_tasks(item)) for item in items if item.kind == "Submit"),
        "done": sum(len(_tasks(item)) for item in items if _is_run(item)),
        "queued again": sum(len(_tasks(item)) for item in items if item.kind == "requeue"),
    }
    texts = [f"{plural(count, 'task')} {what}" for what, count in counts.items() if count]
    return f"(folded: {', '.join([*texts, plural(sum(isinstance(item, Message) for item in items), 'message')])})"


def _tasks(item: Item) -> tuple[int, ...]:
    return item.tasks if isinstance(item, TaskMessage | TaskMark) else ()


def _is_run(item: Item) -> bool:
    return item.kind == "Done" and item.detail != REPEATED


def _colour(item: Item) -> int:
    if item.kind == "requeue" and item.detail.startswith(HANDED_BACK):  # a recall is a part of balancing
        return BLUE
    is_success = item.detail.startswith("returned") or item.detail in ("", HANDED_BACK, REPEATED)
    return ORANGE if item.kind in ("Done", "Result") and not is_success else COLOURS.get(item.kind, ORANGE)
