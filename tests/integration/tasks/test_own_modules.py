"""A task sees the program's own modules as they are at the submit. Each test is a script, as in `test_program`.

tests/generated/tasks covers sequences of ordinary changes. These tests cover values that need a rule of their own.
The scripts use `setattr` with a variable, so that their source does not show what they change.
"""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

HEAD = """
import warnings
from unittest import mock
from zcluster.errors import Unpicklable
import shop
def put(name, value, owner=shop): setattr(owner, name, value)
def same(function, *args): assert (got := run(function, *args)) == function(*args), (got, function(*args))
def refused(function, word):
    try: got = run(function)
    except Unpicklable as error: assert word in str(error), error
    else: raise AssertionError(got)
def main():
"""


def check(directory: Path, module: str, text: str, warm: bool = False) -> None:
    (directory / "shop.py").write_text(textwrap.dedent(module))
    body = textwrap.indent(textwrap.dedent(text), "    ")
    first = "run(lambda: shop.__name__); " if warm else ""
    script(directory, f"{HEAD}{body}\nif __name__ == '__main__': warnings.simplefilter('error'); {first}main()")


before_and_after_first_submit = pytest.mark.parametrize("warm", [False, True])


@before_and_after_first_submit
def test_the_real_thing_never_runs_under_a_mock(tmp_path: Path, warm: bool) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/post.py").write_text("def send(): return 'real'\nclass Session:\n def get(s): return 1")
    module = """
        import sys; sys.path.append("site-packages")
        import post
        def send(): return "real"
        class Mailer:
            def send(self): return "real"
        mailer, session, table = Mailer(), post.Session(), {"send": send}
        def use():
            results = send(), Mailer().send(), mailer.send(), table["send"](), post.send(), session.get()
            return [one if type(one) in (str, int) else "mocked" for one in results]
    """
    text = """
        names = "session", "send", "Mailer", "Mailer.send", "mailer", "mailer.send", "post", "post.send", "session.get"
        patches = [mock.patch(f"shop.{name}") for name in names]
        patches += [mock.patch("shop.send", autospec=True), mock.patch.dict(shop.table, send=mock.MagicMock())]
        for patch in patches:
            with patch: assert "mocked" in run(shop.use); same(shop.use)
            same(shop.use)
        with mock.patch("shop.send", side_effect=(line for line in "ab")): refused(shop.use, "generator")
    """
    check(tmp_path, module, text, warm)


def test_a_mock_keeps_its_configuration(tmp_path: Path) -> None:
    module = """
        import asyncio
        api = None
        def double(number): return 2 * number
        async def fetch(): return "real"
        class Store:
            def get(self, key): return "real"
        def call(): return double(4), asyncio.run(fetch()), Store().get("a")
        def use():
            with api.open() as file: return file.read(), list(api), api.size, api.kind, str(api)
        def read(): return open("missing").read()
    """
    text = """
        with mock.patch("shop.double", wraps=shop.double), mock.patch("shop.fetch", return_value=1): same(shop.call)
        with mock.patch("shop.Store.get", autospec=True, side_effect=lambda store, key: key): same(shop.call)
        with mock.patch("shop.Store", autospec=True) as store, mock.patch("shop.fetch", autospec=True) as fetch:
            for fetch.return_value in (1, 2):
                store.return_value.get.side_effect = [5, 6]
                same(shop.call); same(shop.call)
        with mock.patch("shop.api", size=3) as api:
            api.open.return_value.__enter__.return_value.read.return_value = "text"
            api.__iter__.return_value, api.__str__ = [1], lambda _: "shown"
            type(api).kind = mock.PropertyMock(return_value="kind")
            same(shop.use); same(shop.use)
        with mock.patch("shop.open", mock.mock_open(read_data="data")): refused(shop.read, "generator")
    """
    check(tmp_path, module, text)


def test_an_initializer_serves_every_run_of_a_page(tmp_path: Path) -> None:
    (tmp_path / "page.py").write_text("model = None\ndef load():\n global model; model = 7\ndef use(): return model")
    text = """
        import runpy
        from zcluster.tasks.shipping.program import Program
        runner.program = Program(initializer=runpy.run_path("page.py", run_name="__main__")["load"])
        assert [run(runpy.run_path("page.py", run_name="__main__")["use"]) for _ in range(12)] == [7] * 12
    """
    check(tmp_path, "", text)


def test_a_patch_of_the_standard_library_is_reported(tmp_path: Path) -> None:
    text = """
        same(shop.name)
        with mock.patch("platform.node"), warnings.catch_warnings(record=True, action="always") as caught:
            run(shop.name)
        assert ["platform.node" in str(one.message) for one in caught] == [True]
    """
    check(tmp_path, "import platform\ndef name(): return platform.node()", text)


@before_and_after_first_submit
def test_a_module_opens_its_own_connection_and_still_gets_other_changes(tmp_path: Path, warm: bool) -> None:
    module = """
        import sqlite3
        RATE, handlers, pool, opened, connection, ready = 0, {}, {}, set(), None, False
        class Store:
            shared = None
            def __init__(self): self.own, self.is_open, self.rate = None, False, 1
        store = Store()
        def connect():
            global connection, ready
            if not ready: connection, ready = sqlite3.connect(""), True
            if Store.shared is None: Store.shared = sqlite3.connect("")
            if not store.is_open: store.own, store.is_open = sqlite3.connect(""), True
            if "a" not in opened: pool["a"] = sqlite3.connect(""); opened.add("a")
            return connection, Store.shared, store.own, pool["a"]
        def ask(): return [one.execute("select 1").fetchone() for one in connect()], RATE, handlers, store.rate
    """
    text = """
        shop.ask()
        for rate in (2, 3):
            put("RATE", rate); put("rate", rate, shop.store); shop.handlers[rate] = rate
            same(shop.ask)
        for one in shop.connect(): one.close()
    """
    check(tmp_path, module, text, warm)


@before_and_after_first_submit
def test_what_cannot_be_sent_raises_only_when_it_is_used(tmp_path: Path, warm: bool) -> None:
    module = "lines, RATE = None, 1\ndef first(): return next(lines)\ndef rate(): return RATE"
    text = """
        put("lines", (line for line in "ab")); put("RATE", 2)
        refused(shop.first, "shop.lines")
        same(shop.rate)
        put("lines", iter(["c"]))
        same(shop.first)
    """
    check(tmp_path, module, text, warm)


@before_and_after_first_submit
def test_large_data_and_objects_of_libraries_are_current(tmp_path: Path, warm: bool) -> None:
    module = """
        import numpy, pathlib, string, pydantic
        class Settings(pydantic.BaseModel): depth: int = 1
        settings = alias = Settings()
        weights, table, encoder = numpy.zeros(300_000), None, None
        path, template = pathlib.Path("a"), string.Template("a")
        def look(): return weights[0], table[7], encoder.encode([1]), path, template.template, alias.depth
    """
    text = """
        import json, numpy, pathlib, string
        for number in (1, 2):
            put("weights", numpy.full(300_000, number)); put("table", {key: number for key in range(300_000)})
            put("encoder", json.JSONEncoder(indent=number)); put("depth", number + 1, shop.settings)
            put("path", pathlib.Path(str(number))); put("template", string.Template(str(number)))
            same(shop.look)
    """
    check(tmp_path, module, text, warm)


@before_and_after_first_submit
def test_decorated_functions_and_closures_are_current(tmp_path: Path, warm: bool) -> None:
    module = """
        import functools
        def doubled(function): return functools.wraps(function)(lambda: 2 * function())
        def make(factor): return lambda: factor
        @doubled
        def bare(): return 1
        @doubled
        def twice(): return 1
        @doubled
        def edited(): return 1
        scale = kept = make(2)
        def look(): return bare(), twice(), edited(), scale(), kept()
    """
    text = """
        put("bare", shop.bare.__wrapped__); put("twice", shop.doubled(shop.twice)); put("scale", shop.make(3))
        put("__code__", (lambda: 7).__code__, shop.edited.__wrapped__)
        same(shop.look)
    """
    check(tmp_path, module, text, warm)


def test_a_late_task_sees_modules_and_settings_as_at_its_submit(tmp_path: Path) -> None:
    text = """
        import decimal
        early, expected = runner.submit(shop.look), shop.look()
        put("ADDED", 1); decimal.getcontext().prec = 3
        same(shop.look)
        assert runner.call(*early) == expected
    """
    check(tmp_path, "import decimal\ndef look(): return 'ADDED' in globals(), decimal.Decimal(1) / 3", text)


def test_scattered_objects_and_later_chunks_reach_their_modules(tmp_path: Path) -> None:
    module = "RATE = 1\nclass Item:\n def rate(self): return RATE\ndef call(item): return item.rate()"
    text = """
        from zcluster.tasks.shipping.basic import Compared
        program, compared = runner.program, Compared()
        handle = program.scatter(shop.Item())
        for rate in (2, 3):
            put("RATE", rate)
            assert run(shop.call, handle) == rate
        prepared = program.prepare(shop.call)
        for rate in (4, 5):
            put("RATE", rate)
            assert runner.call(*program.add_arguments(prepared, (shop.Item(),), {}, None, None, compared), 0) == 4
    """
    check(tmp_path, module, text)


def test_a_sweep_in_a_large_package_sends_only_the_changed_module(tmp_path: Path) -> None:
    (tmp_path / "large").mkdir()
    (tmp_path / "large/__init__.py").write_text("".join(f"from . import m{number}\n" for number in range(320)))
    for number in range(320):
        (tmp_path / f"large/m{number}.py").write_text("RATE = 0\ndef rate(): return RATE\n")
    text = """
        same(shop.m7.rate)
        sent = runner.sent_bytes
        put("RATE", 5, shop.m7)
        same(shop.m7.rate)
        assert runner.sent_bytes - sent < 2000
    """
    check(tmp_path, "from large import m7", text)


def test_each_run_of_a_page_has_its_own_globals_and_old_ones_are_dropped(tmp_path: Path) -> None:
    page = """
        import pickle
        class Visit: pass
        visit = Visit()
        def look(one): return NAME, globals()["NAME"], type(pickle.loads(pickle.dumps(one))) is Visit
    """
    (tmp_path / "page.py").write_text(textwrap.dedent(page))
    text = """
        import gc, runpy, weakref
        visits, first = [], runpy.run_path("page.py", {"NAME": "first"}, "__main__")
        for name in range(30):
            for page in (runpy.run_path("page.py", {"NAME": name}, "__main__"), first):
                assert run(page["look"], page["visit"]) == (page["NAME"], page["NAME"], True)
                visits.append(weakref.ref(page["visit"]))
        gc.collect()
        assert len({visit() for visit in visits}) < 15
    """
    check(tmp_path, "", text)


def test_the_first_test_cannot_reach_the_real_database_through_its_patch(tmp_path: Path) -> None:
    module = "import sqlite3\ndatabase = sqlite3.connect('')\ndef ask(): return database.execute('select 1').fetchone()"
    tests = """
        import sqlite3, pytest, shop, zcluster
        @pytest.mark.zcluster(nodes=1)
        def test_patched(zcluster_cluster, monkeypatch):
            monkeypatch.setattr(shop, "database", sqlite3.connect(""))
            with zcluster_cluster.connect() as client:
                with pytest.raises(zcluster.errors.Unpicklable, match="shop.database"):
                    client.submit(shop.ask).result()
                monkeypatch.undo()
                assert client.submit(shop.ask).result() == (1,)
    """
    (tmp_path / "shop.py").write_text(module)
    (tmp_path / "test_shop.py").write_text(textwrap.dedent(tests))
    assert "1 passed" in script(tmp_path, "", "-m", "pytest")


def test_a_module_s_bookkeeping_stays_consistent_when_both_sides_use_it(tmp_path: Path) -> None:
    (tmp_path / "plugin.py").write_text("import shop\nshop.steps.append(10)")
    module = """
        import importlib, random, sqlite3
        squares, steps, generator = [], [], None
        def square(number):
            while len(squares) <= number: squares.append(len(squares) ** 2)
            return squares[number]
        def plug(): return importlib.import_module("plugin") and steps
        def draw():
            global generator
            if generator is None: generator = random.Random()
            return generator.random()
        class Store:
            def __init__(self): self.state, self.database = "closed", None
            def ask(self):
                if self.state == "closed": self.state, self.database = "open", sqlite3.connect("")
                return self.database.execute("select 1").fetchone()
        store = Store()
        def ask(): return store.ask()
    """
    text = """
        run(shop.square, 5); shop.square(3); shop.plug(); shop.draw(); shop.ask()
        same(shop.square, 8); same(shop.plug); same(shop.ask)
        assert run(shop.draw) != shop.draw()
    """
    check(tmp_path, module, text)


def test_a_copy_does_not_release_what_the_program_s_object_holds(tmp_path: Path) -> None:
    module = """
        import pathlib
        scratch = None
        class Scratch:
            def __del__(self): self.path.unlink(missing_ok=True)
        def drop():
            global scratch
            scratch = None
        def look(): return scratch.uses, scratch.path.exists()
    """
    text = """
        import pathlib
        scratch = shop.Scratch(); scratch.path = pathlib.Path("scratch"); scratch.path.touch()
        put("scratch", scratch)
        for scratch.uses in range(3): assert run(shop.look) == (scratch.uses, True)
    """
    check(tmp_path, module, text)


def test_fakes_are_current_after_the_test_has_used_them(tmp_path: Path) -> None:
    text = """
        import abc
        rows = []
        class Fake(abc.ABC):
            def get(self): return len(rows)
        for fake in (Fake(), mock.Mock(**{"get.return_value": 5})):
            with mock.patch("shop.api", fake):
                same(shop.use); rows.append(1); same(shop.use)
    """
    check(tmp_path, "api = None\ndef use(): return api.get()", text)


def test_an_old_function_does_not_follow_its_reloaded_namesake(tmp_path: Path) -> None:
    (tmp_path / "rules.py").write_text("def rate(*, scale=1): return scale")
    text = """
        import importlib, rules
        importlib.reload(rules)
        same(shop.use)
        put("__kwdefaults__", {"scale": 2}, rules.rate)
        same(shop.use)
    """
    check(tmp_path, "from rules import rate\ndef use(): return rate()", text)


def test_forked_tasks_keep_their_writes_to_a_module_s_shared_array(tmp_path: Path) -> None:
    module = """
        import mmap, numpy
        def allocate():
            global cells
            cells = numpy.frombuffer(mmap.mmap(-1, 3), "u1")
        def write(index): cells[index] += 1
    """
    text = """
        import multiprocessing, zcluster
        warnings.resetwarnings(); shop.allocate()
        with zcluster.Executor(1, mp_context=multiprocessing.get_context("fork")) as pool:
            pool.submit(shop.write, 0).result()
            for future in [pool.submit(shop.write, index % 3) for index in range(1, 300)]: future.result()
        assert vars(shop)["cells"].tolist() == [100] * 3
    """
    check(tmp_path, module, text)


@pytest.mark.parametrize("first", ["shop.look()", "run(shop.look)"])
def test_sentinels_and_objects_of_the_first_use_keep_their_identity(tmp_path: Path, first: str) -> None:
    module = """
        UNSET = object()
        value, tree, leaf = UNSET, None, None
        def look():
            global tree, leaf
            if tree is None: leaf = []; tree = [leaf]
            return tree[0] is leaf, get()
        def get():
            global value
            if value is UNSET: value = 3
            return value
    """
    check(tmp_path, module, f"{first}; same(shop.look); same(shop.look); put('value', shop.UNSET); same(shop.look)")


def test_a_subclass_in_its_base_s_place_has_no_earlier_patch(tmp_path: Path) -> None:
    text = """
        class Fake(shop.Item):
            def rate(self): return super().rate() + 5
        with mock.patch("shop.Item.rate", lambda self: 2): same(shop.use)
        with mock.patch("shop.Item", Fake): same(shop.use)
        same(shop.use)
    """
    check(tmp_path, "class Item:\n def rate(self): return 1\ndef use(): return Item().rate()", text)


def test_a_reload_of_the_same_code_keeps_the_initializer_s_work(tmp_path: Path) -> None:
    text = """
        import importlib
        from zcluster.tasks.shipping.program import Program
        runner.program = Program(initializer=shop.load)
        for _ in range(2):
            assert run(shop.use) == 5
            importlib.reload(shop)
    """
    check(tmp_path, "model = None\ndef load():\n global model; model = 5\ndef use(): return model", text)


def test_settings_arrive_although_a_resource_is_assigned_beside_them(tmp_path: Path) -> None:
    module = """
        import argparse, sqlite3
        DRY_RUN, RATE, database, bar, args, state = False, None, None, None, None, {}
        class Bar:
            def __reduce__(self): return int, ("pickles, but does not load",)
        def configure():
            global DRY_RUN, RATE, database, bar, args
            DRY_RUN, RATE, database, bar = True, 4, sqlite3.connect(""), Bar()
            args = argparse.Namespace(size=3, database=sqlite3.connect(""))
            if DRY_RUN: argparse.Namespace()
        def fill(): state.update(rate=5, database=sqlite3.connect(""))
        def look(): return DRY_RUN, RATE, args.size, state.get("rate"), bar is None or bool(bar)
    """
    check(tmp_path, module, "shop.configure(); shop.fill(); same(shop.look)")


def test_a_large_array_is_sent_again_only_when_it_has_changed(tmp_path: Path) -> None:
    module = """
        import numpy
        RATE, weights = 1, numpy.ones(300_000)
        def step(): weights[:] += 1
        def look(): return weights[0] * RATE
    """
    text = """
        same(shop.look); shop.step(); same(shop.look)
        sent = runner.sent_bytes
        put("RATE", 2); same(shop.look)
        assert runner.sent_bytes - sent < 10_000
    """
    check(tmp_path, module, text)


def test_a_library_object_follows_patches_of_its_method_and_of_its_class(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/post.py").write_text("class Session:\n def get(self): return 'real'")
    module = """
        import sys; sys.path.append("site-packages")
        import post
        session = post.Session()
        def use(): return session.get()
    """
    text = """
        with mock.patch("shop.session.get", lambda: 1): same(shop.use)
        with mock.patch("post.Session.get", return_value=2): same(shop.use)
        same(shop.use)
    """
    check(tmp_path, module, text)


def test_the_script_s_old_function_does_not_replace_the_module_s_new_one(tmp_path: Path) -> None:
    text = """
        global rate
        rate = shop.rate
        put("rate", lambda: 2)
        same(shop.use); same(rate); same(shop.use)
    """
    check(tmp_path, "def rate(): return 1\ndef use(): return rate()", text)


HASHING = """
    table, index, memo, options = None, {}, {}, {"rate": 1}
    def bucket(word): return hash(word) % 1000003
    def rebound():
        global table
        if table is None: table = {hash(word) for word in "ab"}
        return hash("a") in table
    def filled():
        if not index:
            key = bucket("a")
            index[key] = True
        return bucket("a") in index
    def use(): return rebound(), filled()
    numbers = {hash((1, 2))}
    def harmless(id=2):
        seen = {hash("a")}
        memo[id] = options["rate"]
        return len(seen), memo, numbers
"""


def test_a_table_of_hashes_from_between_two_submits_stays_the_runner_s_own(tmp_path: Path) -> None:
    text = """
        warnings.simplefilter("ignore")
        same(shop.use); same(shop.use)
        late = Runner(); late.program = runner.program
        assert late.run(shop.use) == (True, True)
        late.close()
    """
    check(tmp_path, HASHING, text)


@pytest.mark.parametrize(("function", "name"), [("rebound", "table"), ("filled", "index"), ("Tool.use", "Tool.done")])
def test_a_copy_that_may_not_work_in_the_runner_is_reported(
    tmp_path: Path, function: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONHASHSEED", "random")
    module = """
    import atexit
    class Tool:
        done = False
        @classmethod
        def use(cls):
            if not cls.done: atexit.register(int); cls.done = True
    """
    text = f"""
        shop.{function}(); shop.options["rate"] = 2; shop.harmless(3)
        same(shop.harmless)
        try: run(shop.{function})
        except RuntimeWarning as warning: assert "shop.{name}" in str(warning), warning
        else: raise AssertionError
    """
    check(tmp_path, HASHING + module, text)


def test_an_array_and_its_view_are_both_made_in_the_runner(tmp_path: Path) -> None:
    module = """
        import numpy
        grid = inner = None
        def use():
            global grid, inner
            if grid is None: grid = numpy.zeros(4); inner = grid[1:-1]
            grid[:] = 0; inner[:] = 1
            return grid.sum()
    """
    check(tmp_path, module, "shop.use(); same(shop.use)")


def test_settings_are_current_by_whichever_way_a_call_meets_their_library(tmp_path: Path) -> None:
    module = """
        import decimal
        ONES = [decimal.Decimal(1)]
        def third(number): return str(number / 3)
        def of_table(): return third(ONES[0])
        def evaluated(): return third(eval("__import__('decimal').Decimal(1)"))
        class Maker:
            def __truediv__(self, by): return decimal.Decimal(1) / by
        class Holder:
            def __init__(self, number): self.number = number
            def __truediv__(self, by): return self.number / by
    """
    text = """
        import decimal
        global one
        one = decimal.Decimal(1)
        calls = [(shop.third, number) for number in (shop.Holder(1), one, shop.Maker(), shop.Holder(one))]
        for call in [(lambda: str(one / 3),), (shop.of_table,), (shop.evaluated,), *calls]:
            for digits in (3, 3, 3, 5):
                decimal.getcontext().prec = digits
                same(*call)
    """
    check(tmp_path, module, text)


def test_a_class_that_both_sides_make_on_first_use_keeps_its_instances(tmp_path: Path) -> None:
    module = """
        import functools
        made = None
        def kind(rate):
            global made
            if made is None:
                class Made:
                    size = rate
                    def get(self): return rate
                made = Made
            return made
        @functools.cache
        def instance(): return made()
        def use(rate): return kind(rate).size, isinstance(instance(), made), instance().get()
    """
    check(tmp_path, module, "run(shop.use, 1); shop.use(2); same(shop.use, 3)")


def test_data_that_the_script_names_is_current_in_a_library_s_callback(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/hooks.py").write_text("known = []\ndef fire(): return known[0]()")
    module = """
        import sys; sys.path.append("site-packages")
        import hooks
        RATE = 1
        hooks.known.append(lambda: RATE)
    """
    check(tmp_path, module, "for shop.RATE in (2, 3, 4): same(shop.hooks.fire)")


def test_a_global_that_only_a_query_names_is_current(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/frame.py").write_text(
        "import sys\ndef query(s): return sys._getframe(1).f_globals[s[5:]]"
    )
    module = """
        import sys; sys.path.append("site-packages")
        import frame
        LIMIT = 1
        def use(): return frame.query("a > @LIMIT")
    """
    check(tmp_path, module, 'same(shop.use); put("limit".upper(), 2); same(shop.use)')


def test_classes_that_the_import_makes_without_a_name_exist_once(tmp_path: Path) -> None:
    module = """
        class Base: pass
        kinds = {name: type(name, (Base,), {}) for name in "AB"}
        def add(name): kinds[name] = type(name, (Base,), {})
        def use(): return [kind.__name__ for kind in Base.__subclasses__()], Base.__subclasses__() == [*kinds.values()]
    """
    check(tmp_path, module, 'same(shop.use); shop.add("C"); same(shop.use)')


def test_a_spy_keeps_its_records_name_and_kind(tmp_path: Path) -> None:
    module = """
        import asyncio, inspect
        def price(): return 3
        async def fetch(): return 4
        def use(): return price(), price.__name__, inspect.iscoroutinefunction(fetch), asyncio.run(fetch())
    """
    text = """
        real = shop.price
        def record(): spy.returned.append(real()); return spy.returned[-1]
        with mock.patch("shop.price", autospec=True, side_effect=record) as spy:
            spy.returned = []
            with mock.patch("shop.fetch", autospec=True, side_effect=shop.fetch):
                assert run(shop.use) == (3, "price", True, 4)
    """
    check(tmp_path, module, text)


def test_functions_that_a_library_calls_see_current_globals(tmp_path: Path) -> None:
    module = """
        import dataclasses, functools, sched
        rate = 1
        @dataclasses.dataclass
        class Order:
            price: int = dataclasses.field(default_factory=lambda: rate)
        key = functools.cmp_to_key(lambda a, b: (a - b) * rate)
        agenda = sched.scheduler()
        agenda.enter(0, 0, lambda: rate)
        def flip():
            global rate
            rate = -rate
        def by_field(): return Order().price
        def by_native_object(): return sorted([1, 2], key=key)
        def by_inner_object(): return agenda.queue[0].action()
    """
    text = """
        for function in (shop.by_field, shop.by_native_object, shop.by_inner_object):
            for _ in range(3): same(function); shop.flip()
    """
    check(tmp_path, module, text)


def test_a_global_is_not_compared_for_an_attribute_of_its_name(tmp_path: Path) -> None:
    module = """
        class Report: results = 1
        class Row:
            copies = 0
            def __reduce__(self): Row.copies += 1; return Row, ()
        results = []
        def add(): results.append(Row()); return Row.copies
        def work(): return Report.results
    """
    text = """
        same(shop.work)
        for _ in range(3): assert shop.add() == 0; same(shop.work)
    """
    check(tmp_path, module, text)


def test_an_earlier_value_does_not_stand_in_for_one_that_cannot_be_sent(tmp_path: Path) -> None:
    module = """
        rows = [0]
        def total(): return sum(rows)
    """
    text = """
        shop.rows = [1]; same(shop.total)
        shop.rows = (row for row in [2]); refused(shop.total, "generator")
        shop.rows = [3]; same(shop.total)
    """
    check(tmp_path, module, text)


def test_a_change_beside_a_random_generator_does_not_rewind_it(tmp_path: Path) -> None:
    module = """
        import random, numpy
        class Simulation:
            def __init__(self):
                self.round, self.plain = 0, random.Random()
                self.others = [numpy.random.default_rng(), numpy.random.RandomState()]
                self.table = {"dice": (random.Random(),)}
        simulation = Simulation()
        def draw(): return [one.random() for one in (simulation.plain, *simulation.others, *simulation.table["dice"])]
        def advance(): simulation.round += 1
        def rounds(): return simulation.round
        def start_over(): simulation.plain.seed(1)
    """
    text = """
        numbers = set()
        for _ in range(4): numbers.update(run(shop.draw)); shop.advance(); same(shop.rounds)
        assert len(numbers) == 16, len(numbers)
        shop.start_over()
        assert run(shop.draw)[0] == shop.draw()[0]
    """
    check(tmp_path, module, text)
