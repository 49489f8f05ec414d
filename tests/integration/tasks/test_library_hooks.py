"""A class keeps the values that a library's hook has stored in the library's package, or its tasks get an error."""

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
class Nesting:
    def __init_subclass__(cls):
        name = f"{cls.__name__}Fields"
        while hasattr(made, name): name += "_"
        fields = vars(cls).get("fields", {})
        parts = {key: publish(name + key, one) for key, one in fields.items()}
        cls.fields = publish(name, parts | {"count": len(parts)})
class Anonymous:
    def __init_subclass__(cls):
        cls.options = publish("Latest", vars(cls).get("options", {}))
class OrderError(Exception): code = 1
"""
HEAD = """
import os
os.dup2(1, 2)
sys.path.append("site-packages")
import forms, pytest, zcluster
"""


def notices(directory: Path, text: str, own_module: str = "") -> list[str]:
    package = directory / "site-packages/forms"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text(LIBRARY)
    (package / "made.py").write_text("")
    (directory / "own.py").write_text(own_module)
    return script(directory, HEAD + textwrap.dedent(text)).splitlines()


@pytest.mark.parametrize("base", ["ByMetaclass", "ByHook"])
@pytest.mark.medium
def test_the_values_that_a_hook_has_stored_arrive(tmp_path: Path, base: str) -> None:
    text = f"""
        class Order(forms.{base}):
            options = {{"size": 3}}
            error = forms.OrderError
        assert run(lambda: (Order.options.size, Order.error is forms.OrderError)) == (3, True)
        Order.options.size = 4
        assert run(lambda: Order.options.size) == run(lambda: Order.options).size == 4
    """
    assert notices(tmp_path, text) == []


def test_classes_of_one_name_keep_their_own_nested_values(tmp_path: Path) -> None:
    text = """
        def make(size):
            class Order(forms.Nesting):
                fields = {"box": {"size": size}}
            return Order
        first, second = make(1), make(2)
        assert run(lambda: second.fields.box.size) == 2
        assert run(lambda third: [one.fields.box.size for one in (first, second, third)], make(3)) == [1, 2, 3]
    """
    assert notices(tmp_path, text) == []


@pytest.mark.parametrize(("base", "named"), [("Anonymous", "Latest"), ("Nesting", "OrderFields")])
def test_a_class_whose_values_cannot_be_sent_raises_in_the_tasks_that_use_it(tmp_path, base, named):
    text = f"""
        class Order(forms.{base}):
            options = fields = {{"box": {{}}}}
        import own
        with pytest.raises(zcluster.Unpicklable, match="Order is not .* forms.made.{named} .* importable module"):
            run(lambda: Order.fields)
        assert run(lambda: forms.OrderError.code) == 1
    """
    assert notices(tmp_path, text, "import forms\nclass Order(forms.Nesting): pass") == []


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
