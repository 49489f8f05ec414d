"""Generate histories from sequential runs, check them by brute force, and validate a given order.

None of it shares a line with the checker under test.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace
from itertools import product

from zcluster.checker.history import Kind, Operation, Output, Status

Value = str | None


def outcome(kind: str, value: Value, expect: Value, before: Value) -> tuple[Output, Value]:
    """(output, value afterwards) of one operation on a key whose value is `before`."""
    if kind == "get":
        return before, before
    if kind == "put":
        return None, value
    if kind == "delete":
        return before is not None, None
    if kind == "cas":
        return (True, value) if before == expect else (False, before)
    if kind == "increment":
        after = str(int(before or "0") + int(value or "0"))
        return after, after
    assert kind == "append"
    after = (before or "") + (value or "")
    return after, after


def is_number(value: Value) -> bool:
    return value is None or value.removeprefix("-").isdecimal()


def explains(operation: Operation, before: Value) -> tuple[bool, Value]:
    """(whether the operation may take effect here with the outcome it had, value afterwards)."""
    if operation.kind == "increment" and not is_number(before):
        return False, before
    output, after = outcome(operation.kind, operation.value, operation.expect, before)
    if operation.status != "ok" or operation.kind == "put":
        return True, after
    if operation.output is None and operation.kind in ("append", "delete"):
        return True, after
    return output == operation.output, after


Values = dict[str, Value]


def explains_all(operation: Operation, before: Values) -> tuple[bool, Values]:
    """The same on several keys. Comparisons are with values."""
    if operation.kind != "transact":
        possible, value = explains(operation, before.get(operation.key))
        return possible, {**before, operation.key: value}
    succeeded = all(before.get(key) == operand for key, operand in operation.compare)
    values = dict(before)
    for part in operation.then if succeeded else operation.otherwise:
        possible, values[part.key] = explains(part, values.get(part.key))
        if not possible:
            return False, before
    return operation.status != "ok" or operation.output == succeeded, values


def precedes(first: Operation, second: Operation) -> bool:
    return first.status == "ok" and first.returned is not None and first.returned < second.call


def brute_force(operations: Sequence[Operation], starts: Sequence[Value] = (None,)) -> bool:
    """Whether some order of the operations explains all: by trying them all. `starts`: of every key."""
    alive = [operation for operation in operations if operation.status != "fail"]
    keys = {key for operation in alive for key in operation.keys}

    def search(rest: frozenset[int], values: Values) -> bool:
        if all(alive[i].status == "unknown" for i in rest):
            return True
        for i in rest:
            if any(precedes(alive[j], alive[i]) for j in rest if j != i):
                continue
            possible, after = explains_all(alive[i], values)
            if possible and search(rest - {i}, after):
                return True
        return False

    return any(
        search(frozenset(range(len(alive))), dict(zip(keys, values, strict=True)))
        for values in product(starts, repeat=len(keys))
    )


def is_proof(operations: Sequence[Operation], order: Sequence[Operation], start: Value = None) -> bool:
    """Whether the order contains every `ok` operation once, unknown ones at most once, obeys time, and explains all."""
    wanted = {id(o) for o in operations if o.status == "ok"}
    placed = [id(o) for o in order]
    allowed = {id(o) for o in operations if o.status != "fail"}
    if len(set(placed)) != len(placed) or not wanted <= set(placed) <= allowed:
        return False
    latest_call, values = -(1 << 70), {key: start for operation in operations for key in operation.keys}
    for operation in order:
        if operation.status == "ok" and operation.returned is not None and operation.returned < latest_call:
            return False
        latest_call = max(latest_call, operation.call)
        possible, values = explains_all(operation, values)
        if not possible:
            return False
    return True


WRITES = ("put", "append", "cas")


def written(generator: random.Random, kind: Kind, number: int, values: int | None) -> Value:
    """What the operation with this number writes, appends or adds."""
    if kind == "increment":
        return f"{generator.randrange(values or 1 << 30)}"
    if kind not in WRITES:
        return None
    return f"v{number}." if values is None else f"{generator.randrange(values)}"


def run_clients(
    seed: int,
    *,
    operations: int,
    clients: int = 16,
    keys: int = 1,
    values: int | None = None,
    unknown: float = 0.0,
    kinds: Sequence[Kind] = ("put", "get", "delete", "cas", "append"),
    silent: float = 0.0,
    lag: int = 30,
) -> list[Operation]:
    """What clients of a correct store see: each operation takes effect at one moment between its call and its return.

    Args:
        values: how many different values are written; None: each is new.
        unknown: share of operations whose answer is lost; half of them take effect, perhaps much later.
        silent: share of appends and deletes that do not tell their outcome.
        lag: how long an operation takes at most; the next one of the client follows within a tenth of that.
    """
    generator = random.Random(seed)
    events: list[tuple[float, int, Operation]] = []
    clock = [generator.uniform(0, lag) for _ in range(clients)]
    for number in range(operations):
        client = min(range(clients), key=lambda c: clock[c])
        call = clock[client]
        returned = call + generator.uniform(1, lag)
        clock[client] = returned + generator.uniform(0, lag / 10)
        kind = generator.choice(kinds)

        lost = generator.random() < unknown
        operation = Operation(
            client=client,
            kind=kind,
            key=f"k{generator.randrange(keys)}",
            call=int(call * 1000),
            returned=None if lost else int(returned * 1000),
            status="unknown" if lost else "ok",
            value=written(generator, kind, number, values),
            line=number + 1,
        )
        if lost and generator.random() < 0.5:
            effect = float("inf")
        else:
            effect = generator.uniform(call, returned) + (generator.uniform(0, 20 * lag) if lost else 0)
        events.append((effect, number, operation))
    events.sort(key=lambda event: event[:2])
    store: dict[str, Value] = {}
    recent: dict[str, list[Value]] = {}
    finished = []
    for effect, _, operation in events:
        seen = recent.setdefault(operation.key, [None])
        if operation.kind == "cas":
            current = store.get(operation.key)
            new = None if generator.random() < 0.1 else operation.value
            operation = replace(
                operation, expect=current if generator.random() < 0.6 else generator.choice(seen[-5:]), value=new
            )
        if operation.kind == "transact":
            finished.append(transacted(operation, store, keys, generator, effect < float("inf")))
            continue
        before = store.get(operation.key)
        if operation.kind == "increment" and not is_number(before):
            operation = replace(operation, status="fail" if operation.status == "ok" else "unknown")
        elif effect < float("inf"):
            output, after = outcome(operation.kind, operation.value, operation.expect, before)
            store[operation.key] = after
            seen.append(after)
            if operation.status == "ok":
                quiet = operation.kind in ("append", "delete") and generator.random() < silent
                operation = replace(operation, output=None if quiet else output)
        finished.append(operation)
    finished.sort(key=lambda operation: operation.line)
    return finished


def transacted(
    asked: Operation, store: dict[str, Value], keys: int, generator: random.Random, takes_effect: bool
) -> Operation:
    """A transaction that compares one key, puts two and reads one; it takes effect on `store`."""
    compared, *others = (f"k{generator.randrange(keys)}" for _ in range(4))
    known = asked.status == "ok"
    compare = ((compared, store.get(compared) if generator.random() < 0.8 else "never"),)
    succeeded = store.get(compared) == compare[0][1]
    puts = [replace(asked, kind="put", key=key, value=f"t{asked.line}.{i}.") for i, key in enumerate(others[:2])]
    read = replace(asked, kind="get", key=others[2])
    applied = [*puts, read] if succeeded else [read]
    if takes_effect:
        for put in puts if succeeded else []:
            store[put.key] = put.value
    applied[-1] = replace(read, output=store.get(read.key) if known else None)
    left_out = [
        replace(part, status="fail" if known else "unknown") for part in ([read] if succeeded else [*puts, read])
    ]
    branches = (applied, left_out) if succeeded else (left_out, applied)
    then, otherwise = map(tuple, branches)
    output = succeeded if known else None
    return replace(asked, key="", output=output, compare=compare, then=then, otherwise=otherwise)


def random_history(
    generator: random.Random,
    count: int,
    *,
    values: int = 3,
    times: int = 12,
    unknown: float = 0.25,
    kinds: tuple[Kind, ...] = ("put", "get", "delete", "cas", "append"),
) -> list[Operation]:
    """Small and arbitrary: as likely wrong as right."""
    allowed = generator.sample(kinds, generator.randint(2, len(kinds)))
    known = ["0", "1", "2", "-1", "", "02"] if "increment" in kinds else ["a", "b", "", "ab", "aa", "c"]
    texts: list[Value] = [generator.choice(known) for _ in range(values)]
    found = []
    for line in range(1, count + 1):
        kind = generator.choice(allowed)
        call = generator.randrange(times)
        lost = generator.random() < unknown
        value = generator.choice(texts) if kind in WRITES else None
        if kind == "increment":
            value = generator.choice(["1", "1", "2", "-1", "0"])
        if kind == "cas" and generator.random() < 0.2:
            value = None
        output: Output = None
        if not lost:
            if kind == "get":
                output = generator.choice([None, *texts])
            elif kind == "cas":
                output = generator.random() < 0.6
            elif kind == "delete":
                output = generator.choice([None, True, False])
            elif kind == "append":
                assert value is not None
                output = generator.choice([None, value, *((t or "") + value for t in texts)])
            elif kind == "increment":
                output = generator.choice(["0", "1", "2", "3"])
        found.append(
            Operation(
                client=line,
                kind=kind,
                key="k",
                call=call,
                returned=None if lost else call + generator.randrange(times // 2),
                status="unknown" if lost else "ok",
                value=value,
                expect=generator.choice([None, *texts]) if kind == "cas" else None,
                output=output,
                line=line,
            )
        )
    return found


def random_transactions(generator: random.Random, count: int, *, unknown: float = 0.25) -> list[Operation]:
    """Small and arbitrary, on two or three keys, with transactions among the operations."""
    kinds: tuple[Kind, ...] = generator.choice([("put", "get"), ("put", "get", "cas", "delete"), ("get", "append")])
    values, keys = generator.randint(1, 3), generator.choice(["ab", "abc"])
    singles = random_history(generator, count, values=values, unknown=unknown, kinds=kinds)
    texts = [None, *sorted({o.value for o in singles if o.value is not None}), "x"]
    found = []
    for single in singles:
        operation = replace(single, key=generator.choice(keys))
        if generator.random() < 0.5:
            output = generator.random() < 0.6 if operation.status == "ok" else None
            compare = [(generator.choice(keys), generator.choice(texts[:2])) for _ in range(generator.randrange(3))]
            branches = []
            for applied in (output is True, output is False):
                status: Status = "ok" if applied else "fail" if operation.status == "ok" else "unknown"
                parts = [_random_part(generator, keys, texts, status) for _ in range(generator.randrange(3))]
                branches.append(tuple(replace(o, call=operation.call, returned=operation.returned) for o in parts))
            operation = Operation(
                operation.client, "transact", "", operation.call, operation.returned, operation.status, output=output
            )
            operation = replace(operation, compare=tuple(compare), then=branches[0], otherwise=branches[1])
        found.append(operation)
    return found


def _random_part(generator: random.Random, keys: str, texts: list[Value], status: Status) -> Operation:
    kind: Kind = generator.choice(("put", "put", "get", "delete", "append"))
    value = generator.choice(texts[1:]) if kind in WRITES else None
    output: Output = None
    if status == "ok" and kind == "get":
        output = generator.choice(texts)
    elif status == "ok" and kind == "delete":
        output = generator.choice([None, True, False])
    elif status == "ok" and kind == "append":
        output = generator.choice([None, value, "x" + (value or "")])
    return Operation(0, kind, generator.choice(keys), 0, None, status, value, None, output)
