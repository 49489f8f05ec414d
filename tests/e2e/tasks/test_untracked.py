"""The rules of `Executor(track_changes=False)` for which a forked standard pool is no oracle."""

from __future__ import annotations

import subprocess
import sys
import textwrap
import threading

import pytest

from zcluster import Executor, LocalCluster, Unpicklable

HEAD = """
import multiprocessing, os, sys, zcluster
def open_pool(): return zcluster.Executor(sys.argv[1], multiprocessing.get_context(sys.argv[2]), track_changes=False)
def call(*what): return pool.submit(*what).result()
"""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=1) as one:
        yield one


@pytest.fixture(params=["spawn", "fork"])
def method(request):
    return request.param


@pytest.fixture
def notices(tmp_path, cluster, method):
    """Run a script, and return the lines of its standard error."""

    def run(text, has_source=True):
        (tmp_path / "program.py").write_text(HEAD + textwrap.dedent(text))
        command = [sys.executable, "program.py" if has_source else "-", f"{cluster.directory}/", method]
        code = HEAD + textwrap.dedent(text)
        done = subprocess.run(
            command, input=code, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stderr.splitlines()

    return run


def test_one_notice_names_each_assigned_global_that_a_task_names(notices):
    first, second = notices("""
        rate = unit = unnamed = 1
        def price(): return rate
        def report(): return unnamed
        class Item:
            def __int__(self): return unit
        with open_pool() as pool:
            for rate in range(1, 5):
                unit = unnamed = rate
                assert call(price) == call(int, Item()) == 1
    """)
    assert "the global rate, but tasks keep the old value" in first
    assert "the global unit," in second


def test_submits_neither_compare_nor_send_what_the_loop_changes(notices):
    assert not notices("""
        from zcluster.tasks.shipping.program import Program
        class Counted:
            def __reduce__(self): pickled.append(1); return Counted, ()
        pickled, older, total = [], [Counted()], 0
        def size(): return len(older)
        def main():
            global later, total
            slow, prepare = [], Program._prepare
            Program._prepare = lambda *args: slow.append(1) or prepare(*args)
            pickled.clear()
            for total in range(1, 20):
                later = [Counted()]
                older.append(total)
                os.environ["TOTAL"] = str(total)
                assert call(size) == 1
            assert (len(slow), pickled) == (1, []), (slow, pickled)
        with open_pool() as pool: main()
    """)


def test_closures_later_globals_and_later_classes_are_current(notices):
    assert not notices("""
        def holding(items): return lambda: list(items)
        items = [1]
        older = holding(items)
        with open_pool() as pool:
            items.append(2)
            assert call(older) == call(holding(items)) == [1, 2]
            later = []
            class Scattered:
                def __len__(self): return len(later)
            handle = pool.scatter(Scattered())
            def size(value): return items and len(value)
            for count in 1, 2:
                later.append(count)
                assert call(size, handle) == count
            class Made:
                def __len__(self): return 7
            assert call(len, pool.submit(Made)) == 7
    """)


def test_a_new_definition_leaves_older_objects_and_the_data_of_tasks_alone(notices):
    assert not notices("""
        def version(): return 1
        def count(): later.append(1); return len(later)
        saved, table = version, [count]
        with open_pool() as pool:
            later = []
            call(lambda: len(globals()))
            assert call(count) == 1
            def version(): return 2
            assert call(lambda: (version(), saved(), count())) == (2, 1, 2)
    """)


def test_a_deleted_global_stays_and_a_later_one_hides_no_builtin(notices):
    (notice,) = notices("""
        gone = [1]
        def largest(): return max(1, 2)
        with open_pool() as pool:
            del gone
            assert call(lambda name: globals()[name], "gone") == call(lambda: gone) == [1]
            def max(*_): return "later"
            min = 5
            assert (call(max), call(largest), call(lambda: min)) == ("later", 2, 5)
    """)
    assert "the global max" in notice


def test_a_program_without_source_keeps_big_data_for_later_functions(notices):
    text = """
        table = [bytes(2 << 20)]
        with open_pool() as pool:
            table.append(1)
            assert call(lambda: len(table)) == 1
    """
    assert not notices(text, has_source=False)


def test_big_data_that_no_function_named_is_copied_late_with_a_notice(notices, method):
    lines = notices("""
        table = [bytes(2 << 20)]
        with open_pool() as pool:
            for _ in range(2):
                assert call(eval("lambda: len(table)")) == 1
                table.append(1)
    """)
    assert ["the global table" in line for line in lines] == [True] * (method == "spawn")


@pytest.mark.medium
@pytest.mark.parametrize("place", ["sys.modules[__name__]", "settings"])
def test_the_program_can_drop_an_older_object(notices, tmp_path, place):
    (tmp_path / "settings.py").write_text("model = second_name = other = log = None\ndef use(): return model.weight")
    notices(f"""
        import gc, weakref, settings
        gc.disable()
        class Model:
            def __init__(self): self.weight, self.parts = 7, set()
            def __call__(self): pass
        class Other:
            def __init__(self): self.file = open("nested", "w")
        def use(): return model.weight
        home = {place}
        home.model, home.other, home.log = Model(), Other(), open("log", "w")
        home.second_name = home.model
        references = list(map(weakref.ref, [home.model, home.model.parts, home.other.file, home.log]))
        with open_pool() as pool:
            assert call(home.use) == call(lambda: eval("home.second_name.weight")) == 7
            home.model = home.second_name = home.other = home.log = None
            assert [reference() for reference in references] == [None] * 4
            assert call(home.use) == 7
    """)


@pytest.mark.parametrize("method", ["spawn"])
@pytest.mark.parametrize("place", ["sys.modules[__name__]", "settings"])
def test_what_tasks_share_with_the_program_outlives_its_global(notices, tmp_path, place):
    use = "def use(): return number.value, float(mapped[0]), box.lock.acquire(False)"
    (tmp_path / "settings.py").write_text(f"number = mapped = box = None\n{use}")
    notices(f"""
        import argparse, numpy, settings, tempfile
        {use}
        home = {place}
        home.number = multiprocessing.RawValue("i", 3)
        home.mapped = numpy.memmap(tempfile.TemporaryFile(), mode="w+", shape=4)
        home.mapped[0] = 5
        home.box = argparse.Namespace()
        home.box.lock = multiprocessing.Lock()
        with open_pool() as pool:
            home.number = home.mapped = home.box = None
            other = multiprocessing.RawValue("i", 7)
            assert call(home.use) == (3, 5, True)
    """)


def test_the_assignment_of_a_dropped_object_gives_a_notice(notices):
    lines = notices("""
        class Model: pass
        first, second = Model(), Model()
        first.size = second.size = 1
        def sizes(): return first.size, second.size
        with open_pool() as pool:
            assert call(sizes) == (1, 1)
            first = second = None
            second = Model()
            assert call(sizes) == (1, 1)
    """)
    assert sorted(line.split()[7] for line in lines) == ["first,", "second,"]


@pytest.mark.parametrize("method", ["spawn"])
def test_a_late_copy_of_a_dropped_object_raises(notices):
    lines = notices("""
        import collections
        kept, dropped, deleted = [collections.deque([number, bytes(2 << 20)]) for number in range(3)]
        with open_pool() as pool:
            holder, kept, dropped = [kept], None, collections.deque([7])
            del deleted
            assert call(eval("lambda: kept[0]")) == 0
            for name in "dropped", "deleted":
                error = pool.submit(eval(f"lambda: {name}[0]")).exception()
                assert type(error).__name__ == "Unpicklable" and f"the global {name} had" in str(error)
            renamed = dropped
            assert call(eval("lambda: renamed[0]")) == 7
    """)
    assert sum("present content" in line for line in lines) == 1


def test_a_reload_gives_a_notice_and_a_later_import_works(notices, tmp_path):
    for name in "early", "late":
        (tmp_path / f"{name}.py").write_text("def read(): return 1")
    (notice,) = notices("""
        import importlib, pathlib, early
        with open_pool() as pool:
            import late
            assert call(late.read) == call(lambda: late.read()) == 1
            pathlib.Path("early.py").write_text("def read(): return 222")
            importlib.reload(early)
            assert call(early.read) == call(lambda: early.read()) == 1
    """)
    assert "reloaded a module" in notice


def test_a_module_or_a_task_can_create_the_executor(notices, tmp_path):
    (tmp_path / "work.py").write_text(
        "import sys, zcluster\nown = zcluster.Executor(sys.argv[1], track_changes=False)\ndef read(): return 1"
    )
    assert not notices("""
        from work import read
        import work
        assert work.own.submit(lambda: read()).result() == 1
        def outer(executor): return executor.submit(read).result()
        items = [1]
        def create():
            with zcluster.Executor(1, track_changes=False) as inner:
                items.append(2)
                return inner.submit(lambda: items).result()
        with open_pool() as pool:
            assert call(outer, pool) == 1
            assert call(create) == [1]
    """)


def test_each_executor_has_its_own_runners_and_state(notices):
    notices("""
        state = {"value": 1}
        def read(): return state["value"]
        with zcluster.connect(sys.argv[1]) as client, zcluster.Executor(client, track_changes=False) as first:
            state["value"] = 2
            with zcluster.Executor(client, track_changes=False) as second:
                state["value"] = 3
                pools = client, second, first, first.options(retries=1)
                assert [pool.submit(read).result() for pool in pools] == [3, 2, 1, 1]
    """)


def test_modules_of_another_loader_are_not_compared_with_each_new_one(notices, tmp_path):
    """Such are the modules that pytest has collected, often hundreds."""
    for number in range(40):
        (tmp_path / f"part{number}.py").write_text("TABLE = {'value': 0}\n")
    notices("""
        from importlib.machinery import SourceFileLoader
        from unittest import mock
        from zcluster.tasks.shipping.setup.module_reading import ModuleDescription as Description
        class Loader(SourceFileLoader): pass
        for number in range(40):
            part = __import__(f"part{number}")
            part.__spec__.loader = Loader(part.__name__, part.__file__)
        part.TABLE["value"] = 1
        def read(): return part.TABLE["value"]
        def count_comparisons():
            with mock.patch.object(Description, "is_current", autospec=True, side_effect=Description.is_current) as spy:
                return open_pool(), spy.call_count
        pool, comparisons = count_comparisons()
        assert comparisons <= 5 * 40, comparisons
        assert call(read) == 1
        pool.shutdown()
    """)


def test_bad_arguments_fail_the_creation():
    with pytest.raises(TypeError, match="track_changes"):
        Executor(1, track_changes="no")
    with pytest.raises(Unpicklable, match="initializer"):
        Executor(1, None, print, (threading.local(),), track_changes=False)


def test_a_decorated_function_keeps_its_state_without_wraps(notices):
    assert not notices("""
        import threading
        models = {}
        def with_models(function):
            lock, table = threading.Lock(), models
            def wrapper():
                with lock: return function(table)
            return wrapper
        @with_models
        def predict(table): return table.get("model")
        def load(): models["model"] = 1
        with open_pool() as pool:
            call(load)
            assert call(predict) == 1
    """)


def test_later_globals_keep_the_identity_of_an_older_object_without_attributes(notices):
    assert not notices("""
        class Empty: pass
        MISSING, settings = Empty(), Empty()
        with open_pool() as pool:
            def is_missing(value=MISSING): return value is MISSING
            later = [MISSING, settings]
            assert call(is_missing) and call(lambda: later[0] is MISSING)
            settings.rate = 2
            assert call(lambda: later[1].rate) == 2
    """)
