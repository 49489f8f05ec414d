"""What tasks see of their program where `fork` and `spawn` disagree; tests/differential has the rest.

Each test is a script of its own, as in `test_program`.
"""

from __future__ import annotations

from pathlib import Path

from tests.integration.tasks.scripts import script


def test_tasks_run_the_code_that_the_program_loaded(tmp_path: Path) -> None:
    for name in ("early", "late"):
        (tmp_path / f"{name}.py").write_text("LIMIT = 1\ndef get(): return 'loaded', LIMIT\n")
    script(
        tmp_path,
        """
        import importlib, pathlib, early, late
        pathlib.Path("early.py").write_text("LIMIT = 22\\ndef get(): return 'edited before', LIMIT\\n")
        def both(): return early.get(), late.get()
        first = runner.submit(both)
        pathlib.Path("late.py").write_text("LIMIT = 333\\ndef get(): return 'reloaded', LIMIT\\n")
        assert runner.call(*first) == run(both) == (("loaded", 1), ("loaded", 1))
        importlib.reload(late)
        assert run(both) == (("loaded", 1), ("reloaded", 333))
        """,
    )


def test_later_changes_of_modules_and_settings_are_seen(tmp_path: Path) -> None:
    (tmp_path / "rules.py").write_text("RATE = 1\ntable = {}\ndef get(): return RATE, dict(table)\n")
    script(
        tmp_path,
        """
        import decimal, json, rules
        assert run(rules.get) == (1, {})
        rules.RATE = 2
        rules.table["a"] = 1
        assert run(rules.get) == (2, {"a": 1})
        plain = json.dumps
        def dump(): return json.dumps(1), decimal.getcontext().prec
        json.dumps = lambda value: "patched " + plain(value)
        assert run(dump) == ("patched 1", 28)
        json.dumps = plain
        decimal.getcontext().prec = 3
        runner.program.definition()  # as a new executor does
        assert run(dump) == ("1", 3)
        """,
    )


def test_set_up_has_no_second_effect_outside_the_process(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/tracker.py").write_text(
        """
import os, sqlite3
database = sqlite3.connect("calls.db", isolation_level=None)
database.execute("create table if not exists calls (name)")
def set_name(name):
    with open("calls", "a") as file: file.write(name)
def add_user(name): database.execute("insert into calls values (?)", [name])
def warm_up(): os.nice(0)
class Client:
    def set_name(self, name): os.write(log, name.encode())
client, log = Client(), os.open("calls", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
send_name = set_name
"""
    )
    script(
        tmp_path,
        """
        import os, pathlib, warnings
        sys.path.append("site-packages")
        import tracker
        tracker.send_name("a")
        tracker.set_name("b")
        tracker.client.set_name("c")
        tracker.add_user("d")
        tracker.warm_up()
        def users(): return tracker.database.execute("select * from calls").fetchall()
        if __name__ == "__main__":
            os.dup2(os.open("errors", os.O_WRONLY | os.O_CREAT), 2)
            assert run(users) == [("d",)] and pathlib.Path("calls").read_text() == "abc"
            lines = [line for line in pathlib.Path("errors").read_text().splitlines() if 'context("fork")' in line]
            warned = sorted(line.split("`")[1].partition("(")[0] for line in lines)
            assert warned == ["tracker.add_user", "tracker.client.set_name", "tracker.set_name", "tracker.warm_up"]
        """,
    )


def test_generators_without_a_seed_differ_between_processes(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import random
        from random import randrange
        own, seeded = random.Random(), random.Random(1)
        def draw(): return randrange(2**99), own.random(), seeded.random()
        def closure(get=None):
            from random import random
            return lambda: random()
        first = *run(draw), run(closure())
        runner.close()
        assert [a == b for a, b in zip(first, (*run(draw), run(closure())))] == [False, False, True, False]
        """,
    )


def test_shared_objects_stay_shared_when_globals_change(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        left = {"log": []}
        right = [left["log"]]
        first = second = [1]
        def look(): return left["log"] is right[0], right[0], first is second, second
        assert run(look) == (True, [], True, [1])
        left["other"] = 1
        first.append(2)
        assert run(look) == (True, [], True, [1, 2])
        right[0].append(1)
        first = "another"
        assert run(look) == (True, [1], False, [1, 2])
        runner.close()
        assert run(look) == (True, [1], False, [1, 2])
        """,
    )


def test_a_big_global_is_compared_only_for_its_readers(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import gc, os
        class Table(list):
            def __reduce__(self):
                os.write(pickled, b"x")
                return list, (list(self),)
        pickled = os.open("pickled", os.O_WRONLY | os.O_CREAT)
        table = Table(range(50_000))
        def row(number): return table[number]
        class Reader:
            def row(self): return table[0]
        def call(reader): return reader.row()
        def unrelated(): return gc.isenabled()
        assert run(row, 0) == run(call, Reader()) == 0
        before = os.path.getsize("pickled")
        for _ in range(3): assert run(unrelated) and run(lambda: gc.isenabled())
        assert os.path.getsize("pickled") == before
        table[0] = "changed"
        assert run(call, Reader()) == "changed"
        table[0] = "again"
        assert run(row, 0) == "again"
        """,
    )


def test_a_class_that_cannot_travel_is_named_with_the_remedy(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        from zcluster.errors import Unpicklable
        class Broken:
            def __reduce__(self): return int, ("no number",)
        class Model: part = Broken()
        for call in (lambda: run(lambda: Model()), lambda: run(repr, Model())):
            try: call()
            except Unpicklable as error: assert "Model" in str(error) and 'get_context("fork")' in str(error), error
            else: raise AssertionError
        """,
    )


def test_a_fork_gets_only_what_changes_after_it(tmp_path: Path) -> None:
    (tmp_path / "rules.py").write_text("RATE = 1\n")
    script(
        tmp_path,
        """
        import os, threading, rules
        from zcluster.tasks.shipping import payload
        from zcluster.tasks.shipping.namespace import Namespace
        from tests.integration.tasks.runners import read, write
        table, step, state = bytearray(1 << 20), 1, {"lines": (line for line in "ab"), "n": 0}
        class Config:
            lines = (line for line in "cd")
            rate = 1
        def look(): return table[500_000], step, state["n"], Config.rate, rules.RATE, Config()
        runner.program.before_fork("here")
        (inbox, requests), (answers, outbox) = [(open(r, "rb"), open(w, "wb")) for r, w in (os.pipe(), os.pipe())]
        if not os.fork():
            requests.close()
            namespace = Namespace(read(inbox))
            while inbox.peek():
                definitions, context, function = read(inbox)
                for definition in definitions: namespace.learn(definition)
                namespace.add_context(context)
                write(outbox, namespace.run(function, context.key, payload.NO_ARGUMENTS, None, 0))
            os._exit(0)
        write(requests, runner.program.definition().blob)
        def forked(function):
            ready = runner.program.prepare(function)
            write(requests, ([*ready.context.definitions[1:], ready.function], ready.context.wire, ready.function.key))
            result, error = payload.outcome(*read(answers))
            assert error is None, error
            return result, sum(len(one.blob) for one in ready.context.definitions)
        (*seen, config), sent = forked(look)
        assert seen == [0, 1, 0, 1, 1] and type(config) is Config and sent < 100_000
        table[500_000] = step = state["n"] = Config.rate = rules.RATE = 2
        def later(): return look()[:5], next(state["lines"]), next(Config.lines)
        assert forked(later)[0] == ((2, 2, 2, 2, 2), "a", "c")
        """,
    )


def test_a_subclass_keeps_an_attribute_that_equals_its_bases(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        class Parent: level = __version__ = 1
        class Child(Parent): level = __version__ = 1
        def read(): return Child.level, Child.__version__
        assert run(read) == (1, 1)
        Parent.level = Parent.__version__ = 2
        assert run(read) == (1, 1)
        """,
    )
