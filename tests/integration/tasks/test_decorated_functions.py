"""A function reaches its tasks although its decorator makes an object that is pickled by its name."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

LIBRARY = """
    import functools, threading, types
    class scaled:
        def __init__(self, function):
            functools.update_wrapper(self, function)
            self.factor, self.lock = 10, threading.Lock()
        def __call__(self, *args):
            with self.lock:
                factor = self.factor
            return factor * self.__wrapped__(*args)
        def __get__(self, instance, owner=None):
            return self if instance is None else types.MethodType(self, instance)
        def __reduce__(self):
            return self.__qualname__
    class slotted(scaled):
        __slots__ = ("factor",)
    class forwarding(scaled):
        def __getattr__(self, name): return getattr(self.__wrapped__, name)
    def plain(n): return n + 1
    @scaled
    def decorated(n): return n + 2
"""
DEFINITIONS = {
    "a function": "@scaled\ndef price(n): return n + rate",
    "a recursive function": "@scaled\ndef price(n): return rate + (n and price(n - 1))",
    "slots": "@scaling.slotted\ndef price(n): return n + rate",
    "forwarded attributes": "@scaling.forwarding\ndef price(n): return n + rate",
    "two decorators": "@scaled\n@scaled\ndef price(n): return n + rate",
    "under a closure": "def twice(f): return lambda n: 2 * f(n)\n@twice\n@scaled\ndef price(n): return n + rate",
    "another name": "def cost(n): return n + rate\nprice = scaled(cost)",
    "a library's function": "price = scaled(scaling.plain)",
    "restored": "kept = scaling.decorated\nscaling.decorated = kept\ndef price(n): return scaling.decorated(n)",
    "a method": "class Shop:\n  @scaled\n  def price(self, n): return n + rate\ndef price(n): return Shop().price(n)",
    "a table": "table = [scaled(lambda n: n + rate)]\ndef price(n): return table[0](n)",
}
CALLS = {
    "submitted": "run(price, 2)",
    "named": "run(lambda: price(2))",
    "an argument": "run(operator.call, price, 2)",
    "in a partial": "run(functools.partial(price, 2))",
    "by reflection": "run(lambda name: globals()[name](2), 'price')",
}


def check(directory: Path, text: str, wrapped: str = "") -> None:
    (directory / "site-packages").mkdir()
    (directory / "site-packages/scaling.py").write_text(textwrap.dedent(LIBRARY))
    (directory / "site-packages/wrapped.py").write_text(wrapped)
    head = "sys.path.append('site-packages')\nimport functools, operator, scaling\nfrom scaling import scaled\n"
    script(directory, head + text)


def check_call(directory: Path, definition: str, call: str) -> None:
    check(directory, f"{definition}\nfor rate in (3, 4):\n  assert {call} == price(2)")


@pytest.mark.parametrize("name", DEFINITIONS)
def test_a_decorated_function_arrives_with_the_globals_that_it_reads(tmp_path: Path, name: str) -> None:
    check_call(tmp_path, DEFINITIONS[name], CALLS["named"])


@pytest.mark.parametrize("name", [name for name in CALLS if name != "named"])
def test_a_decorated_function_arrives_however_a_task_finds_it(tmp_path: Path, name: str) -> None:
    check_call(tmp_path, DEFINITIONS["a function"], CALLS[name])


def test_a_decorated_function_keeps_its_identity(tmp_path: Path) -> None:
    text = """
        @scaled
        def price(n): return n
        class Shop:
            @scaled
            def price(self): return 1
        held = [price, Shop.price, scaling.decorated]
        assert run(lambda: held == [price, Shop.price, scaling.decorated])
        assert run(lambda: price) is price
    """
    check(tmp_path, textwrap.dedent(text))


def test_a_later_change_inside_a_decorator_arrives(tmp_path: Path) -> None:
    text = """
        @scaled
        def price(n): return n
        class Shop:
            @scaling.slotted
            def price(self): return 1
        for price.factor, Shop.price.factor in ((2, 3), (4, 3), (4, 5)):
            assert run(lambda: (price(1), Shop().price())) == (price.factor, Shop.price.factor)
    """
    check(tmp_path, textwrap.dedent(text))


def test_a_decorator_s_cache_stays_whole_if_both_sides_change_it(tmp_path: Path) -> None:
    text = """
        import types
        @scaled
        def price(n):
            price.cache.content[n] = price.cache.size = price.cache.size + 1
            return len(price.cache.content) - price.cache.size
        price.cache = types.SimpleNamespace(content={}, size=0)
        assert [run(price, 1), run(price, 2), price(3), run(price, 4)] == [0, 0, 0, 0]
    """
    check(tmp_path, textwrap.dedent(text))


WRAPPING = """
import functools, scaling
def bare(f): return lambda *args: 3 + f(*args)
def closure(f): return functools.wraps(f)(lambda *args: 7 + f(*args))
def cached(f): return functools.cache(closure(f))
def compiled(f):
    exec(f"def {f.__name__.replace('<lambda>', 'g')}(*args): return 11 + f(*args)", names := {"f": f})
    return functools.wraps(f)(names.popitem()[1])
by_name = scaling.scaled
"""
DECORATORS = ("bare", "closure", "cached", "compiled", "by_name")


def test_tasks_call_the_wrapper_that_the_script_has_put_around_an_own_module_s_function(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(
        "def f(n): return n\ndef g(n): return n\nclass C:\n  @staticmethod\n  def s(n): return n"
    )
    text = """
        import own, wrapped
        own.f = scaled(own.f)
        kept = own.g = scaled(own.g)
        own.C.s = staticmethod(wrapped.closure(own.C.s))
        assert run(lambda: (own.f(1), own.C.s(1), kept(1), kept is own.g)) == (10, 8, 10, True)
    """
    check(tmp_path, textwrap.dedent(text), WRAPPING)


@pytest.mark.parametrize("outer", DECORATORS)
@pytest.mark.medium(only=["closure"])
def test_tasks_call_the_wrapper_that_the_script_has_put_around_a_library_s_function(tmp_path: Path, outer: str) -> None:
    library, lines, calls = [WRAPPING, "def same(f): return f"], ["import wrapped"], []
    for inner in ("same", *DECORATORS):
        library.append(f"@{inner}\ndef f_{inner}(n): return n")
        library.append(f"class C_{inner}:\n  @{inner}\n  def m(self, n): return n")
        library.append(f"  @staticmethod\n  @{inner}\n  def s(n): return n")
        for place, around in ((f"f_{inner}", ""), (f"C_{inner}.m", ""), (f"C_{inner}.s", "staticmethod")):
            lines.append(f"wrapped.{place} = {around}(wrapped.{outer}(wrapped.{place}))")
            calls.append(f"wrapped.{place.replace('.', '().')}(1)")
    lines += [f"def look(): return {', '.join(calls)}", "assert run(look) == look(), (run(look), look())"]
    check(tmp_path, "\n".join(lines), "\n".join(library))
