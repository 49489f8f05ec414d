"""A module reaches tasks although it has a class of its own, is lazy, or has replaced itself in `sys.modules`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

HEAD = """
import sys, types
rate = 2
def price(n): return n * rate
class Module(types.ModuleType):
    unit = property(lambda self: "cents")
"""
METHODS = """
class Shop({}):
    rate, unit = 2, "cents"
    def price(self, n): return n * self.rate
"""
MODULES = {
    "a new class": "sys.modules[__name__].__class__ = Module\ndel Module",
    "a new module": METHODS.format("Module") + "sys.modules[__name__] = Shop(__name__)",
    "a copy": METHODS.format("Module")
    + "shop = sys.modules[__name__] = Shop(__name__)\nvars(shop).update(__spec__=__spec__, __file__=__file__)",
    "a proxy": """
class Proxy:
    unit = "cents"
    def __getattr__(self, name): return getattr(real, name)
    def __setattr__(self, name, value): setattr(real, name, value)
real, sys.modules[__name__] = sys.modules[__name__], Proxy()
""",
    "a function": """
def shop(n): return n * shop.rate
shop.price, shop.rate, shop.unit = shop, 2, "cents"
sys.modules[__name__] = shop
""",
}


def check(directory: Path, folder: str, module: str, text: str) -> None:
    (directory / folder).mkdir()
    (directory / folder / "shop.py").write_text(HEAD + module)
    script(directory, f"sys.path.append({folder!r})\n{text}")


@pytest.mark.parametrize(
    ("folder", "kind"),
    [*(("site-packages", kind) for kind in MODULES), ("own", "a new module"), ("own", "a copy")],
)
def test_a_module_arrives_with_its_class_and_the_script_s_assignments(tmp_path: Path, folder: str, kind: str) -> None:
    text = """
import shop
assert run(lambda: (shop.price(3), shop.unit)) == (6, "cents")
shop.rate = 5
assert run(lambda: shop.price(3)) == 15
"""
    check(tmp_path, folder, MODULES[kind], text)


def test_such_a_module_is_itself_in_arguments_results_and_data(tmp_path: Path) -> None:
    text = """
import shop
held = [shop]
assert run(lambda given: given is held[0] is sys.modules["shop"], shop)
assert run(lambda: shop) is shop
"""
    check(tmp_path, "site-packages", MODULES["a new class"], text)


def test_the_data_of_an_own_module_with_its_own_class_follows_the_program(tmp_path: Path) -> None:
    module = MODULES["a new class"] + "\ndef rise():\n    global rate\n    rate += 1"
    text = """
from shop import price, rise
for expected in (6, 9):
    assert run(price, 3) == expected
    rise()
"""
    check(tmp_path, "own", module, text)


def test_a_lazy_module_arrives_without_loading_all_of_its_parts(tmp_path: Path) -> None:
    module = """
class Lazy(Module):
    __dict__ = property(lambda self: sys.exit("everything was loaded"))
    def __getattr__(self, name): return getattr(real, name)
real, sys.modules[__name__] = sys.modules[__name__], Lazy(__name__)
"""
    check(tmp_path, "site-packages", module, "import shop\nassert run(lambda: shop.price(3)) == 6")


def test_a_setter_changes_a_part_that_an_own_module_s_object_shares(tmp_path: Path) -> None:
    module = """
sys.modules[__name__].__class__ = Module
class Context:
    def __init__(self):
        self.shared, self.changes = [2], 0
    @property
    def digits(self): return self.shared[0]
    @digits.setter
    def digits(self, n): self.shared[0], self.changes = n, self.changes + 1
context = Context()
def look(): return context.digits, context.changes, Number.__shared__[0]
class Number: __shared__ = context.shared
"""
    text = """
from shop import context, look
context.digits = 4
context.digits = 5
assert run(look) == (5, 2, 5)
context.digits = 6
assert run(look) == (6, 3, 6)
"""
    check(tmp_path, "own", module, text)


def test_an_attribute_that_the_program_has_moved_from_a_module_s_class_into_the_module(tmp_path: Path) -> None:
    module = """
class Lazy:
    def __get__(self, module, cls):
        module.rate = rate
        del cls.rate
        return rate
class Moves(types.ModuleType):
    rate = Lazy()
moves = sys.modules["shop.moves"] = Moves("shop.moves")
def cost(n): return n * moves.rate
"""
    check(tmp_path, "own", module, "import shop\nassert shop.cost(3) == 6\nassert run(shop.cost, 3) == 6")
