"""Partials and bound methods are prepared once, and still arrive as they are at each submit."""

from __future__ import annotations

import textwrap

from tests.integration.tasks.scripts import script

HEAD = """
from functools import partial
rate = 2
def scale(items, n): items.append(n); return [rate * item for item in items]
class Base:
    def scale(self, n): return scale(self.items, n)
class Model(Base):
    def __init__(self, *items): self.items = list(items)
"""


def test_they_are_prepared_once_and_keep_their_names(tmp_path):
    text = """
        from unittest import mock
        def main(program):
            kinds = {"functools:partial": lambda n: partial(scale, [n])}
            kinds["__main__:Base.scale"] = lambda n: Model(n).scale
            for name, make in kinds.items():
                for _ in range(2): run(make(0), 1)
                program._prepare = mock.Mock(wraps=program._prepare)
                program._find_target = mock.Mock(wraps=program._find_target)
                for n in 0, 0, 1, 1, 2, 2:
                    assert run(make(n), 3) == [2 * n, 6]
                    assert program.prepare(make(n)).function.name == name
                assert (program._prepare.call_count, program._find_target.call_count) == (0, 2)
        main(runner.program)
    """
    script(tmp_path, HEAD + textwrap.dedent(text))


def test_each_change_between_two_submits_arrives(tmp_path):
    text = """
        import copy, logging
        def is_disabled(name): return logging.getLogger(name).disabled
        FIRST, SECOND, table = object(), object(), list(range(5000))
        def is_first(marker): return marker is FIRST
        def apply(function): return function()
        def last(): return table[-1]
        def check(call, *args):
            for _ in range(3): assert repr(run(call, *args)) == repr(copy.deepcopy(call)(*args))
        def main():
            global rate
            model = Model(1)
            for call in partial(scale, model.items), model.scale, partial(model.scale):
                for model.items[0] in 1, 1.0, "a": check(call, 1)
                for rate in 3, 4: check(call, 1)
            for n in 1, 2:
                for inner in int, last, lambda: n: check(partial(apply, inner))
            for table[-1] in 5, 6: check(partial(apply, last))
            assert [run(partial(is_first, one)) for one in (FIRST, FIRST, SECOND)] == [True, True, False]
            for logging.getLogger("app").disabled in False, True: check(partial(is_disabled, "app"))
            saved = model.scale
            expected = run(saved, 1)
            model.scale = 5
            assert run(saved, 1) == expected
        main()
    """
    script(tmp_path, HEAD + textwrap.dedent(text))
