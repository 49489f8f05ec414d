"""Large data of modules: every change arrives or raises, a list sends only its new items, and the reading is linear."""

from __future__ import annotations

import pytest

from tests.integration.tasks.scripts import check
from zcluster.tasks.shipping.globals.changes import EntriesSnapshot
from zcluster.tasks.shipping.setup.ownership import tables

RARE_CHECKS = """
        from zcluster.tasks.shipping.setup import module_values
        from zcluster.tasks.shipping.setup.ownership import tables
        tables.TIME_SHARE_MAX = 1e-9
        module_values.SLOT_BYTES_MAX = 20_000
"""
"""Lets little data stand for large data."""
SHOP = """
    import dataclasses
    @dataclasses.dataclass
    class Row:
        cells: list
    class Sheet:
        def __init__(self, rows): self.rows = rows
    def make(kind, n):
        cell = f"{n:0{WIDTH}}"
        return {"number": n, "text": cell, "dict": {"cell": cell}, "list": [cell], "object": Row([cell])}[kind]
    WIDTH = %(width)d
    _data = %(holder)s([make(%(kind)r, n) for n in range(%(length)d)])
    def look(): return repr(_data%(rows)s)
    def is_repeated(): return _data[-1] is _data[0]
    def spoil(): globals()["_da" + "ta"]%(rows)s.reverse()
    def append(kind, n): _data%(rows)s.append(make(kind, n))
    def extend(kind, n): _data%(rows)s.extend(make(kind, n + i) for i in range(n %% 90))
    def replace(kind, n): _data%(rows)s[n %% 3 - 1] = make(kind, n)
    def repeat(kind, n): _data%(rows)s.append(_data%(rows)s[0])
    def shorten(kind, n): del _data%(rows)s[-1]
    def retype(kind, n): _data%(rows)s[1] = [1, True, 1.0][n %% 3]
    def edit(kind, n):
        row = _data%(rows)s[-(n %% 2)]
        if type(row) is dict: row["cell"] = n
        if type(row) is list: row[0] = n
        if type(row) is Row: row.cells[0] = n
"""
GENERATED = """
        import pathlib, random
        KINDS = ["number", "text", "dict", "list", "object"]
        CHANGES = ["append"] * 9 + ["extend", "replace", "repeat", "shorten", "retype", "edit", "edit"]
        def main(seed):
            chance = random.Random(seed)
            kind, (holder, rows) = KINDS[seed % 5], chance.choice([("list", "")] * 3 + [("Sheet", ".rows")])
            length, width = chance.choice([(60, 1), (1010, 1), (60, 500), (60, 2000)])
            module_values.REACHED_BYTES_MAX = 100_000
            pathlib.Path(f"shop{seed}.py").write_text(SHOP % locals())
            importlib.invalidate_caches()
            shop, late = importlib.import_module(f"shop{seed}"), []
            for step in range(30):
                for change in chance.choices(CHANGES, k=chance.choice([0, 1, 1, 1, 2])):
                    getattr(shop, change)(chance.choice([kind] * 9 + KINDS), chance.randrange(1000))
                late.append((runner.submit(shop.look), shop.look()))
                if step == 20 and seed % 4 == 0:
                    runner.close()
                while late and chance.random() < 0.6:
                    call, expected = late.pop(chance.choice([0, 0, 0, -1]))
                    assert runner.call(*call) == expected, (seed, step)
            runner.program.close_pool(runner)
        for seed in SEEDS: main(seed)
"""


@pytest.mark.parametrize("first", [0, 10])
@pytest.mark.medium
def test_a_task_sees_generated_changes_as_they_were_at_its_submit(tmp_path, first):
    head = f"        import textwrap; SHOP, SEEDS = textwrap.dedent({SHOP!r}), range({first}, {first + 10})"
    check(tmp_path, head + RARE_CHECKS + GENERATED)


def shop(kind="dict", length=60, width=1):
    return SHOP % {"kind": kind, "length": length, "width": width, "holder": "list", "rows": ""}


@pytest.mark.parametrize("kind", ["number", "object"])
def test_only_the_new_items_of_a_list_are_sent_and_its_tail_stays_short(tmp_path, kind):
    text = f"""
        import shop
        from zcluster.tasks.shipping.setup import module_lists
        def grow(count):
            before = runner.sent_bytes
            for n in range(count):
                shop.append({kind!r}, n)
                assert runner.call(*(call := runner.submit(shop.look))) == shop.look()
            return runner.sent_bytes - before, len(call[0].context.definitions)
        def main():
            grow(2)
            assert grow(10)[0] < 6000
            module_lists.GROUP_BYTES, module_lists.GROUPS_MAX = 1, 4
            counts = [grow(1)[1] for _ in range(12)]
            assert max(counts) - min(counts) == 4
        main()
    """
    check(tmp_path, text, shop=shop(kind, 2000))


@pytest.mark.medium
def test_a_task_s_unseen_change_of_a_growing_list_gives_way_to_the_program_s(tmp_path):
    text = """
        import shop
        for n in range(6):
            shop.append("dict", n)
            assert run(shop.look) == shop.look()
            run(shop.spoil)
    """
    check(tmp_path, text, shop=shop())


def test_a_new_umask_arrives_with_the_new_items_of_a_list(tmp_path):
    text = """
        import os, shop
        def look(): return len(shop.rows), os.umask(0o027)
        for n in range(6):
            shop.rows.append(n)
            if n >= 4:
                os.umask(0o022 + n)
            count, mask = run(look)
            assert count == n + 1 and (n < 4 or mask == 0o022 + n)
    """
    check(tmp_path, text, shop="rows = []")


def test_a_new_runner_finds_an_item_that_was_appended_again_to_be_the_same_object(tmp_path):
    text = """
        import shop
        for n in range(4):
            shop.append("dict", n); runner.submit(shop.is_repeated)
        shop.repeat("dict", 0)
        assert run(shop.is_repeated)
    """
    check(tmp_path, text, shop=shop(length=0))


def test_a_growing_list_that_the_script_names_keeps_what_tasks_append(tmp_path):
    text = """
        import shop
        def main():
            for n in range(5):
                shop.rows.append(n)
                seen = run(shop.task)
            assert seen == [0, -1, 1, -1, 2, -1, 3, -1, 4, -1], seen
        main()
    """
    check(tmp_path, text, shop="rows = []\ndef task(): rows.append(-1); return rows")


HIDDEN = {
    "table": "_data = dict.fromkeys(range(30_000), 0)",
    "few_large_values": "_data = [f'{n:5000}' for n in range(9)]",
}
HIDING = """
def step(n): globals()["_da" + "ta"[: n + 2]][7] = n
def task(): return _data[7]
"""


@pytest.mark.parametrize("name", HIDDEN)
def test_a_late_change_raises_once_and_the_remedy_works(tmp_path, name):
    text = f"""{RARE_CHECKS}
        import shop, zcluster
        REMEDY
        def main():
            run(shop.task); run(shop.task); shop.step(1)
            seen = run(shop.task)
            try:
                FIND
            except zcluster.Conflict as error:
                print(str(error).split("`")[1])
            else:
                assert seen == 1
            shop.step(2)
            assert (run(shop.task), notices()) == (2, [])
        main()
    """
    for find in ("runner.program.close_pool(runner)", "run(len, '')"):
        remedy = check(tmp_path, text.replace("REMEDY", "").replace("FIND", find), shop=HIDDEN[name] + HIDING)
        assert remedy == "shop._data = shop._data\n"
    assert check(tmp_path, text.replace("REMEDY", remedy).replace("FIND", find)) == ""


def test_data_that_may_have_changed_and_cannot_be_sent_raises(tmp_path):
    text = f"""{RARE_CHECKS}
        import shop, zcluster
        module_values.REACHED_BYTES_MAX, module_values.CHANGED_BYTES_MAX = 30_000, 40_000
        shop.edit("dict", 2)
        try:
            run(shop.is_repeated)
        except zcluster.Unpicklable as error:
            print(error)
    """
    assert "shop._data is not available here: it is too large" in check(tmp_path, text, shop=shop(width=2000))


def test_very_large_data_that_no_code_changes_is_not_sent(tmp_path):
    text = f"""{RARE_CHECKS}
        import shop
        module_values.REACHED_BYTES_MAX = 30_000
        assert (run(shop.size, 7), notices()) == (5000, [])
        assert runner.sent_bytes < 30_000
    """
    check(tmp_path, text, shop="rows = [f'{n:5000}' for n in range(60)]\ndef size(n): return len(rows[n])")


KINDS = """
import os, signal
class Scope:
    def __init__(self): self.entries = {}
class Kind:
    def __init__(self, name):
        self.name, self.scope, self.tag = name, scope, Tag()
        scope.entries[name] = self
class Tag:
    def __reduce__(self):
        os.environ["VISITS"] = visits = str(int(os.environ.get("VISITS", 0)) + 1)
        if visits == os.environ.get("INTERRUPT"): signal.raise_signal(signal.SIGINT)
        return Tag, ()
scope = Scope()
def look(): return [kind.name for kind in scope.entries.values()]
def rename(name): kind_7.name = name
""" + "".join(f"kind_{n} = Kind('kind_{n}')\n" for n in range(60))


def test_objects_that_share_a_graph_are_pickled_a_few_times_each(tmp_path):
    text = """
        import os, kinds
        call = runner.submit(kinds.look)
        assert int(os.environ["VISITS"]) < 20 * 60
        assert runner.call(*call) == kinds.look()
        kinds.rename("other")
        assert run(kinds.look) == kinds.look()
    """
    check(tmp_path, text, kinds=KINDS)


CLOSURES = """
import os
class Tag:
    def __reduce__(self):
        os.environ["VISITS"] = str(int(os.environ.get("VISITS", 0)) + 1)
        return Tag, ()
class Context:
    def __init__(self): self.digits, self.tag = 15, Tag()
def bind(context): return lambda: context.digits
named = Context()
tables = {"named": [bind(named) for _ in range(60)], "unnamed": list(map(bind, [Context()] * 60))}
def look(): return {name: {read() for read in readers} for name, readers in tables.items()}
def widen(name): tables[name][0].__closure__[0].cell_contents.digits += 1
"""


def test_an_object_that_many_closures_hold_is_compared_a_few_times(tmp_path):
    text = """
        import os, numerics
        for name in ("named", "unnamed"):
            assert run(numerics.look) == numerics.look()
            numerics.widen(name)
        assert run(numerics.look) == {"named": {16}, "unnamed": {16}}
        os.environ["VISITS"] = "0"
        runner.submit(numerics.look)
        assert int(os.environ["VISITS"]) < 30
    """
    check(tmp_path, text, numerics=CLOSURES)


def test_many_constant_tables_have_one_share_of_the_time(monkeypatch):
    now = busy = 0.0

    def compare(snapshots):
        nonlocal now, busy
        now, busy = now + 1, busy + 1
        return True

    monkeypatch.setattr(tables, "monotonic", lambda: now)
    monkeypatch.setattr(tables, "all_unchanged", compare)
    share = tables.TimeShare()
    checks = [tables.OccasionalCheck(EntriesSnapshot([]), "rows", "", [], share) for _ in range(40)]
    while now < 20_000:
        assert all(one.seems_unchanged() for one in checks)
        now += 5
    assert busy / now == pytest.approx(tables.TIME_SHARE_MAX, rel=0.1)


def test_ctrl_c_stops_a_reading_and_the_next_submit_is_right(tmp_path):
    text = """
        import os, signal, kinds
        def visits(): return int(os.environ.get("VISITS", 0))
        def interrupt_after(count): os.environ["INTERRUPT"] = str(visits() + count)
        def main():
            signal.signal(signal.SIGINT, signal.default_int_handler)
            for count in (1, 70, 200, 40):
                interrupt_after(count)
                try:
                    runner.submit(kinds.look)
                except KeyboardInterrupt:
                    assert visits() - int(os.environ["INTERRUPT"]) <= 60  # the rest of one pickle
                else:
                    raise AssertionError(count)
            results = []
            signal.signal(signal.SIGINT, lambda *_: results.append(run(len, "ab")))
            interrupt_after(1)
            assert (run(kinds.look), results) == (kinds.look(), [2])
            for count in (61, 63, 65, 90):
                kinds.rename(str(count))
                interrupt_after(count)
                assert run(kinds.look) == kinds.look()
        main()
    """
    check(tmp_path, text, kinds=KINDS)
