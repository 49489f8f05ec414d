"""Check what the manual promises of compensations, messages, retries and restarts, from the notes alone."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from tests.generated.workflows.oracle import ROUNDING_S, Note, before, names, split, without_cancelled_work
from tests.generated.workflows.trees import BLOCKING_WAITS, MAILBOXES, RECEIVES, RETRIED_STEPS, Node

RAISED = ("Declined", "ExceptionGroup", "restart")
"""The outcomes that may come last before a failure. A restart is then from a branch that has outlived the function."""


def broken(tree: Node, notes: list[Note], unreceived: dict[str, list[str]]) -> Iterator[str]:
    yield from _messages(notes, unreceived)
    yield from _endings(tree, notes)
    earlier: list[Note] = []
    for history in split(notes, "history"):
        inherits = history[0][:2] == ("history", "restart") and names(history, "cancelled")
        yield from _compensations(history, set(names(earlier, "registering") if inherits else ()))
        earlier = history
        yield from _order_in_runs(tree, history, names(notes, "sent"))
    for attempt in split(without_cancelled_work(notes), "history", "attempt"):
        yield from _receivers(attempt)
        for name in sorted(set(names(attempt, "tried"))):
            yield from _tries(_node(tree, name), name, attempt)


def _node(tree: Node, name: str) -> Node:
    return next(node for node in tree.walk() if node.name == name.partition(".")[0])


# -- the end of a job -------------------------------------------------------------------------------------------------
def _endings(tree: Node, notes: list[Note]) -> Iterator[str]:
    """A job fails when it has used its retries, which a restart restores, and is cancelled only if that is asked."""
    failures, is_cancelled, is_halted, outcome = 0, False, False, ""
    for kind, name, _ in notes:
        if kind == "outcome":
            outcome = name
        elif kind == "cancelled":
            is_cancelled = True
        elif kind == "halted":
            is_halted = True
        elif (kind, name) == ("attempt", "failed"):
            failures += 1
        elif (kind, name) == ("history", "restart"):
            failures = 0
        elif kind == "job":
            if (name == "cancelled") != is_cancelled:
                yield f"the job is {name}, although it was {'' if is_cancelled else 'not '}cancelled"
            if name == "failed" and not is_halted and (failures != tree.retries or outcome not in RAISED):
                yield f"the job has failed after {failures} of {tree.retries} retries, and the outcome {outcome!r}"
            failures, is_cancelled, is_halted = 0, False, False


def _compensations(notes: list[Note], inherited: set[str]) -> Iterator[str]:
    """If a job fails or is cancelled, each compensation runs once, newest first, as the last thing before its end.

    A halt runs none. `tests.generated.sagas` judges when those that are `inherited` from before a restart may run.
    """
    undone = list(dict.fromkeys(names(notes, "undone")))
    for index, note in enumerate(notes):
        is_halted = note[:2] == ("job", "failed") and names(split(notes[:index], "job")[-1], "halted")
        if is_halted and names(notes[:index], "undoing"):
            yield "compensations have run after a halt"
        is_given_up = note.kind == "job" and note.name != "done" and not is_halted
        if is_given_up and (missed := set(names(notes[:index], "registered")) - set(undone)):
            yield f"the job has ended without its compensations {sorted(missed)}"
    if notes[-1][:2] not in (("job", "failed"), ("job", "cancelled")):
        if names(notes, "undoing"):
            yield f"{names(notes, 'undoing')} were undone, although the job has neither failed nor been cancelled"
        return
    undone = [name for name in undone if name not in inherited or name in names(notes, "registered")]
    if unknown := set(undone) - set(names(notes, "registering")):
        yield f"{sorted(unknown)} were undone, but not registered"
        return
    undoing = notes[len(before(notes, "undoing")) :]
    if any(note.kind in ("called", "registering", "attempt") for note in undoing):
        yield "the workflow went on after a compensation"
    first = {(note.kind, note.name): index for index, note in reversed(list(enumerate(notes)))}
    for index, earlier in enumerate(undone):
        for later in undone[index + 1 :]:
            if first.get(("registered", earlier), len(notes)) < first["registering", later]:
                yield f"{earlier!r} was undone before the newer {later!r}"
    yield from _repeated_compensations(notes)


def _repeated_compensations(notes: list[Note]) -> Iterator[str]:
    """One runs again only after an exception, a death or a cancellation of its run, and the older ones wait for it."""
    done: set[str] = set()
    unfinished = ""
    for run in split(without_cancelled_work(notes), "run"):
        for note in run:
            if note.kind == "undoing" and note.name in done:
                yield f"the compensation {note.name!r} ran again"
            if note.kind == "undoing" and unfinished not in ("", note.name):
                yield f"the compensation {note.name!r} has not waited for {unfinished!r}"
            if note.kind in ("undoing", "undone"):
                unfinished = note.name if note.kind == "undoing" else ""
            if note.kind == "undone":
                done.add(note.name)
        if names(run, "died"):
            done -= set(names(run, "undoing")[-1:])


# -- messages ---------------------------------------------------------------------------------------------------------
def _messages(notes: list[Note], unreceived: dict[str, list[str]]) -> Iterator[str]:
    """Each message is received in one history and in order, or is still unreceived.

    A run that dies may have stored a message without seeing it. If its attempt is not resumed, that one is not seen.
    """
    received: list[str] = []
    unseen_max = 0
    for history in split(notes, "history"):
        received += dict.fromkeys(name.partition(" by ")[0] for name in names(history, "received"))
        if names(history, "died") and (names(history, "cancelled") or names(history, "halted")):
            unseen_max += 1
    for mailbox in MAILBOXES:
        sent = [text for text in names(notes, "sent") if text.endswith(mailbox)]
        found = [text for text in received if text.endswith(mailbox)] + unreceived.get(mailbox, [])
        if found != [text for text in sent if text in found] or len(sent) - len(found) > unseen_max:
            yield f"{sent} were sent, but {found} were received or are left"


def _receivers(notes: list[Note]) -> Iterator[str]:
    """In all runs of an attempt, a message goes to one call."""
    receipts = {tuple(name.split(" by ")) for name in names(notes, "received")}
    for side in (0, 1):
        for name, count in Counter(receipt[side] for receipt in receipts).items():
            if count > 1:
                yield f"{name!r} is in several receipts: {sorted(one for one in receipts if name in one)}"


def _order_in_runs(tree: Node, notes: list[Note], all_sent: list[str]) -> Iterator[str]:
    """Each run gets the messages of a mailbox in order, unless a retry has taken another path."""
    earlier_calls: list[str] = []
    for attempt in split(notes, "attempt"):
        is_retry, has_new_step = attempt[0].kind == "attempt", False
        for run in split(attempt, "run"):
            calls, texts = [], []
            for kind, name, _ in run:
                has_new_step |= kind in ("began", "tried") and " chose " not in name
                if kind == "timed" and _node(tree, name).kind in RECEIVES:
                    calls.append(name)
                if kind == "received" and not (is_retry and (has_new_step or calls != earlier_calls[: len(calls)])):
                    texts.append(name.partition(" by ")[0])
            for mailbox in MAILBOXES:
                sent = [text for text in all_sent if text.endswith(mailbox) and text in texts]
                if sent != [text for text in texts if text in sent]:
                    yield f"one run has received {texts}, but they were sent as {sent}"
        earlier_calls = [] if is_retry else calls


def awaited_sources(tree: Node, notes: list[Note]) -> set[str]:
    """Return the mailboxes and children that must wake the job after its latest run."""
    run = split(notes, "run")[-1]
    unwound = names(run, "unwinding")
    if not unwound or not names(run, "suspended") or names(run, "cancelled"):
        return set()
    first = _node(tree, unwound[0])
    if first.kind in BLOCKING_WAITS:
        return {first.mailbox} if first.kind == "kept receive" else set()
    live = before(run, "unwinding")
    return set(Counter(names(live, "listening")) - Counter(names(live, "deaf")))


# -- the retries of a step --------------------------------------------------------------------------------------------
def _tries(node: Node, name: str, notes: list[Note]) -> Iterator[str]:
    """In one attempt, a step is tried as often as its options say. A failure just before a death may not count."""
    if node.kind not in RETRIED_STEPS:
        return
    options = node.options
    certain, possible, earliest = 0, 0, 0.0
    for run in split(notes, "run"):
        own = [note for note in run if note.name == name and note.kind in ("tried", "failed", "exhausted")]
        for note in own:
            if note.kind == "tried" and certain > options.retries:
                yield f"the step {name!r} was tried again after {certain} failures, with {options}"
            elif note.kind == "tried" and note.at < earliest - ROUNDING_S:
                yield f"the step {name!r} was tried {earliest - note.at:.0f} s early, with {options}"
            elif note.kind == "exhausted" and possible <= options.retries:
                yield f"the step {name!r} has raised after only {possible} failures, with {options}"
            elif note.kind == "failed":
                possible += 1
                if note is not own[-1] or not names(run, "died"):
                    certain += 1
                    earliest = note.at + options.pause(certain)
