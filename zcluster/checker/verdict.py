"""Check a whole history and, if it is not linearizable, find its *window*: a minimal part that no order explains.

Keys are checked one by one, except for keys that transactions join.

Each step that shrinks the window only weakens the constraints, so if the window has no order, neither has the history:

* Only operations that were called before the stuck one returned are kept. Those that had not returned by then become
  unknown: their outcome is dropped, and they may or may not have taken effect.
* Everything before the window is dropped, and the key may have any value at its start. (If the history is wrong only
  because the key was absent at first, the window starts where the history does.)
* Operations are forgotten one by one: read-only ones are dropped, and the others become unknown.

Remaining unknown operations whose values nothing in the window reads are counted, but not shown.

The search for an order is in `linearize` and `joint`; `text` and `draw` present a window.
"""

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Final, Literal

from zcluster.base.text.formatting import nanoseconds_text, shorten
from zcluster.checker.history import Comparison, KeyRange, Operation, by_component
from zcluster.checker.joint import JointSearch, is_odd_number
from zcluster.checker.linearize import OutOfTime, Search, SearchResult
from zcluster.checker.prefixes import expand_prefixes
from zcluster.checker.revisions import Contradiction, find_contradiction
from zcluster.checker.timeline import NEVER, before_increment
from zcluster.host.platform.clock import monotonic

Result = Literal["linearizable", "not_linearizable", "undecided"]
SHRINK_S_MAX: Final = 20.0
WHOLE_PATIENCE: Final = 5_000
JOINT_PATIENCE: Final = 500
PART_PATIENCE: Final = 2_000
"""Moves to try without progress: on a whole key before its parts are searched (doubled each round), and on a part."""
THRIFTS: Final = (10, 30, 3, 100)
"""Values for `thrift` of `linearize.Search.run`. Which one succeeds depends on the history."""
NEIGHBOURS: Final = 60
"""The number of operations in a part."""
PARTS: Final = 16
"""The number of parts to search before returning to the whole key."""


@dataclass(frozen=True)
class Verdict:
    """The result of checking a history. Keys are listed in the order of their first operation."""

    result: Result
    operations: int
    clients: int
    keys: int
    seconds: float
    failed_keys: list[str] = field(default_factory=list)
    undecided_keys: list[str] = field(default_factory=list)
    window: Window | None = None


def check_history(operations: Sequence[Operation], timeout_s: float = 60.0, *, explain: bool = True) -> Verdict:
    """Check whether a history is linearizable. Keys that are not decided within `timeout_s` are reported as undecided.

    Args:
        explain: also find the window of a failing history, which may take as long again, at most SHRINK_S_MAX.
    """
    began = monotonic()
    deadline = began + timeout_s
    length, clients = len(operations), len({operation.client for operation in operations})
    try:
        operations = expand_prefixes(operations, deadline)
    except OutOfTime:
        named = list(dict.fromkeys(key for operation in operations for key in operation.keys))
        return Verdict("undecided", length, clients, len(named), monotonic() - began, [], named)
    groups = dict(by_component(operations))
    contradiction = find_contradiction(operations)
    if contradiction is not None:
        proof = _window_of(contradiction)  # needs no search
        key_count = sum(map(len, groups))
        seconds = monotonic() - began
        return Verdict("not_linearizable", length, clients, key_count, seconds, [*proof.keys], [], proof)
    failed: dict[tuple[str, ...], SearchResult] = {}
    undecided: set[str] = set()
    smallest_first = sorted(groups.items(), key=lambda item: len(item[1]))  # a large group must not starve small ones
    for keys, group in smallest_first:
        try:
            searched = _decide(group, deadline)
        except OutOfTime:
            undecided.update(keys)
            continue
        if not searched.linearizable:
            failed[keys] = searched
    window = None
    if failed and explain:
        keys = min(failed, key=lambda k: returned(failed[k].stuck))
        window = find_window(groups[keys], failed[keys], monotonic() + min(max(timeout_s, 1.0), SHRINK_S_MAX))
    result: Result = "linearizable"
    if failed:
        result = "not_linearizable"
    elif undecided:
        result = "undecided"
    failed_keys: list[str] = []
    undecided_keys: list[str] = []
    for keys in groups:
        if keys in failed:
            failed_keys += keys
        undecided_keys += [key for key in keys if key in undecided]
    return Verdict(
        result=result,
        operations=length,
        clients=clients,
        keys=sum(map(len, groups)),
        seconds=monotonic() - began,
        failed_keys=failed_keys,
        undecided_keys=undecided_keys,
        window=window,
    )


def check_record(operations: Sequence[Operation], timeout_s: float = 60.0) -> Verdict:
    """Like `check_history`, for the history of a running store, in which at least one operation must succeed.

    A history without a success fits any store, so its verdict is undecided, with no undecided keys.
    """
    verdict = check_history(operations, timeout_s)
    if any(operation.status == "ok" for operation in operations):
        return verdict
    return replace(verdict, result="undecided")


def new_search(
    operations: Sequence[Operation], deadline: float = float("inf"), *, look_ahead: bool = True
) -> Search | JointSearch:
    """Return the search that supports these operations; if both do, the faster one."""
    if any(operation.kind == "transact" for operation in operations) or len({o.key for o in operations}) > 1:
        return JointSearch(operations, deadline, look_ahead=look_ahead)
    if any(operation.kind == "increment" for operation in operations) and not all(map(_is_plain, operations)):
        return JointSearch(operations, deadline, look_ahead=look_ahead)
    return Search(operations, deadline, look_ahead=look_ahead)


def _is_plain(operation: Operation) -> bool:
    """Whether a `timeline` supports this operation next to increments."""
    return not is_odd_number(operation) and (operation.kind != "increment" or operation.status != "unknown")


def _decide(operations: Sequence[Operation], deadline: float) -> SearchResult:
    """Alternate between searching all operations and searching small parts for a contradiction.

    To refute a history, the full search must exhaust every order from the start. A few operations usually prove the
    violation, and they usually lie near the furthest point that the search reached.

    Raises:
        OutOfTime: The deadline has passed.
    """
    search = new_search(operations, deadline)
    first_patience = WHOLE_PATIENCE if isinstance(search, Search) else JOINT_PATIENCE
    parts: Iterator[Part] | None = None
    for turn in count():
        patience = first_patience * 2**turn
        try:
            return search.run(thrift=THRIFTS[turn % len(THRIFTS)], patience=patience)
        except OutOfTime as stopped:
            if monotonic() > deadline:
                raise
            parts = parts or _parts(operations, stopped.near)
        for _, part in zip(range(PARTS), parts, strict=False):
            try:
                searched = any_order(part, False, deadline, patience=PART_PATIENCE)
            except OutOfTime:
                continue
            if not searched.linearizable:
                return searched
    raise AssertionError("unreachable")


def _parts(operations: Sequence[Operation], near: Sequence[Operation]) -> Iterator[Part]:
    """Yield parts of a history that overlap by half, starting with those closest to the given operations."""
    alive = sorted((o for o in operations if o.status != "fail"), key=lambda o: o.call)
    certain = [o for o in alive if o.status == "ok"]
    calls = [o.call for o in certain]
    middles = [bisect_left(calls, o.call) for o in near]
    begins = range(0, len(certain), NEIGHBOURS // 2)
    for first in sorted(begins, key=lambda i: min(abs(i + NEIGHBOURS // 2 - middle) for middle in middles)):
        end = returned(max(certain[first : first + NEIGHBOURS], key=returned))
        yield since(until(alive, end), certain[first].call)


# -- the window -------------------------------------------------------------------------------------------------------


POSSIBLE_MAX: Final = 5
Part = tuple[list[Operation], list[Operation]]
"""(operations that must be explained, in call order; operations that may have taken effect)"""


@dataclass(frozen=True)
class Window:
    """A part of a history that no order explains.

    Attributes:
        keys: the keys involved.
        operations: the operations that must all be explained, in call order.
        maybe: the operations that may have taken effect, in call order.
        from_start: the window starts with the history, so the key is absent; otherwise its first value is arbitrary.
        stuck: the operation that fits nowhere.
        order: one of the longest valid orders.
        values: the values, as text, before `order` and after each of its operations.
        possible: the values that `stuck` could have seen.
        hidden: the number of operations that are omitted because they do not help.
        why: the explanation, if the violation was found without a search.
    """

    keys: tuple[str, ...]
    operations: list[Operation]
    maybe: list[Operation]
    from_start: bool
    stuck: Operation
    order: list[Operation]
    values: list[str]
    possible: list[str]
    hidden: int = 0
    why: str = ""

    @property
    def key(self) -> str:
        return ", ".join(self.keys)

    def describe(self, operation: Operation) -> str:
        """Describe an operation's request and response."""
        return describe(operation, named=len(self.keys) > 1)


def returned(operation: Operation | None) -> int:
    """Return the time of an operation's response, which it must have."""
    assert operation is not None and operation.returned is not None
    return operation.returned


def forget(operation: Operation) -> Operation | None:
    """Return the operation as an unknown one, without its outcome; or None if it is read-only."""
    if operation.kind == "transact":
        return _forget_transaction(operation)
    if operation.kind == "get":
        return None
    if operation.kind == "cas" and operation.expect == operation.value:
        return None
    if operation.kind in ("cas", "delete") and operation.status == "ok" and operation.output is False:
        return None
    return _as_unknown(operation)


def _as_unknown(operation: Operation) -> Operation:
    return replace(operation, status="unknown", output=None)


def _forget_transaction(operation: Operation) -> Operation | None:
    if operation.status == "ok" and all(part.kind == "get" for part in operation.applied):
        return None
    then = tuple(map(_as_unknown, operation.then))
    otherwise = tuple(map(_as_unknown, operation.otherwise))
    return replace(operation, status="unknown", output=None, then=then, otherwise=otherwise)


def forget_all(operations: Sequence[Operation]) -> list[Operation]:
    return [forgotten for forgotten in map(forget, operations) if forgotten is not None]


def any_order(
    part: Part, from_start: bool, deadline: float, *, look_ahead: bool = True, patience: int = NEVER
) -> SearchResult:
    """Search a part of a history for an order; see `Search`.

    Raises:
        OutOfTime: The deadline has passed, or `patience` is used up.
    """
    certain, maybe = part
    search = new_search([*certain, *helpful(certain, maybe)], deadline, look_ahead=look_ahead)
    return search.run(from_start=from_start, patience=patience)


def helpful(certain: Sequence[Operation], maybe: Sequence[Operation]) -> Sequence[Operation]:
    """Return a sufficient subset of `maybe`: if an order exists with all of them, one exists with the subset.

    Between two operations of `certain`, unknown ones are only needed to get from one value to another value that is
    read, on a path that visits no value twice. So at most len(certain) operations with the same effect are needed, and
    all values that lead nowhere are equivalent. This does not hold with appends, increments or several keys; then all
    are kept.
    """
    if any(operation.kind in ("append", "increment", "transact") for operation in (*certain, *maybe)):
        return maybe
    looked_at = {operation.expect if operation.kind == "cas" else operation.output for operation in certain}
    leads_to: dict[object, set[str | None]] = {}  # new value -> the values that a cas expects before it
    for operation in maybe:
        if operation.kind == "cas":
            leads_to.setdefault(operation.value, set()).add(operation.expect)
    ways = [None, *looked_at]
    useful: set[object] = set()
    while ways:
        value = ways.pop()
        if value not in useful:
            useful.add(value)
            ways += leads_to.get(value, ())
    kept: list[Operation] = []
    alike: Counter[object] = Counter()
    for operation in sorted(maybe, key=lambda o: o.call):
        result = operation.value if operation.value in useful else _Elsewhere
        effect = (operation.kind == "cas", operation.expect, result)
        alike[effect] += 1
        if alike[effect] <= len(certain) and (operation.kind != "cas" or operation.expect in useful):
            kept.append(operation)
    return kept


class _Elsewhere:
    """A value that no operation reads."""


def _fails(part: Part, from_start: bool, deadline: float) -> bool:
    """Whether it is certain that no order exists."""
    try:
        return not any_order(part, from_start, deadline).linearizable
    except OutOfTime:
        return False


def find_window(operations: Sequence[Operation], searched: SearchResult, deadline: float) -> Window:
    """Shrink a failing history to a window. At the deadline, return the smallest window found so far."""
    alive = [operation for operation in operations if operation.status != "fail"]
    from_start, certain, maybe = _cut(*_end(alive, returned(searched.stuck), deadline), deadline)
    thin, maybe = _thin(certain, maybe, from_start, deadline)
    # Restore the outcomes of the relevant operations for the reader; that only adds constraints.
    matter = {_name(o) for o in maybe if _concerns(o, thin, certain[-1])}
    thin = [o for o in certain if o in thin or _name(o) in matter]
    maybe = [o for o in maybe if o.status != "ok" and _name(o) not in {_name(kept) for kept in thin}]
    try:
        small = any_order((thin, maybe), from_start, max(deadline, monotonic() + 5.0), look_ahead=False)
    except OutOfTime:
        small = searched
    return _window(thin, maybe, from_start, searched if small.linearizable else small)


def _name(operation: Operation) -> tuple[int, int, int]:
    """Return what identifies an operation, with or without its outcome."""
    return operation.line, operation.client, operation.call


def until(operations: Sequence[Operation], end: int) -> Part:
    """Cut the history at a moment: returned operations keep their outcomes, and running ones become unknown."""
    certain: list[Operation] = []
    rest: list[Operation] = []
    for operation in operations:
        if operation.call > end:
            continue
        if operation.status == "ok" and returned(operation) <= end:
            certain.append(operation)
        else:
            rest.append(operation)
    return sorted(certain, key=lambda o: o.call), forget_all(rest)


def since(part: Part, begin: int) -> Part:
    """Drop the history before a moment: operations that were running then become unknown."""
    certain, maybe = part
    running = [o for o in certain if o.call < begin <= returned(o)]
    return [o for o in certain if o.call >= begin], [*maybe, *forget_all(running)]


def _first(holds: Callable[[int], bool], low: int, high: int) -> int | None:
    """Return the smallest number from `low` to `high` for which a monotone condition holds, or None.

    This is an exponential search, so it is fastest for an answer near `low`.
    """
    last_false = low - 1
    step = 1
    while not holds(min(last_false + step, high)):
        if last_false + step >= high:
            return None
        last_false += step
        step *= 2
    first_true = min(last_false + step, high)
    while last_false + 1 < first_true:
        middle = (last_false + first_true) // 2
        if holds(middle):
            first_true = middle
        else:
            last_false = middle
    return first_true


NEAR: Final = 200
"""The number of operations before the search's furthest point that are searched for a contradiction first."""


def _end(alive: Sequence[Operation], reached: int, deadline: float) -> Part:
    """Return the history up to the first return after which no order exists.

    The search looks ahead, so that return may be later than where it stopped (`reached`), but never earlier.
    """
    returns = sorted(returned(o) for o in alive if o.status == "ok")
    low = returns.index(reached)
    begin = returns[max(0, low - NEAR)]

    def fails_near(index: int) -> bool:
        certain, maybe = since(until(alive, returns[index]), begin)
        return _fails((certain, maybe), False, deadline)

    def fails(index: int) -> bool:
        certain, maybe = until(alive, returns[index])
        return _fails((certain, maybe), True, deadline)

    index = _first(fails_near, low, min(low + NEAR, len(returns) - 1))
    if index is not None:
        return since(until(alive, returns[index]), begin)
    index = _first(fails, low, len(returns) - 1)
    if index is None:
        return until(alive, returns[-1])
    return until(alive, returns[index])


def _cut(
    certain: list[Operation], maybe: list[Operation], deadline: float
) -> tuple[bool, list[Operation], list[Operation]]:
    """Drop the longest beginning of a history whose rest still has no order.

    Returns:
        Whether the whole history is needed, then the certain and the unknown operations that remain.
    """

    def fails(count: int) -> bool:
        kept, possible = since((certain, maybe), certain[-count].call)
        return _fails((kept, possible), False, deadline)

    count = _first(fails, 1, len(certain))
    if count is None:
        return True, certain, maybe
    return False, *since((certain, maybe), certain[-count].call)


def _thin(
    certain: list[Operation], maybe: list[Operation], from_start: bool, deadline: float
) -> tuple[list[Operation], list[Operation]]:
    """Forget operations while the rest still has no order: halves first, then smaller pieces, then single ones."""
    size = max(1, len(certain) // 2)
    while True:
        position = 0
        changed = False
        while position < len(certain) and monotonic() < deadline:
            piece = certain[position : position + size]
            rest = certain[:position] + certain[position + size :]
            weaker = [*maybe, *forget_all(piece)]
            if rest and _fails((rest, weaker), from_start, deadline):
                certain = rest
                maybe = weaker
                changed = True
            else:
                position += size
        if (size == 1 and not changed) or monotonic() >= deadline:
            return certain, maybe
        size = max(1, size // 2)


def _window_of(contradiction: Contradiction) -> Window:
    """Build the window of two operations whose revisions contradict each other."""
    operations = sorted(
        {contradiction.first.call: contradiction.first, contradiction.second.call: contradiction.second}.values(),
        key=lambda o: o.call,
    )
    keys = tuple(dict.fromkeys(key for o in operations for key in o.keys))
    return Window(keys, operations, [], False, contradiction.second, [], [quoted(ANY)], [], why=contradiction.why)


def _window(certain: list[Operation], maybe: list[Operation], from_start: bool, searched: SearchResult) -> Window:
    """Build the window from a shrunk history and the search that found no order for it."""
    assert searched.stuck is not None
    shown = [o for o in maybe if o in searched.order or _concerns(o, certain, searched.stuck)]
    keys = tuple(dict.fromkeys(key for o in (*certain, *shown, searched.stuck) for key in o.keys))
    first = None if from_start else ANY
    ends = [values_of(order, first, keys, searched.stuck.keys)[-1] for order in searched.orders]
    return Window(
        keys,
        sorted(certain, key=lambda o: o.call),
        sorted(shown, key=lambda o: o.call),
        from_start,
        searched.stuck,
        searched.order,
        values_of(searched.order, first, keys),
        sorted(set(ends))[:POSSIBLE_MAX],
        len(maybe) - len(shown),
    )


def _concerns(operation: Operation, certain: Sequence[Operation], stuck: Operation) -> bool:
    """Whether another operation reads the value that this one writes. Absence counts only if `stuck` reads it."""
    if operation.kind == "transact":
        return any(_concerns(part, certain, stuck) for part in (*operation.then, *operation.otherwise))
    key = operation.key
    looked_at = [text for other in (*certain, stuck) for text in _looks_at(other, key)]
    if operation.kind == "append":
        return any(text is not None and operation.value is not None and operation.value in text for text in looked_at)
    if operation.kind == "increment":
        return any(text is not None for text in looked_at)
    written = None if operation.kind == "delete" else operation.value
    if written is None:
        return None in _looks_at(stuck, key) and (stuck.kind in ("get", "cas", "transact") or stuck.output is False)
    return written in looked_at


def _looks_at(operation: Operation, key: str) -> list[str | None]:
    """Return the values of a key that the operation's outcome depends on or reports."""
    if operation.kind == "transact":
        compared = [value for at, value in operation.compare if at == key and not isinstance(value, int)]
        return compared + [text for part in operation.applied for text in _looks_at(part, key)]
    if operation.key != key:
        return []
    if operation.kind == "cas":
        return [operation.expect]
    return [operation.output if isinstance(operation.output, str) else None]


def explanation(window: Window) -> list[str]:
    """Explain a window in sentences: its initial state, the longest valid order, and what does not fit."""
    if window.why:
        return [f"Whatever the order: {window.why}."]
    if not window.from_start:
        first = "Whatever the value before"
    elif len(window.keys) == 1:
        first = "At first the key is absent"
    else:
        first = "At first all keys are absent"
    stuck = window.stuck
    lines = []
    if window.order:
        steps = ", ".join(f"{window.describe(o)} (client {o.client})" for o in window.order)
        lines.append(f"{first}, the longest order that works is: {steps}.")
    else:
        lines.append(f"{first}, nothing can be placed before it.")
    met = _possible_text(window)
    lines.append(
        f"No place is left for {window.describe(stuck)} (client {stuck.client}): it {needs(stuck)}, and {met}."
    )
    if window.hidden == 1:
        lines.append("1 more operation that ran before or meanwhile makes no difference.")
    elif window.hidden:
        lines.append(f"{window.hidden:,} more operations that ran before or meanwhile make no difference.")
    return lines


def _possible_text(window: Window) -> str:
    """Say which values the stuck operation could have seen."""
    if window.possible == ["any value"]:
        return "no operation provides that"
    possible = " or ".join(window.possible)
    if len(window.keys) > 1:
        return f"there could only be {possible}"
    if possible == "absent":
        return "the key could only be absent"
    return f"the value could only be {possible}"


# -- operations, values and times as people read them -----------------------------------------------------------------


class _Any:
    """The marker for a value about which nothing is known."""


ANY: Final = _Any()
TEXT_MAX: Final = 32


def quoted(value: str | _Any | None, size_max: int = TEXT_MAX) -> str:
    """Quote a value for display, omitting the middle of a long one.

    >>> quoted("a"), quoted(None), quoted("0123456789" * 9, 20)
    ('"a"', 'absent', '"01234567…123456789"')
    """
    if isinstance(value, _Any):
        return "any value"
    if value is None:
        return "absent"
    plain = "".join(c if c.isprintable() else repr(c)[1:-1] for c in value)
    if len(plain) > size_max - 2:
        half = (size_max - 3) // 2
        plain = plain[:half] + "…" + plain[-(size_max - 3 - half) :]
    return f'"{plain}"'


def values_of(
    order: Sequence[Operation], first: str | _Any | None, keys: Sequence[str], told: Sequence[str] | None = None
) -> list[str]:
    """Return the values, as text, before an order and after each of its operations.

    With several keys, the first entry has the keys in `told` (None: all). Each later entry has the keys that the
    operation changed, or else all keys in `told`.
    """
    values: dict[str, str | _Any | None] = defaultdict(lambda: first, dict.fromkeys(keys, first))
    texts = [_texts(values, told or keys, len(keys) > 1)]
    for operation in order:
        before = values.copy()
        for one in _executed(operation, values):
            values[one.key] = _after(one, values[one.key])
        changed = [key for key in keys if values[key] is not before[key]]
        texts.append(_texts(values, told or changed or keys, len(keys) > 1))
    return texts


def _texts(values: Mapping[str, str | _Any | None], keys: Sequence[str], named: bool) -> str:
    if not named:
        return quoted(values[keys[0]])
    if all(isinstance(values[key], _Any) for key in keys):
        return quoted(ANY)
    return ", ".join(f"{key} = {quoted(values[key])}" for key in keys)


def _executed(operation: Operation, values: dict[str, str | _Any | None]) -> Sequence[Operation]:
    """Return the single-key operations that an operation executes."""
    if operation.kind != "transact":
        return (operation,)
    if operation.status == "ok":
        return operation.applied
    held = all(isinstance(values[key], _Any) or isinstance(v, int) or values[key] == v for key, v in operation.compare)
    return operation.then if held else operation.otherwise


def _after(operation: Operation, before: str | _Any | None) -> str | _Any | None:
    """Return a key's value after an operation on it, for display."""
    known = operation.status == "ok"
    match operation.kind:
        case "transact" | "list" | "count" | "delete_prefix":
            raise AssertionError("its operations are executed one by one")
        case "get":
            assert not isinstance(operation.output, bool)
            return operation.output if known else before
        case "put":
            return operation.value
        case "delete":
            return None
        case "cas":
            return before if known and operation.output is False else operation.value
        case "append":
            if known and isinstance(operation.output, str):
                return operation.output
            if isinstance(before, _Any):
                return ANY
            return (before or "") + (operation.value or "")
        case "increment":
            if known and isinstance(operation.output, str):
                return operation.output
            if isinstance(before, _Any):
                return ANY
            return str(int(before or "0") + int(operation.value or "0"))


def describe(operation: Operation, *, named: bool = False) -> str:
    """Describe a request and its response: `cas "1" → "2": true`. `named`: include the key."""
    if operation.key_range is not None:
        return _describe_range(operation.key_range, answered=operation.status == "ok")
    if operation.kind == "transact":
        return _describe_transaction(operation)
    text: str = f"{operation.kind} {operation.key}" if named else operation.kind
    if operation.kind == "cas":
        text += f" {quoted(operation.expect)} → {quoted(operation.value)}"
    elif operation.kind == "increment":
        text += f" by {operation.value}"
        if operation.status == "ok":
            text += f": {operation.output}"
        return text
    elif operation.value is not None:
        text += f" {quoted(operation.value)}"
    if operation.status != "ok" or operation.kind == "put":
        return text
    if isinstance(operation.output, bool):
        return f"{text}: {str(operation.output).lower()}"
    if operation.output is None and operation.kind in ("append", "delete"):
        return text
    return f"{text}: {quoted(operation.output)}"


def _describe_range(key_range: KeyRange, *, answered: bool) -> str:
    """Describe an operation on a prefix: `list "a/": a/1 = "x"`, `count "a/": 1`."""
    text = f"{key_range.kind} {quoted(key_range.prefix)}"
    if key_range.after is not None:
        text += f" after {quoted(key_range.after)}"
    if key_range.limit is not None:
        text += f" limit {key_range.limit}"
    if not answered:
        return text
    if key_range.kind != "list":
        return f"{text}: {key_range.size}"
    listed = ", ".join(f"{key} = {quoted(value)}" for key, value in key_range.pairs) or "nothing"
    return f"{text}: {listed}"


def _describe_transaction(operation: Operation) -> str:
    """Describe a transaction: `if a = "1": put a "2", get b: "3"`. With an outcome, only the applied branch is
    shown.
    """
    compared = " and ".join(map(_comparison_text, operation.compare))
    then = ", ".join(describe(part, named=True) for part in operation.then) or "nothing"
    otherwise = ", ".join(describe(part, named=True) for part in operation.otherwise) or "nothing"
    if not compared:
        return f"together {then}"
    if operation.status == "ok" and not operation.output:
        return f"unless {compared}: {otherwise}"
    if operation.status != "ok" and operation.otherwise:
        return f"if {compared}: {then}, else {otherwise}"
    return f"if {compared}: {then}"


def _comparison_text(comparison: Comparison) -> str:
    key, value = comparison
    if value == 0:  # revision 0 means that the key is absent
        value = None
    if isinstance(value, int):
        return f"{key} has revision {value}"
    return f"{key} = {quoted(value)}"


def needs(operation: Operation) -> str:
    """Describe the value that an operation must have seen, given its outcome."""
    if operation.status == "ok" and operation.key_range is not None and operation.key_range.size is not None:
        needed = f"needs exactly {operation.key_range.size} of its keys to exist"
        if operation.key_range.others is None:
            return needed
        named = shorten(", ".join(operation.keys), 80)
        return f"{needed} (besides {named}, exactly {operation.key_range.others} do at that time)"
    if operation.kind == "transact":
        compared = " and ".join(map(_comparison_text, operation.compare))
        told = [f"{part.key}: {needs(part)}" for part in operation.applied if part.output is not None]
        wanted = []
        if compared and operation.output:
            wanted.append(f"needs {compared}")
        elif compared:
            wanted.append(f"needs {compared} to be false")
        return "; ".join(wanted + told) or "must take effect"
    if operation.kind == "get":
        assert not isinstance(operation.output, bool)
        return f"needs {quoted(operation.output)}"
    if operation.kind == "cas":
        if operation.output:
            return f"needs {quoted(operation.expect)}"
        return f"needs any value except {quoted(operation.expect)}"
    if operation.kind == "delete" and operation.output is not None:
        return "needs a value" if operation.output else "needs no value"
    if operation.kind == "append" and isinstance(operation.output, str):
        data = operation.value or ""
        if not operation.output.endswith(data):
            return f"cannot give a value that does not end with {quoted(data)}"
        before = operation.output.removesuffix(data)
        if not before:
            return f"needs {quoted(before)} or no value"
        return f"needs {quoted(before)}"
    if operation.kind == "increment" and operation.status == "ok":
        before = before_increment(operation)
        if before == "0":
            return f"needs {quoted(before)} or no value"
        return f"needs {quoted(before)}"
    return "must take effect"


def span_text(operation: Operation, begin: int) -> str:
    """Format the time span of an operation, relative to `begin`."""
    end = nanoseconds_text(operation.returned - begin) if operation.returned is not None else "…"
    return f"{nanoseconds_text(operation.call - begin)} – {end}"
