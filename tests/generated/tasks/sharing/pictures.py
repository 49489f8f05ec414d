"""The oracle: a picture of some data in a task equals the picture in the program, at the submit.

A picture lists each object once, so it shows which objects are shared. Tasks and initializers write only *marks*, which
a picture lists apart. The programs import this file as a library.
"""

import collections
import functools
import json
import types

import zcluster

MARK = "mark "
PLAIN = (int, str, type(None))


def is_mark(value):
    return type(value) is str and value.startswith(MARK)


def fields(value):
    """Return the (key, content) of each part of an object, with the marks."""
    kind = type(value)
    if kind in (list, tuple, set, collections.deque):
        return [(item, None) if is_mark(item) else (None, item) for item in value]
    if issubclass(kind, dict):
        return list(value.items())
    if kind.__name__ == "ndarray":
        return [(None, int(value.sum())), (None, value.size)]
    if kind is functools.partial:
        return [(None, value.func), *((None, one) for one in value.args)]
    if kind is types.MethodType:
        return [(None, value.__self__)]
    if kind is types.FunctionType:
        held = [*(cell.cell_contents for cell in value.__closure__ or ()), *(value.__defaults__ or ())]
        return [(None, one) for one in held]
    if kind.__name__ == "Slotted":
        return [("item", value.item)]
    return sorted((name, one) for name, one in vars(value).items() if name.startswith(("item", MARK)))


def picture(*roots, text="", at=0):
    """Return (a row for each object, the marks of each row). In a row, a list of one number refers to another row.

    Args:
        text, at: afterwards, write this mark into the object that has this number, counted round and round.
    """
    numbers, objects = {}, [list(roots)]

    def refer(value):
        if type(value) in PLAIN:
            return value
        if id(value) not in numbers:
            numbers[id(value)] = len(objects)
            objects.append(value)
        return [numbers[id(value)]]

    rows, marks = [], []
    for value in objects:
        parts = fields(value)
        title = getattr(value, "__name__", "") or type(value).__name__
        if type(value) in (types.FunctionType, types.MethodType) or title == "Made":
            title = "code " + title
        rows.append([title, *(refer(one) for part in parts if not is_mark(part[0]) for one in part if one is not None)])
        marks.append([key for key, _ in parts if is_mark(key)])
    if text:
        write(objects[at % len(objects)], text)
    return rows, marks


def write(value, text):
    """Put a mark into an object, if it can hold one."""
    if type(value) is list:
        value.append(MARK + text)
    elif isinstance(value, dict):
        value[MARK + text] = 1
    elif type(value).__name__ == "Box":
        setattr(value, MARK + text, 1)


def compare(expected, found, copies):
    """Return a symptom and its detail. An object whose title begins with one of `copies` may arrive as several."""
    pairs, seen = [(0, 0)], {(0, 0)}
    for left, right in pairs:
        ours, theirs = ([[] if type(one) is list else one for one in row] for row in (expected[left], found[right]))
        if ours != theirs:
            return "wrong value", f"{short(found[right])} is {short(expected[left])} in the program"
        for one, other in zip(expected[left], found[right], strict=True):
            if type(one) is list and (one[0], other[0]) not in seen:
                seen.add((one[0], other[0]))
                pairs.append((one[0], other[0]))
    pairs = [pair for pair in pairs if not expected[pair[0]][0].startswith(copies)]
    for side, place in enumerate(("task", "program")):
        for row, count in collections.Counter(pair[side] for pair in pairs).items():
            if count > 1:
                return "wrong sharing", f"{short((expected, found)[side][row])} is {count} objects in the {place}"
    return "right", ""


def short(row):
    return row if len(row) < 30 else [*row[:8], "...", *row[-12:]]


def judge(expected, get, initialized, copies):
    """Write a verdict. `initialized` has the positions of the roots that must have the initializer's mark."""
    symptom, detail = "right", ""
    try:
        rows, marks = get()
    except zcluster.Conflict:
        pass
    except Exception as error:
        symptom, detail = f"raises {type(error).__name__}", str(error)
    else:
        symptom, detail = compare(expected, rows, copies)
        if symptom != "right":
            pass
        elif any(len(own) != len(set(own)) for own in marks):
            symptom, detail = "repeated write", str([own for own in marks if own])
        elif any(MARK + "first" not in marks[rows[0][1 + root][0]] for root in initialized):
            symptom, detail = "lost write", f"one of the roots {initialized} lacks the initializer's mark"
    with open("verdicts", "a") as file:
        print(json.dumps({"symptom": symptom, "detail": detail}), file=file)


class Checks:
    """Submits tasks, and judges them at `wait`."""

    def __init__(self, pool, uses_map, copies):
        self.pool, self.uses_map, self.copies = pool, uses_map, copies
        self.pending = []

    def submit(self, function, initialized=(), text=""):
        """Let each worker run the function. It writes its mark only if it is given a text."""
        expected = function("")[0]
        texts = [text and f"{text}.{number}" for number in range(3)]
        if self.uses_map:
            getters = [self.pool.map(function, texts, chunksize=1).__next__] * len(texts)
        else:
            getters = [self.pool.submit(function, one).result for one in texts]
        self.pending += [(expected, get, initialized) for get in getters]

    def wait(self):
        for check in self.pending:
            judge(*check, self.copies)
        self.pending.clear()
