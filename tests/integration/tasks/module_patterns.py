"""Modules as people write them, for test_module_data.py. The program calls `step(n)`, and then submits `task(n)`.

A pattern's `notices` are the names that must be reported, once each. `MODULE` stands for the name of the module.
"""

from __future__ import annotations

from typing import NamedTuple


class Pattern(NamedTuple):
    source: str
    notices: tuple[str, ...] = ()


# Each task must give what it gives in a process in which `step` never runs.
OF_EACH_PROCESS = {
    "buffer": Pattern(
        """
        _lines = []
        def step(n): _lines.append(n)
        def task(n): step(-n); taken = list(_lines); _lines.clear(); return taken
        """,
        ("_lines",),
    ),
    "swap": Pattern(
        """
        _lines = []
        def step(n): _lines.append(n)
        def task(n):
            global _lines
            taken, _lines = _lines, []
            return taken
        """,
        ("_lines",),
    ),
    "counter": Pattern(
        """
        calls = 0
        def step(n):
            global calls
            calls = calls + 1
        def task(n): step(n); return calls
        """,
        ("calls",),
    ),
    "maximum": Pattern(
        """
        best = 0
        def offer(score):
            global best
            best = max(best, score)
        def step(n): offer(100 + n)
        def task(n): offer(n); return best
        """,
        ("best",),
    ),
    "record_by_comparison": Pattern(
        """
        _best, _tags = 0, frozenset()
        def step(n):
            global _best, _tags
            if 100 * n > _best: _best = 100 * n
            _tags = _tags.union({n})
        def task(n): step(n / 100); return _best, sorted(_tags)
        """,
        ("_best", "_tags"),
    ),
    "singleton_by_new": Pattern(
        """
        class Metrics:
            _instance = None
            def __new__(cls):
                if cls._instance is None: cls._instance = super().__new__(cls); cls._instance.events = []
                return cls._instance
        def step(n): Metrics().events.append(n)
        def task(n): step(n); return len(Metrics().events)
        """,
        ("Metrics._instance",),
    ),
    "counts_by_get": Pattern(
        """
        counts = {}
        def step(n): counts[n % 2] = counts.get(n % 2, 0) + 1
        def task(n): step(n); return dict(counts)
        """,
        ("counts",),
    ),
    "groups": Pattern(
        """
        groups = {}
        def step(n): groups.setdefault(n % 2, []).append(n)
        def task(n): step(n); return repr(groups)
        """,
        ("groups",),
    ),
    "nested_default": Pattern(
        """
        import collections
        stats = collections.defaultdict(lambda: {"hits": 0})
        def step(n): stats[n % 2]["hits"] += 1
        def task(n): step(n + 1); return repr(dict(stats))
        """,
        ("stats",),
    ),
    "getter_and_helper": Pattern(
        """
        import collections
        _recent = collections.deque(maxlen=3)
        def recent(): return _recent
        def push(queue, *, item): queue.append(item)
        def step(n): push(recent(), item=n)
        def task(n): queue = recent(); push(queue, item=-n); return list(queue)
        """,
        ("_recent",),
    ),
    "heap": Pattern(
        """
        import heapq
        _heap = []
        def step(n): heapq.heappush(_heap, n)
        def task(n): step(-n); return sorted(_heap)
        """,
        ("_heap",),
    ),
    "bound_method": Pattern(
        """
        _seen = set()
        step = _seen.add
        def task(n): step(-n); return sorted(_seen)
        """,
        ("_seen",),
    ),
    "callback": Pattern(
        """
        _rows = []
        def step(n): _rows.append(n)
        def task(n): list(map(step, [0])); return len(_rows)
        """,
        ("_rows",),
    ),
    "context_manager": Pattern(
        """
        import contextlib
        _spans = []
        @contextlib.contextmanager
        def span(n): yield; _spans.append(n)
        class Timer:
            laps = 0
            def __enter__(self): return self
            def __exit__(self, *error): type(self).laps += 1
        def step(n):
            with span(n), Timer(): pass
        def task(n): step(n); return len(_spans), Timer.laps
        """,
        ("_spans", "Timer.laps"),
    ),
    "decorator": Pattern(
        """
        import functools
        def counted(function):
            calls = 0
            @functools.wraps(function)
            def wrapper(n):
                nonlocal calls
                calls += 1
                wrapper.seen.append(n)
                return calls, len(wrapper.seen)
            wrapper.seen = []
            return wrapper
        @counted
        def step(n): pass
        def task(n): return step(n)
        """,
        ("step.calls", "step.seen"),
    ),
    "private_field": Pattern(
        """
        class Base:
            def __init__(self): self.__rows = []
            def add(self, n): self.__rows.append(n); return len(self.__rows)
        class Log(Base):
            def add(self, n): return super().add(n)
        _log = Log()
        def step(n): _log.add(n)
        def task(n): return _log.add(n)
        """,
        ("_log._Base__rows",),
    ),
    "slots": Pattern(
        """
        import dataclasses
        @dataclasses.dataclass(slots=True)
        class Stats: rows: int = 0
        _stats = Stats()
        def step(n): _stats.rows += 1
        def task(n): step(n); return _stats.rows
        """,
        ("_stats.rows",),
    ),
    "singleton": Pattern(
        """
        class Stats:
            def __init__(self): self.rows = 0
        _stats = None
        def stats():
            global _stats
            if _stats is None: _stats = Stats()
            return _stats
        def step(n): stats().rows += 1
        def task(n): step(n); return stats().rows
        """,
        ("_stats",),
    ),
    "list_with_index": Pattern(
        """
        _items, _index, _dirty = [], {}, False
        def add(n):
            global _dirty
            _index[n] = len(_items); _items.append(n); _dirty = True
        def step(n): add(100 + n); saved()
        def saved():
            global _dirty
            _dirty = False
        def forget(): _index.clear()
        def task(n): add(n); return [_items[position] for position in _index.values()], _dirty
        """,
        ("_items", "_index"),
    ),
    "flag_of_a_tally": Pattern(
        """
        _ready, _rows = False, []
        def prepare():
            global _ready
            if not _ready: _rows.append("head"); _ready = True
        def step(n): prepare()
        def task(n): _rows.append(n) if n else None; n and prepare(); return list(_rows)
        """,
        ("_ready", "_rows"),
    ),
    "memo": Pattern(
        """
        _known = {}
        def square(n):
            if n not in _known: _known[n] = [n * n]
            return _known[n]
        def step(n): square(100 + n)
        def task(n): return square(n), len(_known)
        """
    ),
    "memo_of_a_decorator": Pattern(
        """
        def remembered(function):
            known = {}
            def wrapper(n):
                if n not in known: known[n] = function(n)
                return known[n], len(known)
            return wrapper
        @remembered
        def task(n): return n * n
        def step(n): task(100 + n)
        """
    ),
    "table_with_a_bound": Pattern(
        """
        _factorials, _top = {0: 1}, 0
        def task(n):
            global _top
            for i in range(_top + 1, n + 1): _factorials[i] = _factorials[i - 1] * i; _top = i
            return _factorials[n]
        def step(n): task(10 + n)
        """,
        ("_factorials", "_top"),
    ),
    "bounded_memo": Pattern(
        """
        _known = {}
        def square(n):
            try: return _known[n]
            except KeyError:
                if len(_known) > 2: _known.clear()
                _known[n] = n * n
                return _known[n]
        def step(n): square(100 + n % 2)
        def task(n): return square(n), len(_known)
        """
    ),
    "process_id": Pattern(
        """
        import os
        class Events:
            def __init__(self): self.owner, self.rows = None, []
            def mine(self):
                pid = os.getpid()
                if pid == self.owner: return self.rows
                self.owner, self.rows = pid, []
                return self.rows
        _events = Events()
        def step(n): _events.mine().append(n)
        def task(n): step(n); return len(_events.mine())
        """
    ),
    "process_id_of_the_import": Pattern(
        """
        import os
        _pid, _session = os.getpid(), None
        def session(n):
            global _pid, _session
            if _session is None or os.getpid() != _pid: _pid, _session = os.getpid(), [n]
            return _session
        step = task = session
        """
    ),
    "library_object": Pattern(
        """
        import json
        _ready, _encoder = False, None
        def encoder():
            global _ready, _encoder
            if not _ready: _encoder, _ready = json.JSONEncoder(), True
            return _encoder
        _first = []
        def step(n): encoder().encode(n)
        def task(n):
            if not _first: _first.append(encoder())
            return encoder() is _first[0]
        """
    ),
    "instances": Pattern(
        """
        class Item:
            all_of_MODULE = []
            def __init__(self): self.all_of_MODULE.append(self)
        def step(n): Item()
        def task(n): return [len(value) for value in vars(Item).values() if type(value) is list]
        """
    ),
    "model_beside_a_threshold": Pattern(
        """
        class Scorer:
            def __init__(self): self.model, self.path, self.threshold = None, "a", 0
            def score(self):
                was_loaded = self.model is not None
                if self.model is None: self.model = [self.path]
                return was_loaded, self.threshold >= 0
        _scorer = Scorer()
        def step(n): _scorer.threshold = n
        def task(n): return _scorer.score()
        """
    ),
    "cached_field": Pattern(
        """
        import functools
        class Scorer:
            requests = 0
            loads = []
            @functools.cached_property
            def model(self): Scorer.loads.append(1); return {}
        _scorer = Scorer()
        def step(n): _scorer.requests += 1
        def task(n): return _scorer.model, len(Scorer.loads)
        """
    ),
}

# Each task must give what a direct call gives at its submit.
OF_THE_PROGRAM = {
    "local_namesake": """
        _rules = set()
        def add(n): _rules.add(n)
        step = add
        def task(n): found = set(); found.add(n); return sorted(_rules)
    """,
    "copy": """
        _rules = []
        def step(n): _rules.append(n)
        def task(n): rules = _rules; rules = list(rules); rules.append(0); more = _rules[:]; more.clear(); return rules
    """,
    "instance_shadows_class": """
        class Job:
            tags, size = [], 0
            def __init__(self): self.tags = list(Job.tags)
            def grow(self): self.tags.append(0); self.size += 1; return self.tags, self.size
        def step(n): Job.tags.append(n); Job.size = n
        def task(n): return Job().grow()
    """,
    "loaded_with_a_flag": """
        _words, _loaded, SOURCE = [], False, 0
        def load(): _words.clear(); _words.extend([SOURCE] * 2)
        def ensure():
            global _loaded
            if _loaded: return
            load(); _loaded = True
        def step(n):
            global SOURCE, _loaded
            SOURCE, _loaded = n, False
            ensure()
        def task(n): ensure(); return list(_words)
    """,
    "registry_made_on_first_use": """
        _registry = None
        def registry():
            global _registry
            if _registry is None: _registry = {}
            return _registry
        def step(n): registry()[n] = n
        def task(n): return dict(registry())
    """,
    "memo_that_the_program_corrects": """
        _accounts = {}
        def account(name):
            if name not in _accounts: _accounts[name] = {"limit": 0}
            return _accounts[name]
        def step(n): account("a")["limit"] = n
        def task(n): return account("a")["limit"]
    """,
    "memo_that_the_program_invalidates": """
        import collections
        _known, _stats, RATE = {}, collections.Counter(), 0
        def price(item):
            if item not in _known: _stats["misses"] += 1; _known[item] = RATE * 2
            return _known[item]
        def step(n):
            global RATE
            RATE = n; _known["a"] = n * 2
        def task(n): return price("a")
    """,
    "numbered_words": """
        _ids, _words = {}, []
        def number(word):
            if word not in _ids: _ids[word] = len(_words); _words.append(word)
            return _ids[word]
        def step(n): number(f"unused {n}"); number(f"word {n}")
        def task(n): return number(f"word {n}")
    """,
    "assigned_by_both": """
        level = 1
        def step(n):
            global level
            level = n + 10
        def task(n): before = level; step(-10); return before
    """,
    "written_only_in_the_main_process": """
        import os
        _main, _rates = int(os.environ.setdefault("MAIN_OF_MODULE", str(os.getpid()))), {"rate": 0}
        def configure(n):
            if os.getpid() != _main or n is None: return
            _rates["rate"] = n
        step = configure
        def task(n): configure(None); return _rates["rate"]
    """,
    "cache_with_a_stamp": """
        _cache, _stamp, _version = {}, 0, 0
        def setting(key):
            global _stamp
            if _version > _stamp: _cache.clear(); _stamp = _version
            if key not in _cache: _cache[key] = str(_version)
            return _cache[key]
        def step(n):
            global _version
            _version = n; setting("a")
        def task(n): return setting("a")
    """,
    "sieve": """
        _primes, _limit = [2], 2
        def task(n):
            global _limit
            if n > _limit:
                for i in range(_limit + 1, n + 1):
                    if all(i % prime for prime in _primes): _primes.append(i)
                _limit = n
            return list(_primes)
        def step(n): task(10 * n)
    """,
    "index_of_a_dirty_table": """
        class Table:
            def __init__(self): self.rows, self.index, self.dirty = [], {}, False
            def find(self, row):
                if self.dirty:
                    self.index.clear(); self.index.update(zip(self.rows, range(99))); self.dirty = False
                return self.index.get(row)
        _table = Table()
        def step(n): _table.rows.append(n); _table.dirty = True; _table.find(n)
        def task(n): return _table.find(n)
    """,
    "memo_cleared_out_of_sight": """
        RATE = 0
        def remembered(function):
            known = {}
            def wrapper(n):
                if n not in known: known[n] = function(n)
                return known[n]
            wrapper.clear = known.clear
            return wrapper
        @remembered
        def price(n): return n * RATE
        def step(n):
            global RATE
            RATE = n; price.clear(); price(2)
        def task(n): return price(2) if n else None
    """,
    "memo_that_is_refreshed": """
        _known, SOURCE = {}, 0
        def read(key, refresh=False):
            if refresh or key not in _known: _known[key] = str(SOURCE)
            return _known[key]
        def step(n):
            global SOURCE
            SOURCE = n; read("a", refresh=True)
        def task(n): return read("a")
    """,
    "memo_in_a_field": """
        class Model:
            def __init__(self): self.rate, self.known = 0, {}
            def price(self, n):
                if n not in self.known: self.known[n] = n * self.rate
                return self.known[n]
        _model = Model()
        def step(n): vars(_model).update(rate=n, known={})
        def task(n): return _model.price(2)
    """,
    "singletons_of_a_decorator": """
        def singleton(cls):
            made = {}
            def get():
                if cls not in made: made[cls] = cls()
                return made[cls]
            return get
        @singleton
        class Config: rate = 0
        def step(n): Config().rate = n
        def task(n): return Config().rate
    """,
    "definitions": """
        _units = {}
        def define(name, factor):
            if name not in _units: _units[name] = float(factor)
        def step(n): define(n, n)
        def task(n): define(0, 0); return _units.get(n)
    """,
    "numbered_by_a_counter": """
        import itertools
        _ids, _sizes, _numbers = {}, {}, itertools.count()
        def number(word):
            if word not in _ids: _ids[word] = next(_numbers)
            return _ids[word], _sizes.setdefault(word, len(_sizes))
        def step(n): number(-n); number(n)
        def task(n): return number(n) if n else None
    """,
    "vocabulary": """
        class Vocabulary:
            def __init__(self): self.numbers, self.words, self.size = {}, {}, 0
            def add(self, word):
                if word not in self.numbers:
                    self.numbers[word] = self.size; self.words[self.size] = word; self.size += 1
                return self.numbers[word]
        _vocabulary = Vocabulary()
        def step(n): _vocabulary.add(-n); _vocabulary.add(n)
        def task(n): return _vocabulary.add(n) if n else None
    """,
    "expiring_entries": """
        _entries = {}
        def step(n): _entries[n] = n
        def task(n):
            if _entries.get(n, 0) < 0: del _entries[n]
            return _entries.get(n)
    """,
    "counts_of_reordered_items": """
        class Rule:
            def __init__(self, name): self.name, self.hits = name, 0
        _rules = [Rule("a"), Rule("b")]
        def step(n): _rules.reverse()
        def task(n):
            for rule in _rules:
                if rule.name == "a" and n == 0: rule.hits += 1
            return [rule.hits for rule in _rules if rule.name == "b"]
    """,
    "derived_field": """
        class Model:
            def __init__(self): self.fit(0)
            def fit(self, weight): self.weight = weight; self.forget()
            def forget(self): self.table = None
            def predict(self):
                if self.table is None: self.table = [self.weight]
                return self.table[0]
        _model = Model()
        def step(n): _model.fit(n)
        def task(n): value = _model.predict(); return value
    """,
    "library_object_with_an_argument": """
        import json
        _encoder = None
        def encoder(indent=None):
            global _encoder
            if _encoder is None: _encoder = json.JSONEncoder(indent=indent)
            return _encoder
        def step(n): encoder(3)
        def task(n): return encoder().encode([1]) if n else None
    """,
    "long_table_changed_through_a_getter": """
        _towns = {number: {"size": 0} for number in range(5000)}
        def large():
            found = []
            for town in _towns.values(): found.append(town)
            return found
        def step(n): large()[7]["size"] = n
        def task(n): return _towns[7]["size"]
    """,
    "long_table_changed_through_shared_rows": """
        _rows = [{"price": 0} for _ in range(5000)]
        _featured = _rows[4000:4003]
        def step(n): _featured[0]["price"] = n
        def task(n): return _rows[4000]["price"]
    """,
    "long_table_changed_by_a_library": """
        import operator
        _words = [str(number) for number in range(5000)]
        def step(n): operator.setitem(_words, 7, n)
        def task(n): return _words[7]
    """,
}

# Each task returns a count of its own, and a setting from the program's last step.
OF_BOTH = {
    "fields": Pattern(
        """
        class State:
            def __init__(self): self.rows, self.rate = [], 0
        _state = State()
        def step(n): _state.rows.append(n); _state.rate = n
        def task(n): _state.rows.append(n); return len(_state.rows), _state.rate
        """,
        ("_state.rows",),
    ),
    "untouched_field": Pattern(
        """
        import types
        _app = types.SimpleNamespace(stats=types.SimpleNamespace(calls=0), rate=0)
        def step(n): _app.rate = n
        def task(n): _app.stats.calls += 1; return _app.stats.calls, _app.rate
        """
    ),
    "keys": Pattern(
        """
        _state = {"rate": 0}
        def count(): _state["calls"] = _state.get("calls", 0) + 1
        def step(n): count(); _state["rate"] = n
        def task(n): count(); return _state["calls"], _state["rate"]
        """,
        ("_state.calls",),
    ),
    "field_of_each_item": Pattern(
        """
        class Rule:
            def __init__(self, rate): self.rate, self.hits = rate, 0
            def apply(self): self.hits += 1; return self.hits, self.rate
        _rules = {0: Rule(0)}
        def step(n): _rules[n] = Rule(n)
        def task(n): outcomes = [rule.apply() for rule in _rules.values()]; return outcomes[0][0], outcomes[-1][1]
        """
    ),
}
