"""Data of a module follows the program, unless tasks write it. The scripts run as in `test_program`."""

from __future__ import annotations

import ast
import re
import textwrap

import pytest

from tests.integration.tasks.module_patterns import OF_BOTH, OF_EACH_PROCESS, OF_THE_PROGRAM
from tests.integration.tasks.scripts import HEAD as SCRIPT_HEAD
from tests.integration.tasks.scripts import check, script

STEPS = 5
PATTERNS = f"""
outcomes = {{}}
for name in NAMES:
    module, twin = importlib.import_module(name), importlib.import_module(name + "_twin")
    seen, alone, direct = [run(module.task, 0)], [twin.task(0)], []
    for n in range(1, {STEPS}):
        module.step(n)
        seen.append(run(module.task, n))
        alone.append(twin.task(n))
    mirror = importlib.import_module(name + "_mirror")
    for n in range(1, {STEPS}):
        mirror.step(n)
        direct.append(__import__("copy").deepcopy(mirror.task(n)))
    outcomes[name] = dict(seen=seen, alone=alone, direct=direct, notices=notices())
print(outcomes)
"""


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    sources = {name: pattern.source for name, pattern in (OF_EACH_PROCESS | OF_BOTH).items()} | OF_THE_PROGRAM
    modules = {f"m_{name}{copy}": text for name, text in sources.items() for copy in ("", "_twin", "_mirror")}
    text = f"NAMES = {[f'm_{name}' for name in sources]}\n{PATTERNS}"
    printed = ast.literal_eval(check(tmp_path_factory.mktemp("patterns"), text, "-bb", "script.py", **modules))
    return {name.removeprefix("m_"): outcome for name, outcome in printed.items()}


def reported(outcome):
    return sorted(re.search(r"tasks write m_\w+\.(\S+),", notice)[1] for notice in outcome["notices"])


@pytest.mark.parametrize("name", OF_EACH_PROCESS)
def test_data_that_tasks_write_belongs_to_each_process(outcomes, name):
    assert outcomes[name]["seen"] == outcomes[name]["alone"]
    assert reported(outcomes[name]) == sorted(OF_EACH_PROCESS[name].notices)


@pytest.mark.parametrize("name", OF_THE_PROGRAM)
def test_other_data_follows_the_program(outcomes, name):
    assert outcomes[name]["seen"][1:] == outcomes[name]["direct"]
    assert outcomes[name]["notices"] == []


@pytest.mark.parametrize("name", OF_BOTH)
def test_each_field_has_its_own_owner(outcomes, name):
    assert outcomes[name]["seen"] == [(n + 1, n) for n in range(STEPS)]
    assert reported(outcomes[name]) == sorted(OF_BOTH[name].notices)


# -- the programs of release 0.6.0 that lose, and their remedies -------------------------------------------------------
LOSING = {
    "inbox": """
        _data = []
        def step(n): _data.append(n)
        def task(n): return _data.pop() if _data else None
    """,
    "stack": """
        _data = [0]
        def step(n): _data.append(n)
        def task(n):
            _data.append("task")
            try: return _data[-2]
            finally: _data.pop()
    """,
    "append_that_never_runs": """
        _data = [0]
        def step(n): _data.append(n)
        def task(n):
            if n < 0: step(n)
            return _data[-1]
    """,
    "class_attribute": """
        class Queue: _data = []
        def step(n): Queue._data.append(n)
        def task(n): return Queue._data.pop() if Queue._data else None
    """,
    "field": """
        class Queue:
            def __init__(self): self.rows = []
        _data = Queue()
        def step(n): _data.rows.append(n)
        def task(n): return _data.rows.pop() if _data.rows else None
    """,
}
CHANGED_OUT_OF_SIGHT = """
    _data = dict.fromkeys(range(30_000), 0)
    def step(n): globals()["_da" + "ta"[: n + 2]][7] = n
    def task(n): return _data[7]
"""
STEPPING = """
    def main():
        runner.program.open_pool(runner)
        queued = [runner.submit(shop.task, 0)]
        for n in range(1, 4):
            shop.step(n)
            queued.append(runner.submit(shop.task, n))
        runner.program.close_pool(runner)
        print(([runner.call(*call) for call in queued][1:], notices()))
    main()
"""


@pytest.mark.parametrize("name", LOSING)
def test_a_losing_program_gets_one_notice_whose_remedy_works(tmp_path, name):
    text = f"    import shop\n    REMEDY\n{STEPPING}"
    seen, (notice,) = ast.literal_eval(check(tmp_path, text.replace("REMEDY", ""), shop=LOSING[name]))
    assert seen != [1, 2, 3]
    remedy = re.search(r"add `(.*)` to your script", notice)[1]
    assert ast.literal_eval(check(tmp_path, text.replace("REMEDY", remedy))) == ([1, 2, 3], [])


# -- what is named follows the program ---------------------------------------------------------------------------------
COUNTING = """
    _calls = 0
    _lines = []
    def note(line):
        global _calls
        _calls += 1
        _lines.append(line)
    def task():
        note("task")
        return _calls, len(_lines)
"""


@pytest.mark.parametrize(
    "change",
    [
        "shop._calls = 10",
        "mock.patch('shop._calls', 10).start()",
        "mock.patch.object(shop, '_calls', 10).start()",
        "vars(shop)['_calls'] = 10",
        "admin.set_calls(10)",
    ],
)
def test_an_assignment_from_outside_the_module_reaches_the_tasks(tmp_path, change):
    admin = "import shop\ndef set_calls(calls): shop._calls = calls" if "admin" in change else ""
    text = f"""
        import admin, shop
        def main():
            run(shop.task); shop.note("program")
            {change}
            assert run(shop.task) == (11, 2)
            assert ["shop._lines" in notice for notice in notices()] == [True]
        main()
    """
    check(tmp_path, text, shop=COUNTING, admin=admin)


def test_a_name_counts_only_for_the_module_that_the_script_uses_it_on(tmp_path):
    text = """
        import other, shop
        run(shop.task); shop.note("program"); print(other._lines, other._calls)
        assert run(shop.task) == (2, 2)
    """
    check(tmp_path, text, shop=COUNTING, other=COUNTING)


@pytest.mark.parametrize("module", ["checks", "test_shop"])
def test_data_that_a_test_names_follows_it(tmp_path, module):
    tests = """
        import unittest, shop
        from tests.integration.tasks.runners import Runner
        class Counting(unittest.TestCase):
            def test_lines(self):
                with Runner() as runner:
                    runner.run(shop.task)
                    shop._lines[:] = ["a", "b", "c"]
                    self.assertEqual(runner.run(shop.task)[1], 4)
    """
    command = ["-m", "unittest", module] if module == "checks" else ["-m", "pytest", "-p", "no:cacheprovider"]
    check(tmp_path, "", *command, shop=COUNTING, **{module: tests})


def test_data_follows_a_notebook_from_the_cell_that_names_it(tmp_path):
    notebook = """
        from IPython.core.interactiveshell import InteractiveShell
        shell = InteractiveShell.instance(user_ns={"run": run})
        for cell in (
            "import shop\\ndef task(): return shop.task()",
            "run(task); shop.note('program'); shop.note('program'); assert run(task) == (2, 2)",
            "shop._lines[:] = 'abcde'; assert run(task) == (3, 6)",
        ):
            shell.run_cell(cell, store_history=True).raise_error()
    """
    check(tmp_path, f"import os; os.environ['IPYTHONDIR'] = os.getcwd()\n{textwrap.dedent(notebook)}", shop=COUNTING)


def test_public_data_follows_a_script_whose_source_cannot_be_read(tmp_path):
    (tmp_path / "shop.py").write_text(textwrap.dedent(COUNTING).replace("_lines", "lines"))
    text = f"""{SCRIPT_HEAD}
import shop
def task(): return shop.task()
run(task); shop.note("program"); shop.lines[:] = "abc"
print(run(task)); runner.close()
"""
    assert script(tmp_path, "", "-", stdin=text) == "(2, 4)\n"


# -- writes that the search misses -------------------------------------------------------------------------------------
SERIALS = """
    last_a, rate, counts = 0, 0, {"a": 0}
    def take(kind="a"): globals()["last_" + kind] += 1; return globals()["last_" + kind]
    def count(kind="a"): counts[kind] += 1; return counts[kind]
    def set_rate(new): globals()["ra" + "te"] = new
    def is_unset(): return last_a is None
    def price(): return rate
"""
TAKING = """
    import shop, zcluster
    def attempt(function):
        try: return run(function)
        except zcluster.Conflict as error: return str(error)
    def main():
        REMEDY
        seen = [attempt(shop.take), attempt(shop.take)]
        shop.set_rate(5); seen.append(attempt(shop.price))
        shop.take()
        print([*seen, attempt(shop.take), attempt(shop.is_unset), attempt(shop.take)])
    main()
"""


def test_a_counter_that_both_sides_write_out_of_sight_fails_every_later_task_and_the_remedies_work(tmp_path):
    plain = TAKING.replace("REMEDY", "")
    *before, first, second, third = ast.literal_eval(check(tmp_path, plain, shop=SERIALS))
    assert before == [1, 2, 5]
    assert first == second == third
    assert "shop.last_a" in first
    remedy = re.search(r"add `(.*)` to your script", first)[1]
    assert ast.literal_eval(check(tmp_path, TAKING.replace("REMEDY", remedy))) == [1, 2, 5, 2, False, 3]
    assert ast.literal_eval(check(tmp_path, plain.replace("shop.take", "shop.count"))) == [1, 2, 5, 3, False, 4]


# -- runners and pools -------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("name", OF_BOTH)
def test_a_late_runner_starts_from_the_value_at_the_first_submit(tmp_path, name):
    text = """
        import shop
        run(shop.task, 0); shop.step(1); run(shop.task, 1); shop.step(2)
        with Runner(runner.program) as late: assert late.run(shop.task, 2) == (1, 2)
    """
    check(tmp_path, text, shop=OF_BOTH[name].source)


def test_a_change_before_the_first_writing_task_is_taken_back(tmp_path):
    text = """
        import shop
        run(len, ""); shop.note("program"); run(abs, 0)
        assert run(shop.task) == (1, 1)
        assert len(notices()) == 2
    """
    check(tmp_path, text, shop=COUNTING)


def test_only_a_pool_without_an_open_neighbour_starts_from_the_present_values(tmp_path):
    text = """
        import shop
        program = runner.program
        with Runner(program) as second, Runner(program) as third:
            program.open_pool(runner); run(shop.task); shop.note("program")
            program.open_pool(second)
            assert (second.run(shop.task), run(shop.task)) == ((1, 1), (2, 2))
            program.close_pool(runner); program.close_pool(second); shop.note("program")
            program.open_pool(third)
            assert third.run(shop.task) == (3, 3)
            shop.note("program")
            assert third.run(shop.task) == (4, 4)
    """
    check(tmp_path, text, shop=COUNTING)


def test_methods_of_arguments_are_submitted_code(tmp_path):
    module = (
        f"{COUNTING}\n    class Item:\n        def work(self): return task()\n    def apply(item): return item.work()"
    )
    text = """
        import shop
        run(shop.apply, shop.Item()); shop.note("program"); shop.note("program")
        assert run(shop.apply, shop.Item()) == (2, 2)
    """
    check(tmp_path, text, shop=module)


# -- costs -------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("place", ["_history", "_state.history"])
def test_a_growing_history_is_not_sent_again(tmp_path, place):
    module = f"""
        import types
        _history, _state = [], types.SimpleNamespace(history=[], rate=1)
        def note(n): {place}.append(str(n) * 1000)
    """
    text = """
        import shop
        for n in range(2): run(shop.note, n); shop.note(n)
        sent = runner.sent_bytes
        for n in range(20): run(shop.note, n); shop.note(n)
        assert runner.sent_bytes - sent < 1000
    """
    check(tmp_path, text, shop=module)


@pytest.mark.parametrize("table", ["_ROWS", "_data['rows']", "_index.rows", "_grid[3]", "_loaded[:]"])
def test_a_constant_table_is_compared_at_the_end_and_not_at_each_submit(tmp_path, table):
    module = f"""
        import os
        class Row:
            def __reduce__(self):
                if self is {table}[0]: os.environ.pickled.append(1)
                return Row, ()
        class Index: pass
        def rows(): return [Row() for _ in range(3000)]
        _data, _index, _grid, _loaded = {{}}, Index(), [[]] * 5, []
        def fill_table():
            global _ROWS
            {table} = rows()
        fill_table()
        def task(): return len({table})
    """
    text = """
        import os, shop
        from zcluster.tasks.shipping.setup.ownership import tables
        tables.TIME_SHARE_MAX, os.environ.pickled = 1e-9, []
        runner.program.open_pool(runner); run(shop.task); os.environ.pickled.clear()
        assert [run(shop.task) for _ in range(20)] == [3000] * 20
        assert os.environ.pickled == []
        runner.program.close_pool(runner)
        assert (os.environ.pickled, notices()) == ([1], [])
    """
    check(tmp_path, text, shop=module)


def test_no_source_is_searched_until_the_program_changes_data(tmp_path):
    text = """
        import shop
        with mock.patch("zcluster.tasks.shipping.setup.ownership.writers.Search", side_effect=AssertionError):
            assert [run(shop.task) for _ in range(2)] == [(1, 1), (2, 2)]
    """
    check(tmp_path, text, shop=COUNTING)


def test_a_failed_search_gives_a_notice_and_no_counter_is_overwritten(tmp_path):
    text = """
        import shop, zcluster
        with mock.patch("zcluster.tasks.shipping.setup.ownership.writers.Search", side_effect=KeyError("odd")):
            run(shop.task); shop.note(1); shop.note(2)
            try: raise AssertionError(run(shop.task))
            except zcluster.Conflict as error: assert "shop._calls" in str(error)
        assert ["KeyError('odd')" in notice for notice in notices()] == [True, True]
    """
    check(tmp_path, text, shop=COUNTING)


def test_a_session_from_before_the_pool_does_not_pass_the_check_of_the_process_id(tmp_path):
    text = "import shop; shop.step('program'); assert run(shop.task, 'task') == ['task']"
    check(tmp_path, text, shop=OF_EACH_PROCESS["process_id_of_the_import"].source)


def test_a_script_that_names_one_field_leaves_the_others_to_each_process(tmp_path):
    text = """
        import shop
        run(shop.task, 0); shop.step(1); shop._state.rate = 5
        assert run(shop.task, 1) == (2, 5)
    """
    check(tmp_path, text, shop=OF_BOTH["fields"].source)


ALIASES = """
    import uuid
    _aliases = {}
    def alias(word):
        if word not in _aliases: _aliases[word] = uuid.uuid4().hex
        return _aliases[word]
"""


def test_a_memo_has_the_entries_from_before_its_function_s_first_submit(tmp_path):
    text = "import shop; run(len, ''); first = shop.alias('a'); assert run(shop.alias, 'a') == first"
    check(tmp_path, text, shop=ALIASES)


def test_a_memo_that_the_script_names_gets_later_entries(tmp_path):
    text = """
        import shop
        from shop import _aliases
        run(shop.alias, "a"); later = shop.alias("b")
        assert run(shop.alias, "b") == later
    """
    check(tmp_path, text, shop=ALIASES)


def test_with_a_spent_budget_a_table_is_compared_and_a_memo_follows(tmp_path):
    text = """
        import shop, table
        from zcluster.tasks.shipping.setup.ownership import tables
        tables.TIME_SHARE_MAX = 1e-9
        runner.program._setup._rules.submitted.other_budget.expressions = 0
        run(shop.alias, "a"); run(table.task, 0); later = shop.alias("b"); table.step(1)
        assert (run(table.task, 1), run(shop.alias, "b"), notices()) == (1, later, [])
    """
    check(tmp_path, text, shop=ALIASES, table=CHANGED_OUT_OF_SIGHT)


def test_a_memo_that_a_later_task_counts_in_gets_its_notice(tmp_path):
    module = f"{ALIASES}    def count(): _aliases[0] = _aliases.get(0, 0) + 1"
    text = """
        import shop
        run(shop.alias, "a"); shop.alias("b"); run(shop.alias, "a")
        assert notices() == []
        run(shop.count)
        assert len(notices()) == 1
    """
    check(tmp_path, text, shop=module)


def test_a_late_change_is_reported_although_the_table_is_then_replaced(tmp_path):
    module = f"{CHANGED_OUT_OF_SIGHT}    def shorten(): global _data; _data = {{7: 9}}"
    text = """
        import shop
        from zcluster.tasks.shipping.setup.ownership import tables
        tables.TIME_SHARE_MAX = 1e-9
        run(shop.task, 0); shop.step(1); run(shop.task, 1); shop.shorten()
        try: run(shop.task, 2)
        except __import__("zcluster").Conflict as error: print(error)
        assert (run(shop.task, 2), notices()) == (9, [])
    """
    assert "found late" in check(tmp_path, text, shop=module)


def test_a_library_s_object_from_before_its_function_s_first_submit_is_copied(tmp_path):
    module = """
        import json, os
        _encoder = None
        def indent():
            global _encoder
            if _encoder is None: _encoder = json.JSONEncoder(indent=os.urandom(8).hex())
            return _encoder.indent
    """
    check(tmp_path, "import shop; run(len, ''); made = shop.indent(); assert run(shop.indent) == made", shop=module)
