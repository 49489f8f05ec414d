"""The ways in which people keep data in a module, and reach it from a task. This file has only tables.

In a container's code, `{0}` is the expression for the data, and `x` is a number.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Container:
    """`numbers` gives the content as a new list of numbers. `filled` makes a container that holds the number `{0}`."""

    empty: str
    filled: str
    numbers: str
    additions: tuple[str, ...]
    removals: tuple[str, ...] = ()


CLEAR = "{0}.clear()"
POP_ALL = "while {0}:\n    {0}.pop()"
DELETE_KEYS = "for key in list({0}):\n    del {0}[key]"
POP_KEYS = "for key in list({0}):\n    {0}.pop(key)"
KEYS_AND_COUNTS = "[number for pair in sorted({0}.items()) for number in pair]"
ALL_ROWS = "sorted(number for row in {0}.values() for number in row)"

CONTAINERS = {
    "list": Container(
        "[]",
        "[{0}]",
        "list({0})",
        ("{0}.append(x)", "{0}.append(x)", "{0}.extend([x, x])", "{0}.insert(0, x)", "{0} += [x]", "{0} = {0} + [x]"),
        (CLEAR, "del {0}[:]", "{0}[:] = []", POP_ALL),
    ),
    "heap": Container(
        "[]",
        "[{0}]",
        "sorted({0})",
        ("heapq.heappush({0}, x)", "bisect.insort({0}, x)"),
        (CLEAR, "while {0}:\n    heapq.heappop({0})"),
    ),
    "set": Container(
        "set()", "{{{0}}}", "sorted({0})", ("{0}.add(x)", "{0}.update([x])", "{0} |= {{x}}"), (CLEAR, POP_ALL)
    ),
    "deque": Container(
        "collections.deque(maxlen=5)",
        "collections.deque([{0}], 5)",
        "list({0})",
        ("{0}.append(x)", "{0}.appendleft(x)"),
        (CLEAR, "while {0}:\n    {0}.popleft()"),
    ),
    "dict": Container(
        "{}",
        "{{0: {0}}}",
        KEYS_AND_COUNTS,
        ("{0}[x % 3] = {0}.get(x % 3, 0) + 1", "{0}.setdefault(x % 3, 0)\n{0}[x % 3] += 1"),
        (CLEAR, DELETE_KEYS, POP_KEYS, "while {0}:\n    {0}.popitem()"),
    ),
    "counter": Container(
        "collections.Counter()",
        "collections.Counter([{0}])",
        KEYS_AND_COUNTS,
        ("{0}[x % 3] += 1", "{0}.update([x % 3])", "{0} += collections.Counter([x % 3])"),
        (CLEAR,),
    ),
    "defaultdict": Container(
        "collections.defaultdict(list)",
        "collections.defaultdict(list, {{0: [{0}]}})",
        ALL_ROWS,
        ("{0}[x % 2].append(x)", "{0}[x % 2] += [x]"),
        (CLEAR, POP_KEYS),
    ),
    "nested": Container(
        "{0: [], 1: []}",
        "{{0: [{0}], 1: []}}",
        ALL_ROWS,
        ("{0}[x % 2].append(x)", "{0}.setdefault(x % 2, []).append(x)", "row = {0}.get(x % 2)\nrow.append(x)"),
        ("for row in {0}.values():\n    row.clear()", "{0}[0].clear()\n{0}[1].clear()"),
    ),
    "cell": Container("[0]", "[{0}]", "[{0}[0]]", ("{0}[0] += x",), ("{0}[0] = 0",)),
    "pair": Container("([], [])", "([{0}], [])", "{0}[0] + {0}[1]", ("{0}[x % 2].append(x)",)),
    "array": Container('array.array("q")', 'array.array("q", [{0}])', "list({0})", ("{0}.append(x)",), ("del {0}[:]",)),
    "number": Container("0", "{0}", "[{0}]", ("{0} += 1", "{0} += x", "{0} = {0} + x", "{0} -= 1")),
    "text": Container('""', '"{0} "', "[int(word) for word in {0}.split()]", ('{0} += f"{{x}} "',)),
}


@dataclass(frozen=True)
class Home:
    """Where a module keeps its data. In `source`, `{fields}` are the formatted `field`s, and `{methods}` functions."""

    source: str
    field: str
    owner: str = ""
    receiver: str = ""
    """What a method calls the owner. It is empty if the owner has no methods."""


INSTANCE = "class State:\n    def __init__(self):\n{fields}\n{methods}\n"
IN_CONSTRUCTOR = "        self.{name} = {value}"
HOMES = {
    "global": Home("{fields}", "{name} = {value}"),
    "object": Home(INSTANCE + "state = State()", IN_CONSTRUCTOR, "state", "self"),
    "inner-object": Home(
        INSTANCE + "class App:\n    def __init__(self):\n        self.state = State()\n\napp = App()",
        IN_CONSTRUCTOR,
        "app.state",
        "self",
    ),
    "dataclass": Home(
        "@dataclasses.dataclass\nclass State:\n{fields}\n{methods}\nstate = State()",
        "    {name}: object = dataclasses.field(default_factory=lambda: {value})",
        "state",
        "self",
    ),
    "slots": Home(
        "@dataclasses.dataclass(slots=True)\nclass State:\n{fields}\n{methods}\nstate = State()",
        "    {name}: object = dataclasses.field(default_factory=lambda: {value})",
        "state",
        "self",
    ),
    "namespace": Home("state = types.SimpleNamespace()\n{fields}", "state.{name} = {value}", "state"),
    "class": Home("class State:\n{fields}\n{methods}", "    {name} = {value}", "State", "cls"),
}

ACCESSES = ("direct", "alias", "getter", "parameter", "owner-parameter", "owner-getter", "method", "bound-method")
"""How a function of the module gets at the data."""

WORK = {
    "history": "def work(x):\n    note(x)\n    return noted(), setting()",
    "flush": "def work(x):\n    note(x)\n    return take(), setting()",
    "batch": "def work(x):\n    note(x)\n    return take() if len(noted()) > 2 else [], setting()",
    "finally": """\
def work(x):
    try:
        note(x)
        return noted(), setting()
    finally:
        take()""",
    "lock": "lock = threading.Lock()\n\ndef work(x):\n    with lock:\n        note(x)\n    return noted(), setting()",
    "generator": """\
def rows(x):
    note(x)
    yield from noted()

def work(x):
    return list(rows(x)), setting()""",
    "callback": "def work(x):\n    list(map(note, [x, x + 1]))\n    return noted(), setting()",
    "comprehension": "def work(x):\n    [note(number) for number in (x, x + 1)]\n    return take(), setting()",
    "inner-function": "def work(x):\n    def step():\n        note(x)\n    step()\n    return noted(), setting()",
    "decorator": """\
def counted(function):
    @functools.wraps(function)
    def wrapper(x):
        note(x)
        return function(x)
    return wrapper

@counted
def work(x):
    return noted(), setting()""",
    "context-manager": """\
@contextlib.contextmanager
def span(x):
    yield
    note(x)

def work(x):
    with span(x):
        found = setting()
    return take(), found""",
    "with-class": """\
class Span:
    def __init__(self, x):
        self.x = x
    def __enter__(self):
        return self
    def __exit__(self, *error):
        note(self.x)

def work(x):
    with Span(x):
        found = setting()
    return noted(), found""",
}
"""Tasks that write through `note` and `take`."""

READING_WORK = (
    "def work(x):\n    return [], setting()",
    "def work(x):\n    found = []\n    for part in setting():\n        found.append(part)\n    return [], found",
    "def work(x):\n    seen = set()\n    seen.add(x)\n    seen.clear()\n    return [], setting()",
)
"""Tasks that write only their local variables."""


@dataclass(frozen=True)
class Idiom:
    """A module's source with `work`, and the calls that the program makes. `{}` stands for a number."""

    source: str
    calls: tuple[str, ...] = ()
    is_silent: bool = True
    setting: str = ""
    """An expression for what `work` reads of the idiom's own data, if that follows the program."""


IDIOMS = {
    "memo": Idiom("""\
_known = {}

def work(x):
    is_new = x % 3 not in _known
    if is_new:
        _known[x % 3] = x
    return [is_new, _known[x % 3]], setting()"""),
    "shared-memo": Idiom(
        """\
_known = {}

def work(x):
    key = hash(str(x % 3))
    if key not in _known:
        _known[key] = x % 3
    return [_known[key]], setting()""",
        ("work({})",),
        is_silent=False,
    ),
    "lazy-global": Idiom("""\
_model = None

def model(x):
    global _model
    if _model is None:
        _model = {"loaded by": x}
    return _model

def work(x):
    return [model(x)["loaded by"]], setting()"""),
    "lazy-field": Idiom(
        """\
class Scorer:
    def __init__(self):
        self.model = None
        self.requests = 0

    def load(self, x):
        if self.model is None:
            self.model = {"loaded by": x}
        return self.model

scorer = Scorer()

def count_request(x):
    scorer.requests += 1

def work(x):
    return [scorer.load(x)["loaded by"]], setting()""",
        ("count_request({})",),
    ),
    "cached-property": Idiom(
        """\
class Scorer:
    requests = 0

    @functools.cached_property
    def model(self):
        return {}

scorer = Scorer()

def count_request(x):
    scorer.requests += 1

def work(x):
    return [scorer.model.setdefault("loaded by", x)], setting()""",
        ("count_request({})",),
    ),
    "pid-guard": Idiom(
        """\
_owner = None
_events = []

def mine():
    global _owner, _events
    if _owner != os.getpid():
        _owner, _events = os.getpid(), []
    return _events

def work(x):
    mine().append(x)
    return list(mine()), setting()""",
        ("mine().append({})", "work({})"),
    ),
    "pid-session": Idiom(
        """\
_pid = os.getpid()
_session = None

def session(x):
    global _pid, _session
    pid = os.getpid()
    if _session is None or pid != _pid:
        _pid = pid
        _session = {"opened by": x}
    return _session

def work(x):
    return [session(x)["opened by"]], setting()""",
        ("session({})",),
    ),
    "library-object": Idiom(
        """\
_wrapper = None

def wrapper(x):
    global _wrapper
    if _wrapper is None:
        _wrapper = json.JSONEncoder(indent=x)
    return _wrapper

def work(x):
    return [wrapper(x).indent], setting()""",
        ("wrapper({})",),
    ),
    "instance-list": Idiom(
        """\
class Order:
    instances = []

    def __init__(self, x):
        Order.instances.append(self)
        self.number = len(Order.instances)

def work(x):
    return [Order(x).number], setting()""",
        ("Order({})",),
    ),
    "class-counter": Idiom(
        """\
class Order:
    made = 0

    def __init__(self, x):
        type(self).made += 1
        self.number = self.made

def work(x):
    return [Order(x).number], setting()""",
        ("Order({})",),
        is_silent=False,
    ),
    "next-number": Idiom(
        "_numbers = itertools.count()\n\ndef work(x):\n    return [next(_numbers)], setting()",
        ("work({})",),
        is_silent=False,
    ),
    "function-attribute": Idiom(
        """\
def counted(function):
    @functools.wraps(function)
    def wrapper(x):
        wrapper.calls += 1
        return function(x)
    wrapper.calls = 0
    return wrapper

@counted
def work(x):
    return [work.calls], setting()""",
        ("work({})",),
        is_silent=False,
    ),
    "closure": Idiom(
        """\
def recorder():
    seen = []
    def record(x):
        seen.append(x)
        return list(seen)
    return record

record = recorder()

def work(x):
    return record(x), setting()""",
        ("record({})",),
        is_silent=False,
    ),
    "mutable-default": Idiom(
        "def work(x, seen=[]):\n    seen.append(x)\n    return list(seen), setting()", ("work({})",), is_silent=False
    ),
    "statistics-by-key": Idiom(
        """\
STATISTICS = {"calls": 0, "failed": []}

def work(x):
    STATISTICS["calls"] += 1
    if x % 2:
        STATISTICS["failed"].append(x)
    return [STATISTICS["calls"], *STATISTICS["failed"]], setting()""",
        ("work({})",),
        is_silent=False,
    ),
    "objects-by-key": Idiom(
        """\
class Timer:
    def __init__(self):
        self.total = 0

    def observe(self, x):
        self.total += x
        return self.total

TIMERS = {"even": Timer(), "odd": Timer()}

def work(x):
    return [TIMERS["odd" if x % 2 else "even"].observe(x)], setting()""",
        ("work({})",),
        is_silent=False,
    ),
    "list-subclass": Idiom(
        """\
class Journal(list):
    def write(self, x):
        self.append(x)

journal = Journal()

def work(x):
    journal.write(x)
    return list(journal), setting()""",
        ("work({})",),
        is_silent=False,
    ),
    "seen-set": Idiom(
        """\
_seen = set()

def work(x):
    if x % 4 in _seen:
        return [0], setting()
    _seen.add(x % 4)
    return [1], setting()""",
        ("work({})",),
        is_silent=False,
    ),
    "derived-field": Idiom(
        """\
class Model:
    def __init__(self):
        self.fit(0)

    def fit(self, x):
        self.weight = x
        self.compiled = None

    def predict(self):
        if self.compiled is None:
            self.compiled = [self.weight]
        return self.compiled[0]

model = Model()

def fit(x):
    model.fit(x)

def work(x):
    return [], [model.predict(), *setting()[1:]]""",
        ("fit({})",),
        is_silent=False,
        setting="model.weight",
    ),
    "class-list": Idiom(
        """\
class Job:
    log = []

    def run(self, x):
        self.log.append(x)
        return list(self.log)

def work(x):
    return Job().run(x), setting()""",
        ("Job().run({})", "work({})"),
        is_silent=False,
    ),
}
"""A silent idiom is one for which the manual promises that there is no notice."""


@dataclass(frozen=True)
class Route:
    """How a task reaches the function `{f}` of the module `{m}`.

    `task` is a function with all its arguments but the last. It may need the script's `definition`, and a module of
    the source `relay`. `{r}` is the name of that module, and the start of the names that the script defines.
    """

    task: str
    definition: str = ""
    relay: str = ""


JOB = "class Job:\n    def run(self, x):\n        return {m}.{f}(x)"
ROUTES = {
    "plain": Route("{m}.{f}"),
    "from-import": Route("{r}_task", "from {m} import {f} as {r}_task"),
    "partial": Route("functools.partial({m}.{f})"),
    "script-function": Route("{r}_task", "def {r}_task(x):\n    return {m}.{f}(x)"),
    "script-import": Route("{r}_task", "def {r}_task(x):\n    from {m} import {f}\n    return {f}(x)"),
    "script-alias": Route("{r}_task", "from {m} import {f} as {r}_alias\ndef {r}_task(x):\n    return {r}_alias(x)"),
    "script-method": Route("{r}_Job().run", JOB.replace("Job", "{r}_Job")),
    "function-argument": Route("{r}_task, {m}.{f}", "def {r}_task(function, x):\n    return function(x)"),
    "other-module": Route("{r}.relay", relay="import {m}\n\ndef relay(x):\n    return {m}.{f}(x)"),
    "other-from-import": Route("{r}.relay", relay="from {m} import {f}\n\ndef relay(x):\n    return {f}(x)"),
    "late-import": Route("{r}.relay", relay="def relay(x):\n    import {m} as late\n    return late.{f}(x)"),
    "stored-partial": Route(
        "{r}.relay",
        relay="import functools, {m}\n\nstep = functools.partial({m}.{f})\n\ndef relay(x):\n    return step(x)",
    ),
    "default-argument": Route("{r}.relay", relay="import {m}\n\ndef relay(x, step={m}.{f}):\n    return step(x)"),
    "dispatch": Route(
        "{r}.relay", relay='import {m}\n\nSTEPS = {{"a": {m}.{f}}}\n\ndef relay(x):\n    return STEPS["a"](x)'
    ),
    "field-of-argument": Route(
        "{r}.relay, {r}.Job({m}.{f})",
        relay="class Job:\n    def __init__(self, step):\n        self.step = step\n\n"
        "def relay(job, x):\n    return job.step(x)",
    ),
    "property": Route(
        "{r}.relay",
        relay="import {m}\n\nclass Job:\n    def __init__(self, x):\n        self.x = x\n\n"
        "    @property\n    def outcome(self):\n        return {m}.{f}(self.x)\n\n"
        "def relay(x):\n    return Job(x).outcome",
    ),
    "module-object": Route(
        "{r}.relay", relay="import {m}\n\n" + JOB + "\n\njob = Job()\n\ndef relay(x):\n    return job.run(x)"
    ),
    "static-method": Route(
        "{r}.Job.run", relay="import {m}\n\nclass Job:\n    @staticmethod\n    def run(x):\n        return {m}.{f}(x)"
    ),
    "bound": Route("{r}.Job().run", relay="import {m}\n\n" + JOB),
    "callable": Route("{r}.Job()", relay="import {m}\n\n" + JOB.replace("run", "__call__")),
    "method-of-argument": Route(
        "{r}.relay, {r}.Job()", relay="import {m}\n\n" + JOB + "\n\ndef relay(job, x):\n    return job.run(x)"
    ),
    "inherited-method": Route(
        "{r}.relay",
        relay="import {m}\n\n" + JOB + "\n\nclass Daily(Job):\n    pass\n\ndef relay(x):\n    return Daily().run(x)",
    ),
    "other-decorator": Route(
        "{r}.relay",
        relay="""\
import functools, {m}

def traced(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)
    return wrapper

@traced
def relay(x):
    return {m}.{f}(x)""",
    ),
}
