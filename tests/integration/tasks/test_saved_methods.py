"""A method that the program has saved stays the same function after its class has got another."""

from __future__ import annotations

import pytest

from tests.integration.tasks.scripts import script

MODEL = """
class Model:
    def plain(self=None): return "old"
    @staticmethod
    def static(): return "old"
    @classmethod
    def of_class(cls): return "old"
    class Inner:
        def deep(): return "old"
"""
CHECK = """
from functools import partial
def call_held(): return [one() for one in held]
def holding(method): return lambda: method()
def main():
    global held
    methods = [Model.plain, Model.static, Model.of_class, Model.Inner.deep, Model().plain]
    held = methods.copy()
    calls = [*methods, *map(holding, methods), *map(partial, methods)]
    run(call_held)
    for name in "unused", "static", "deep", "plain", "of_class":
        setattr(Model.Inner if name == "deep" else Model, name, lambda *_: "new")
        assert (found := list(map(run, calls))) == ["old"] * len(calls), (name, found)
    runner.close()
    assert run(call_held) == ["old"] * len(held)
    assert run(Model.plain) == run(Model().plain) == "new"
main()
"""


@pytest.mark.parametrize("head", [MODEL, "from models import Model"], ids=["script", "module"])
def test_a_saved_method_does_not_run_its_replacement(tmp_path, head):
    (tmp_path / "models.py").write_text(MODEL)
    script(tmp_path, head + CHECK)


BOUND_BY_DESCRIPTOR = """
import types

class Decorator:
    def __init__(self, function): self.function = function
    def __call__(self, instance): return self.function(instance)
    def __get__(self, instance, owner): return types.MethodType(self.function, instance)  # refuses None

class Model:
    @Decorator
    def name(self): return "model"
"""


def test_a_method_whose_descriptor_needs_an_instance_can_be_submitted(tmp_path):
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "models.py").write_text(BOUND_BY_DESCRIPTOR)
    text = """
        sys.path.insert(0, "site-packages")
        from models import Model
        print(run(Model().name))
    """
    assert script(tmp_path, text) == "model\n"
