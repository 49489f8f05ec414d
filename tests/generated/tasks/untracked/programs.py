"""Generate scripts that change their state before and after they create a pool, and print what tasks see.

A script takes the kind of its pool as an argument: see `pools`. A forked standard pool gets no later definitions and
globals, so the script tells it of them with `define` and `share`. With zcluster, those two calls do nothing.
"""

from __future__ import annotations

import random

MODULE = """
RATE = 1
TABLE = {"a": [1]}
LONG = []
hook = None
class Options:
    level = 0
def read(): return RATE, TABLE, Options.level, len(LONG), LONG[-1:]
def call_hook(): return hook and hook()
"""
HEAD = """
import decimal, functools, logging, os, sys
import config
from config import TABLE
from tests.generated.tasks.untracked.pools import open_pool

number, items, rows, calls = 0, [0], [[n] for n in range(1500)], []
alias, nested = items, {"items": items, "own": [0]}
inner = nested["own"]
def helper(): return "helper", number
def other(): return "other"
@functools.cache
def cached(): return "cached"
class Model:
    factor = 1
    def __init__(self): self.weights = [1]
    def score(self): return self.factor, self.weights, number, rows[-1]
class Derived(Model): pass
model, saved, operation, handlers = Model(), helper, other, {"first": helper}
config.hook = helper
def apply(function): return function()
def look_up(name): return globals()[name]
def largest(): return max(1, 2)
def count(): calls.append(1); return len(calls)
def prepare(): global prepared; prepared = number, list(items)
def read_later(): return later
"""
CHANGES = (
    "number = {n}",
    "items.append({n})",
    "items = [{n}]",
    "inner.append({n})",
    "nested['own'] = [{n}]",
    "rows[-1][0] = {n}",
    "rows = [[{n}]] * 3000",
    "model.weights.append({n})",
    "model = Model()",
    "Model.factor = {n}",
    "operation = helper",
    "operation = other",
    "handlers['first'] = other",
    "calls.append({n})",
    "config.RATE = {n}",
    "TABLE['a'].append({n})",
    "config.Options.level = {n}",
    "config.LONG.extend([{n}] * 1500)",
    "os.environ['COLOUR'] = '{n}'",
    "os.makedirs('d{n}', exist_ok=True); os.chdir('d{n}')",
    "decimal.getcontext().prec = {n}",
    "sys.setrecursionlimit(2000 + {n})",
    "logging.getLogger('app').setLevel({n})",
)
DEFINITIONS = (
    "def helper(): return {n}, items",
    "helper = lambda: ({n}, number)",
    "@functools.cache\ndef cached(): return {n}",
    "class Model:\n    def __init__(self): self.weights = [{n}]\n    def score(self): return self.weights, helper()",
)
LATER_VALUES = ("[{n}]", "items", "[nested, {n}]", "inner", "[TABLE]", "TABLE['a']")
VIEWS = (
    "number",
    "items, alias, alias is nested['items']",
    "nested, inner, inner is nested['own']",
    "len(rows), rows[-1]",
    "helper(), cached()",
    "saved(), operation(), handlers['first'](), saved is helper",
    "model.score(), isinstance(model, Model)",
    "Model().score(), Derived().score()",
    "config.RATE, TABLE, TABLE is config.TABLE",
    "os.environ.get('COLOUR'), os.path.basename(os.getcwd())",
    "decimal.getcontext().prec, sys.getrecursionlimit(), logging.getLogger('app').level",
)
CALLS = (
    "config.read",
    "config.call_hook",
    "largest",
    "read_later",
    "repr, (items, nested, TABLE)",
    "functools.partial(repr, items)",
    "Model().score",
    "apply, Model().score",
    "apply, cached",
    "look_up, 'number'",
    "look_up, 'nested'",
)


def generate(seed: int) -> str:
    """Return a script. With an odd seed, each of zcluster's runners is replaced after a few calls."""
    rng = random.Random(seed)

    def choose(templates: tuple[str, ...]) -> str:
        return rng.choice(templates).format(n=rng.randrange(2, 99))

    has_initializer = rng.random() < 0.5
    views = (*VIEWS, "prepared") if has_initializer else VIEWS
    calls = CALLS if seed % 2 else (*CALLS, "count", "count")
    body = [choose(CHANGES) for _ in range(rng.randrange(12))]
    body.append(f"pool = open_pool({'prepare' if has_initializer else None}, {6 if seed % 2 else None})")
    has_later = False
    for step in range(80):
        kind = rng.choices(("change", "define", "later", "builtin", "view", "call"), (8, 1, 1, 0.3, 4, 5))[0]
        if kind == "change":
            body.append(choose(CHANGES))
        elif kind == "define":
            body += [text := choose(DEFINITIONS), f"pool.define({text!r})"]
        elif kind == "later":
            body.append(f"later = {choose(LATER_VALUES)}")
            has_later = True
        elif kind == "builtin":
            body.append("max = min")
        elif kind == "view":
            text = f"def view{step}(): return {choose(views)}"
            body += [text, f"pool.define({text!r})", f"pool.show({step}, {choose(('', 'apply, '))}view{step})"]
        else:
            body += ["pool.share('later', later)"] * has_later + [f"pool.show({step}, {choose(calls)})"]
    lines = "\n".join([*body, "pool.close()"]).splitlines()
    return HEAD + "\n    ".join(['if __name__ == "__main__":', *lines]) + "\n"
