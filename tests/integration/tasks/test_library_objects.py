"""What own code assigns inside a library's object reaches the tasks. The scripts run as in `test_module_data`."""

from __future__ import annotations

import ast
import random
import re
import textwrap

import pytest

from tests.depth import SEED, deep
from tests.integration.tasks.scripts import check as check_with_modules

LIBRARY = """
import collections.abc
def effect(text):
    with open("effects.txt", "a") as file: print(text, file=file)
class Config(dict): pass
class Headers(collections.abc.MutableMapping):
    def __init__(self): self._store = {}
    def __getitem__(self, key): return self._store[key.lower()]
    def __setitem__(self, key, value): self._store[key.lower()] = value
    def __delitem__(self, key): del self._store[key.lower()]
    def __iter__(self): return iter(self._store)
    def __len__(self): return len(self._store)
class Proxy:
    def __reduce__(self): return int, ("no number",)
class Disk:
    def __setitem__(self, key, value): effect(value)
class Retry:
    __slots__ = ("total",)
    def __init__(self, total=0): self.total = total
class Client:
    def __init__(self):
        self.timeout, self._level, self.retry, self.hooks, self.extra = 0, 0, Retry(), {"a": [0]}, 0
        self.config, self.headers, self.disk = Config(a=0), Headers(), Disk()
        self.rows, self.sent, self.is_open, self.socket = [], 0, False, None
    level = property(lambda self: self._level)
    @level.setter
    def level(self, level): self._set_level(level)
    def _set_level(self, level): self._level = -level
    def track(self, row):
        if not self.is_open: self.socket, self.is_open = (n for n in "a"), True
        self.socket.close(); self.rows.append(row); self.sent += 1
    def flush(self):
        while self.rows: effect(self.rows.pop())
"""
MODULE = """
import post
client = post.Client()
def get(): return client
def reset(): client.rows, client.sent, client.is_open = [], 0, False
def note(row): client.track(row)
def finish(): client.flush()
def look():
    c = client
    return c.timeout, c.level, c.retry.total, c.hooks, getattr(c, "extra", None), dict(c.config), dict(c.headers)
def work(row): note(row); finish(); return client.sent
"""
CHANGES = """
    C.timeout = N
    C.timeout += N
    C.level = N
    C.retry.total = N
    C.retry = post.Retry(N)
    C.hooks["a"][0] = N
    C.hooks = {"a": [N]}
    C.extra = N; del C.extra
    setattr(C, "time" + "out", N)
    C.config["a"] = N
    C.config["b"] = [N]
    C.config[f"k{N}"] = N
    C.config.update(c=N)
    C.config.pop("a", None)
    C.headers["A"] = N
    C.headers.update({"B": N})
    C.headers.clear()
    C.disk["a"] = ROW
    undo.enter_context(mock.patch.object(C, "timeout", N))
    undo.enter_context(mock.patch.dict(C.config, d=N))
    undo.enter_context(mock.patch.dict(C.headers, {"e": N}))
    undo.enter_context(mock.patch("SHOP.client.retry.total", N))
""".strip().split("\n    ")


def check(directory, text, *command, **modules):
    (directory / "site-packages").mkdir(exist_ok=True)
    (directory / "site-packages/post.py").write_text(LIBRARY.replace("effects.txt", str(directory / "effects.txt")))
    modules = {
        name: f"import sys; sys.path.append({str(directory / 'site-packages')!r})\n{textwrap.dedent(source)}"
        for name, source in modules.items()
    }
    return check_with_modules(directory, text, *command, **modules)


def generate(seed):
    """Return the modules and the script's function of one program, and the effects that it must have."""
    rng, shop, admin = random.Random(seed), f"shop{seed}", f"admin{seed}"
    imports = "import post; from unittest import mock\n"
    modules = {shop: imports + MODULE, admin: f"{imports}import {shop}\n"}
    lines, effects, tasks = [], [], 0
    for step in range(16):
        row = f"{seed}-{step}"
        change = rng.choice(CHANGES).replace("ROW", repr(row)).replace("SHOP", shop)
        change = re.sub(r"\bN\b", str(step + 1), change)
        owner = rng.choice([f"{shop}.client", f"{shop}.get()", "alias"])
        match rng.choice(["script", "script", "home", "other", "argument", "note", "work", "undo"]):
            case "script":
                lines.append(re.sub(r"\bC\b", owner, change))
            case "home" | "other" as where:
                name, owner = (shop, "client") if where == "home" else (admin, f"{shop}.client")
                modules[name] += f"def step{step}(undo): " + re.sub(r"\bC\b", owner, change) + "\n"
                lines.append(f"{name}.step{step}(undo)")
            case "argument":
                modules[admin] += f"def step{step}(C, undo): {change}\n"
                lines.append(f"{admin}.step{step}({owner}, undo)")
            case "note":
                lines.append(f"{shop}.note({(change := row)!r})")
            case "work":
                tasks += 1
                lines.append(f"counts.append(run({shop}.work, {(change := row)!r}))")
            case "undo":
                lines.append(change := "undo.close()")
        effects += [row] * (row in change)
        if rng.random() < 0.6:
            lines.append(f"assert run({shop}.look) == {shop}.look(), ({seed}, {step}, run({shop}.look), {shop}.look())")
    lines = [
        f"import {shop}, {admin}, post",
        f"alias, counts, undo = {shop}.client, [], contextlib.ExitStack()",
        *lines,
    ]
    lines += [f"{shop}.finish()", f"assert [n - counts[0] for n in counts] == [*range({tasks})], counts"]
    return modules, f"def main{seed}():\n" + textwrap.indent("\n".join(lines), "    "), effects


@pytest.mark.medium
def test_generated_programs_see_each_assignment_and_have_each_effect_once(tmp_path):
    seeds = range(SEED * deep(4), (SEED + 1) * deep(4))
    modules, functions, effects = zip(*map(generate, seeds), strict=True)
    text = "\n".join([*functions, "if __name__ == '__main__':", *(f"    main{seed}()" for seed in seeds)])
    check(tmp_path, text, **{name: source for one in modules for name, source in one.items()})
    assert sorted((tmp_path / "effects.txt").read_text().split()) == sorted(row for one in effects for row in one)


def test_objects_of_real_libraries(tmp_path):
    module = """
        import email.message, flask, httpx, jinja2, requests, sqlite3
        app, session, client = flask.Flask("shop"), requests.Session(), httpx.Client(verify=False)
        env, message, database = jinja2.Environment(), email.message.Message(), sqlite3.connect("")
        def change(n):
            app.config["A"], app.testing, app.jinja_env.globals["b"], app.json.sort_keys = n, n == 1, n, n == 2
            session.headers.update(a=str(n)); session.auth = requests.auth.HTTPBasicAuth("a", str(n))
            client.timeout = n; client.headers["A"] = str(n)
            env.filters["times"] = lambda x: x * n
            database.isolation_level = [None, "IMMEDIATE"][n - 1]
        def look():
            return (
                dict(app.config), app.jinja_env.globals["b"], app.json.sort_keys, dict(session.headers), session.auth,
                client.timeout.read, dict(client.headers), env.from_string("{{ 2|times }}").render(), message["To"],
                database.isolation_level,
            )
    """
    text = """
        import shop
        if __name__ == "__main__":
            for n in (1, 2):
                shop.change(n); del shop.message["To"]; shop.message["To"] = str(n)
                assert run(shop.look) == shop.look()
            assert notices() == []
            shop.database.close()
    """
    check(tmp_path, text, shop=module)


def test_a_test_s_patches_arrive_and_are_undone(tmp_path):
    tests = """
        import pytest, shop
        from unittest import mock
        from tests.integration.tasks.runners import Runner
        @pytest.fixture(scope="module")
        def run():
            with Runner() as runner: yield runner.run
        @pytest.fixture
        def service(): yield shop.client
        def test_monkeypatch(run, monkeypatch, service):
            monkeypatch.setattr(service, "timeout", 1); monkeypatch.delattr("shop.client.extra")
            monkeypatch.setitem(service.config, "b", 2); monkeypatch.delitem(service.config, "a")
            assert run(shop.look) == (1, 0, 0, {"a": [0]}, None, {"b": 2}, {})
        @mock.patch("shop.client.retry.total", 3)
        def test_decorator(run): assert run(shop.look) == (0, 0, 3, {"a": [0]}, 0, {"a": 0}, {})
        def test_undone(run): assert run(shop.look) == (0, 0, 0, {"a": [0]}, 0, {"a": 0}, {})
    """
    check(tmp_path, "", "-m", "pytest", "-p", "no:cacheprovider", shop=MODULE, test_shop=tests)


WAYS_OF_TESTS = """
    import post, pytest, shop
    from shop import get as current
    from helpers import OUTER, TABLE
    from tests.integration.tasks.runners import Runner
    from zcluster.tasks.shipping.setup.ownership import library_objects
    library_objects.EXPRESSIONS_MAX = 2000
    def test_unrelated(clients=0): assert [LONG]

    def test_renamed_getter(): current().config["getter"] = 1
    def test_other_object(): OUTER.inner.config["outer"] = 1
    def test_imported_table(): TABLE["table"] = 1
    first = shop.client.hooks["a"]
    def test_global(): first[0] = 1
    @pytest.fixture(name="service")
    def make_service(): yield shop.client
    @pytest.fixture
    def limits(service): return service.retry
    def test_chain_of_fixtures(limits): limits.total = 1
    class Base:
        def setup_method(self): self.api = shop.client
    class TestSelf(Base):
        def test_it(self): self.api.timeout = 1
    def test_all_have_arrived():
        with Runner() as runner: seen = runner.run(shop.look)
        assert seen == (1, 0, 1, {"a": [1]}, 0, {"a": 0, "getter": 1, "outer": 1, "table": 1}, {})
"""


def test_each_way_of_a_test_to_an_object_is_followed_and_other_tests_cost_nothing(tmp_path):
    helpers = "import post, shop\nOUTER, TABLE = post.Client(), shop.client.config\nOUTER.inner = shop.client"
    tests = WAYS_OF_TESTS.replace("LONG", "clients, " * 2000)
    check(tmp_path, "", "-m", "pytest", "-p", "no:cacheprovider", shop=MODULE, helpers=helpers, test_shop=tests)


def test_the_first_submit_finds_an_object_of_a_test_inside_another(tmp_path):
    tests = """
        import post
        from tests.integration.tasks.runners import Runner
        app = post.Client()
        outer = post.Retry(app)
        def look(): return outer.total.timeout
        def test_it():
            app.timeout = 5
            with Runner() as runner: assert runner.run(look) == 5
    """
    check(tmp_path, "", "-m", "pytest", "-p", "no:cacheprovider", test_app=tests)


def test_a_captured_stream_stands_for_the_runner_s_and_a_submit_repeats_no_warning_of_the_compiler(tmp_path):
    tests = """
        import shop, sys, warnings
        from tests.integration.tasks.runners import Runner
        def streams(): return shop.client.extra is sys.stdout, shop.client.timeout is sys.stderr
        def unreached(): return shop.client is 1
        def test_it(capsys):
            shop.client.extra, shop.client.timeout = sys.stdout, sys.stderr
            with warnings.catch_warnings(record=True, action="always") as seen, Runner() as runner:
                assert runner.run(streams) == (True, True)
            assert [one for one in seen if one.category is SyntaxWarning] == []
    """
    check(tmp_path, "", "-m", "pytest", "-p", "no:cacheprovider", shop=MODULE, test_shop=tests)


def test_the_top_of_a_module_that_is_imported_later_and_only_by_the_program(tmp_path):
    text = """
        import shop
        if __name__ == "__main__":
            run(shop.look); import local
            assert run(shop.look)[5] == {"a": 7}
    """
    check(tmp_path, text, shop=MODULE, local="from shop import client\nclient.config['a'] = 7")


def test_what_both_sides_count_in_gets_a_notice_whose_remedy_works(tmp_path):
    module = f"{MODULE}def bump(): client.config['a'] += 1; return client.config['a']"
    text = """
        import shop
        if __name__ == "__main__":
            REMEDY
            seen = [run(shop.bump)]
            for _ in range(5): shop.bump()
            print(([*seen, run(shop.bump)], notices()))
    """
    seen, (notice,) = ast.literal_eval(check(tmp_path, text.replace("REMEDY", ""), shop=module))
    assert seen == [1, 2]
    remedy = re.search(r"add `(.*)` to your script", notice)[1]
    assert ast.literal_eval(check(tmp_path, text.replace("REMEDY", remedy))) == ([1, 6], [])


@pytest.mark.parametrize("owner", ["shop.get()", "shop.client", "post"])
def test_a_value_that_cannot_be_sent_raises_when_it_is_used(tmp_path, owner):
    module = f"{MODULE}post.extra = iter('a')\ndef use(): return list({owner.removeprefix('shop.')}.extra)"
    text = f"""
        import shop, post, zcluster
        if __name__ == "__main__":
            {owner}.extra = (n for n in "ab")
            assert run(shop.work, "a") == 1
            try: raise AssertionError(run(shop.use))
            except zcluster.Unpicklable as error: assert ".extra is not available" in str(error), error
            {owner}.extra = "b"
            assert run(shop.use) == ["b"]
    """
    check(tmp_path, text, shop=module)


def test_an_imported_object_whose_pickle_does_not_load_gets_its_assignments_or_raises(tmp_path):
    module = """
        import post
        client = post.Client()
        client.extra = post.Proxy()
    """
    text = """
        from shop import client
        TOP
        def look(): return client.config["a"]
        if __name__ == "__main__":
            for n in range(3):
                client.config["a"] = n
                try: print(run(look))
                except __import__("zcluster").Unpicklable: print("error")
    """
    assert check(tmp_path, text.replace("TOP", ""), shop=module).split() == ["0", "1", "2"]
    top = "client.timeout = 0; warnings.simplefilter('ignore')"  # then its module sends it whole, too
    assert check(tmp_path, text.replace("TOP", top)).split() == ["error"] * 3


def test_a_patch_and_its_undo_arrive_in_an_object_that_a_task_reaches_only_through_another(tmp_path):
    module = """
        import post
        inner, outer = post.Client(), post.Client()
        outer.extra = inner
        def look(): return outer.extra.timeout
    """
    patches = """
        import shop
        def change(n): shop.inner.timeout = n
    """
    text = """
        import shop, patches
        if __name__ == "__main__":
            for n in (1, 0, 2):
                patches.change(n)
                assert run(shop.look) == n
    """
    check(tmp_path, text, shop=module, patches=patches)
