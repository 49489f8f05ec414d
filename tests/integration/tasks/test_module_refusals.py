"""A task gets an error where a module's value is known to differ. The scripts run as in `test_module_data`."""

from __future__ import annotations

import ast
import random

import pytest

from tests.depth import SEED, deep
from tests.integration.tasks.scripts import check

COUNTERS = """
    last_a = last_b = 0
    def take(kind): globals()["last_" + kind] += 1; return globals()["last_" + kind]
    def peek(kind): return globals()["last_" + kind]
"""
REFUSED = """
    import shop, zcluster
    def refused(function, *words):
        try: raise AssertionError(run(function))
        except zcluster.Unpicklable as error: assert all(word in str(error) for word in words), error
"""


def expected(steps):
    """Model both processes. A change by the program arrives, unless it would replace another value of the tasks'."""
    program, runner, sent = ({"a": 0, "b": 0} for _ in range(3))
    for action, kind in steps:
        if action == "program":
            program[kind] += 1
        elif any(program[one] != sent[one] and runner[one] not in (sent[one], program[one]) for one in "ab"):
            yield "Conflict"
        else:
            runner |= {one: program[one] for one in "ab" if program[one] != sent[one]}
            sent = dict(program)
            runner[kind] += action == "take"
            yield runner[kind]


@pytest.mark.medium
def test_generated_programs_get_a_conflict_exactly_where_a_task_s_count_would_be_lost(tmp_path):
    programs = {}
    for seed in range(SEED * deep(6), (SEED + 1) * deep(6)):
        rng = random.Random(seed)
        steps = [(rng.choice(["program", "take", "take", "peek"]), rng.choice("ab")) for _ in range(14)]
        programs[f"shop{seed}"] = [("peek", "a"), *steps]
    text = f"""
        import zcluster
        def outcomes(module, steps, own):
            for action, kind in steps:
                if action == "program": module.take(kind); continue
                try: yield own.run(getattr(module, action), kind)
                except zcluster.Conflict: yield "Conflict"
        for name, steps in {programs}.items():
            with Runner() as own: print(list(outcomes(importlib.import_module(name), steps, own)))
    """
    seen = list(map(ast.literal_eval, check(tmp_path, text, **dict.fromkeys(programs, COUNTERS)).splitlines()))
    assert seen == [list(expected(steps)) for steps in programs.values()]
    assert any("Conflict" in one for one in seen)


def test_data_that_is_too_large_to_send_and_has_another_length(tmp_path):
    module = """
        rows = [0] * 5000
        def grow(start="ro"): globals()[start + "ws"].append(0)
        def size(): return len(rows)
        def other(): return 1
    """
    text = f"""{REFUSED}
    from zcluster.tasks.shipping.setup import module_values
    if __name__ == "__main__":
        with mock.patch.multiple(module_values, SLOT_BYTES_MAX=1000, REACHED_BYTES_MAX=1000, CHANGED_BYTES_MAX=2000):
            shop.grow(); refused(shop.size, "shop.rows", "too large")
            assert run(shop.other) == 1
    """
    check(tmp_path, text, shop=module)


def test_data_that_another_thread_keeps_changing(tmp_path):
    module = """
        class Restless:
            def __reduce__(self): table[0][len(table[0])] = 0; return int, ()
        table = [{}]
        def fill(): table[0].update(a=Restless(), b=0)
        def size(): return len(table)
    """
    text = f"""{REFUSED}
    if __name__ == "__main__":
        shop.fill(); refused(shop.size, "shop.table", "another thread")
    """
    check(tmp_path, text, shop=module)


def test_a_library_s_object_that_only_the_program_s_import_has_made(tmp_path):
    module = """
        import json, os
        encoder = json.JSONEncoder() if "IMPORTED" not in os.environ else None
        os.environ["IMPORTED"] = "1"
        def use(): return bool(encoder)
    """
    check(tmp_path, f"{REFUSED}\n    refused(shop.use, 'shop.encoder')", shop=module)


def test_the_version_of_python_in_a_module_that_the_script_sets_up(tmp_path):
    module = "from sys import version_info\nrate = 1\ndef major(): return version_info.major"
    check(tmp_path, "import shop\nshop.rate = 2\nassert run(shop.major) == 3", shop=module)


def test_a_task_has_its_globals_after_a_module_s_class_has_failed_to_load(tmp_path):
    module = """
        class Broken:
            def __reduce__(self): return int, ("no number",)
        def make(): return type("Local", (), {"__qualname__": "make.<locals>.Local", "part": Broken()})
        kinds = [make()]
        def count(): return len(kinds)
    """
    text = """
    import shop
    rate = 2
    def price(): return shop.count() * rate
    if __name__ == "__main__":
        assert run(price) == 2
    """
    check(tmp_path, text, shop=module)


def test_no_notice_suspects_assignments_in_what_takes_none(tmp_path):
    module = """
        from sys import version_info
        Pair = tuple[int, int]
        def describe(): return version_info.major, Pair.__name__
    """
    text = """
    import shop
    from zcluster.tasks.shipping.setup.ownership import library_objects
    if __name__ == "__main__":
        library_objects.EXPRESSIONS_MAX = 0
        assert run(shop.describe) == (3, "tuple") and not notices()
    """
    check(tmp_path, text, shop=module)


@pytest.mark.parametrize(
    ("before", "after", "refused"),
    [
        ("", "", ""),
        ("shop.put('b')", "", "rules"),
        ("", "shop.put('b')", "rules"),
        ("", "shop.put('a')", "rules"),
        ("", "shop.raise_fee()", "till"),
    ],
)
def test_changed_data_whose_pickle_does_not_load(tmp_path, before, after, refused):
    module = """
        class Rule:
            def __init__(self, rate): self.rate = rate
            def __reduce__(self): return Rule, (), vars(self)
        class Till:
            def __init__(self): self.rule, self.fee = Rule(1), 1
        rules, till = {"a": Rule(1)}, Till()
        def put(name): rules[name] = Rule(2)
        def raise_fee(): till.fee = 2
        def of_rules(): return sum(rule.rate for rule in rules.values())
        def of_till(): return till.fee
    """
    text = f"""{REFUSED}
    if __name__ == "__main__":
        {before}
        assert run(lambda: bool(shop.of_rules and shop.of_till))
        {after}
        for name in "rules", "till":
            function = getattr(shop, "of_" + name)
            if name == {refused!r}: refused(function, "shop." + name, "missing 1 required")
            else: assert run(function) == 1
    """
    check(tmp_path, text, shop=module)
