"""A runner gives a notice if a library's hook makes a part of a class again, and the class names that part."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

LIBRARY = """
from forms import made
def publish(name, values):
    kind = type(name, (), {"__module__": made.__name__, **values})
    setattr(made, name, kind)
    return kind
class Publishing(type):
    def __init__(cls, name, bases, body):
        cls.options = publish(f"{name}Options", body.get("options", {}))
        cls.others = publish(f"{name}Others", {})
class ByMetaclass(metaclass=Publishing): pass
class ByHook:
    def __init_subclass__(cls):
        cls.options = publish(f"{cls.__name__}Options", vars(cls).get("options", {}))()
class Counting:
    def __init_subclass__(cls):
        made.last = cls.__name__
        publish(f"{cls.__name__}Unused", {})
        cls.options = type("Options", (), vars(cls).get("options", {}))
        cls.shared = ByMetaclass.options
"""
HEAD = """
import os
os.dup2(1, 2)
sys.path.append("site-packages")
import forms
"""


def notices(directory: Path, text: str, own_module: str = "") -> list[str]:
    package = directory / "site-packages/forms"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(LIBRARY)
    (package / "made.py").write_text("")
    (directory / "own.py").write_text(own_module)
    return script(directory, HEAD + textwrap.dedent(text)).splitlines()


@pytest.mark.parametrize("base", ["ByMetaclass", "ByHook"])
def test_a_class_that_names_what_its_library_makes_again_gives_one_notice(tmp_path: Path, base: str) -> None:
    text = f"""
        class Order(forms.{base}):
            options = {{"size": 3}}
        for Order.version in range(2):
            run(lambda: Order.options)
    """
    (notice,) = notices(tmp_path, text)
    assert "the class Order " in notice
    assert "forms.made.OrderOptions" in notice
    assert "importable module" in notice


def test_a_class_that_names_nothing_that_is_made_again_gives_no_notice(tmp_path: Path) -> None:
    text = """
        class Order(forms.Counting):
            options = {"size": 3}
        assert run(lambda: Order.options.size) == 3
    """
    assert notices(tmp_path, text) == []


def test_such_a_class_keeps_its_values_in_an_importable_module(tmp_path: Path) -> None:
    module = "import forms\nclass Order(forms.ByMetaclass):\n    options = {'size': 3}"
    assert notices(tmp_path, "from own import Order\nassert run(lambda: Order.options.size) == 3", module) == []
