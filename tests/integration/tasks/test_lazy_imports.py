"""Tasks get the program's values through lazy imports and sentinels, and nothing is imported before its use.

Before Python 3.15, the same programs run with plain imports.
"""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

pytestmark = pytest.mark.medium

IS_LAZY = sys.version_info >= (3, 15)
HEAD = f"""
import importlib, io, multiprocessing, zcluster
from zcluster.tasks.shipping import waits
waits.STANDSTILL_S = waits.SLOW_S = float("inf")  # no notice depends on the load
sys.stderr = notices = io.StringIO()
sys.excepthook = lambda *error: __import__("traceback").print_exception(*error, file=sys.__stderr__)
def loaded(*names): return [name for name in names if name in sys.modules and {IS_LAZY}]
"""
CONFIG = """
import array, threading
RATE, DATA, CODES, lock = 1, [1], array.array("i", [1]), threading.Lock()
stream = (number for number in [7])
class Settings: level = 1
settings = Settings()
def rate(): return RATE
def load(value):
    global RATE
    RATE = settings.level = CODES[0] = value
    DATA.append(value)
"""
POOLS = {
    "executor": "zcluster.Executor(1)",
    "fork": "zcluster.Executor(1, mp_context=multiprocessing.get_context('fork'))",
    "untracked": "zcluster.Executor(1, track_changes=False)",
    "untracked-fork": "zcluster.Executor(1, mp_context=multiprocessing.get_context('fork'), track_changes=False)",
}


def program(directory: Path, text: str, **modules: str) -> None:
    def source(text: str) -> str:
        return textwrap.dedent(text) if IS_LAZY else textwrap.dedent(text).replace("lazy ", "")

    (directory / "shop").mkdir()
    for name in ("__init__", "cart", "tax", "shop"):
        (directory / "shop" / f"{name}.py").write_text(f"NAME = {name!r}\n")
    for name, one in modules.items():
        (directory / f"{name}.py").write_text(source(one))
    script(directory, f"{HEAD}{source(text)}\nassert not notices.getvalue(), notices.getvalue()")


@pytest.mark.parametrize(
    ("statement", "expression", "expected"),
    [
        ("lazy import shop", "shop.NAME", "__init__"),
        ("lazy import shop as store", "store.NAME", "__init__"),
        ("lazy import shop.cart, shop.tax", "shop.cart.NAME + shop.tax.NAME", "carttax"),
        ("lazy import shop.shop", "shop.shop.NAME", "shop"),
        ("lazy import shop.cart as shop", "shop.NAME", "cart"),
        ("lazy from shop import shop", "shop.NAME", "shop"),
        ("lazy from shop.tax import NAME as name", "name", "tax"),
        ("__lazy_modules__ = ['shop.cart']; import shop.cart", "shop.cart.NAME", "cart"),
        ("lazy import shop.cart, shop.tax", "eval('shop.cart.NAME')", "cart"),
    ],
)
def test_import_happens_only_in_the_task_that_uses_it(tmp_path, statement, expression, expected) -> None:
    text = f"""
        {statement}
        def task(uses): return {expression} if uses else loaded("shop")
        assert run(task, False) == []
        assert run(task, True) == {expected!r}
        assert not loaded("shop")
    """
    program(tmp_path, text)


def test_submodule_of_a_package_in_use_stays_lazy(tmp_path: Path) -> None:
    text = """
        lazy import shop.cart, shop.tax, xml.dom.minidom
        def task(uses): return (shop.cart.NAME, xml.dom.minidom.__name__) if uses else loaded("shop.cart", "xml.dom")
        def never(): shop.cart.inner.NAME = 1
        assert shop.tax.NAME and xml.__name__
        assert run(task, False) == []
        assert run(task, True) == ("cart", "xml.dom.minidom")
        assert not loaded("shop.cart", "xml.dom")
    """
    program(tmp_path, text)


def test_runner_does_not_repeat_an_unused_import_of_a_module_that_the_program_has(tmp_path: Path) -> None:
    text = """
        lazy import shop.cart
        lazy from shop import tax
        if __name__ == "__main__":
            importlib.import_module("shop.cart")
            assert run(loaded, "shop") == []
    """
    program(tmp_path, text)


def test_annotation_is_resolved_only_by_the_task_that_reads_it(tmp_path: Path) -> None:
    text = """
        import typing
        lazy from fractions import Fraction
        lazy import wave
        class Row:
            share: Fraction | None
            count: int
            def scale(self, by: Fraction, other: Missing): ...
        class Typed(typing.TypedDict):
            count: int
            other: Missing
        def task(file: wave.Wave_read = None) -> int: return Row and Typed and loaded("wave", "fractions")
        def read():
            assert Row.__annotations__ == typing.get_type_hints(Row) == {"share": Fraction | None, "count": int}
            assert Row.scale.__annotations__ == {"by": Fraction, "other": "Missing"}
            assert task.__annotations__ == {"file": wave.Wave_read, "return": int}
        assert run(task) == []
        run(read)
        assert not loaded("wave", "fractions")
    """
    program(tmp_path, text)


@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.deep(keep=["fork", "untracked"])
def test_each_kind_of_pool_keeps_imports_lazy(tmp_path: Path, pool: str) -> None:
    text = f"""
        lazy import shop.cart
        lazy from shop.tax import NAME
        def task(uses): return shop.cart.NAME + NAME if uses else loaded("shop")
        with {POOLS[pool]} as pool:
            assert pool.submit(task, False).result() == []
            assert pool.submit(task, True).result() == "carttax"
            assert not loaded("shop")
            assert task(True) == pool.submit(task, True).result()
    """
    program(tmp_path, text)


READERS = {
    "module": ("lazy import config", "config.rate(), config.DATA, getattr(config, 'sett' + 'ings').level"),
    "function": ("lazy from config import rate", "rate()"),
    "data": ("lazy from config import DATA, settings", "DATA, settings.level"),
    "replaced": ("lazy from config import RATE, CODES", "RATE, CODES[0]"),
    "offered": ("lazy from middle import rate, RATE", "rate(), RATE"),
    "not-loaded": ("lazy import late", "late.config.rate()"),
}
MODULES = {"config": CONFIG, "middle": "lazy from config import rate, RATE", "late": "import config"}
CHANGES = """
if __name__ == "__main__":
    changed = importlib.import_module("config")
    importlib.import_module("middle")
    results = []
    for value in (2, 3, 7):
        changed.load(value)
        results.append(run(read))
    assert results[-1] == read(), results
    assert run(read) == read()
    changed.load(9)
    assert run(read) == read()
"""


@pytest.mark.parametrize("place", ["script", "module"])
@pytest.mark.parametrize("reader", READERS)
def test_data_behind_a_lazy_import_is_the_programs(tmp_path: Path, reader: str, place: str) -> None:
    source = "{}\ndef read(): return {}\n".format(*READERS[reader])
    program(tmp_path, (source if place == "script" else "from work import read") + CHANGES, work=source, **MODULES)


@pytest.mark.parametrize("place", ["script", "module"])
def test_fork_gets_the_data_behind_a_lazy_import(tmp_path: Path, place: str) -> None:
    source = "lazy from config import RATE, DATA, rate\ndef read(): return RATE, DATA, rate()\n"
    pool = f"\nimport config\npool = {POOLS['fork']}\nrun = lambda task: pool.submit(task).result()\nrun(read)"
    text = (source if place == "script" else "from work import read") + pool + CHANGES + "pool.shutdown()"
    program(tmp_path, text, work=source, **MODULES)


def test_function_of_the_repeated_setup_reads_the_programs_value(tmp_path: Path) -> None:
    text = """
        lazy from config import RATE, DATA
        import config, sqlite3
        def adapt(number): return RATE, DATA
        sqlite3.register_adapter(complex, adapt)
        if __name__ == "__main__":
            config.load(2)
            assert run(sqlite3.adapt, 1j) == run(adapt, 1j) == adapt(1j)
    """
    program(tmp_path, text, config=CONFIG)


def test_assignment_reaches_a_class_that_a_library_offers_lazily(tmp_path: Path) -> None:
    text = """
        import os
        os.environ["ZCLUSTER_LIBRARIES"] = "library,config"
        import library
        library.Settings.level = 4
        assert run(lambda: library.Settings.level) == 4
    """
    program(tmp_path, text, library="lazy from config import Settings", config=CONFIG)


def test_assignment_through_a_lazy_import_counts_only_once_it_has_run(tmp_path: Path) -> None:
    text = """
        import os
        os.environ["ZCLUSTER_LIBRARIES"] = "library,config"
        import library
        def patch(): library.Settings.level = library.RATE = 4
        def read(): return library.Settings.level, library.RATE
        if __name__ == "__main__":
            assert run(read) == (1, 1) and not loaded("config")
            patch()
            assert run(read) == (4, 4)
    """
    program(tmp_path, text, library="lazy from config import RATE, Settings", config=CONFIG)


def test_module_that_is_loaded_between_submits_is_followed(tmp_path: Path) -> None:
    text = """
        import work
        assert run(work.read) == 1
        if __name__ == "__main__": importlib.import_module("config").load(5)
        assert run(work.read) == 5
    """
    program(tmp_path, text, work="lazy from config import rate\ndef read(): return rate()", config=CONFIG)


def test_resolved_import_of_a_module_gives_the_same_objects_in_a_runner(tmp_path: Path) -> None:
    work = """
        lazy import config
        lazy from config import DATA, lock, settings, stream
        def read():
            assert (DATA, lock, settings, stream) == (config.DATA, config.lock, config.settings, config.stream)
            return DATA is config.DATA, DATA, settings.level, stream.__name__
    """
    text = """
        import work
        for value in (2, 3):
            work.read()
            work.config.load(value)
            assert run(work.read) == work.read()
    """
    program(tmp_path, text, work=work, config=CONFIG)


def test_data_that_tasks_write_through_a_lazy_import_belongs_to_each_process(tmp_path: Path) -> None:
    text = """
        import work, config
        assert run(work.note, 5) == [1, 5]
        sys.modules["config"].load(2)
        assert run(work.note, 6) == [1, 5, 6]
        assert "tasks write config.DATA" in notices.getvalue()
        notices.truncate(0)
    """
    work = "lazy import config\ndef note(value):\n    config.DATA.append(value)\n    return config.DATA"
    program(tmp_path, text, work=work, config=CONFIG)


def test_initializer_that_uses_a_lazy_import_does_not_make_it_the_runners_own(tmp_path: Path) -> None:
    text = """
        from zcluster.tasks.shipping.program import Program
        lazy from config import RATE
        def read(): return RATE
        runner = Runner(Program(initializer=read))
        assert runner.run(read) == 1
        RATE = 2
        assert runner.run(read) == 2
    """
    program(tmp_path, text, config=CONFIG)


if IS_LAZY:  # these have no counterpart before

    def test_task_catches_the_error_of_a_lazy_import(tmp_path: Path) -> None:
        text = """
            lazy from not_installed import speedups
            def task():
                try: return speedups
                except ImportError as error: return error.name
            assert run(task) == "not_installed"
        """
        program(tmp_path, text)

    def test_function_for_an_adapter_takes_its_lazy_imports_and_sentinels(tmp_path: Path) -> None:
        text = """
            import pickle, subprocess
            from zcluster.adapters import calls
            lazy import shop.cart
            lazy from shop.tax import NAME
            MISSING = sentinel("MISSING")
            def task(default=MISSING): return shop.cart.NAME + NAME, default is MISSING
            code = "import pickle, sys; assert pickle.load(sys.stdin.buffer)() == ('carttax', True)"
            subprocess.run([sys.executable, "-c", code], input=calls.dump_value(task), check=True)
            assert pickle.loads(calls.dump_value(MISSING)) is MISSING and not loaded("shop")
        """
        program(tmp_path, text)

    @pytest.mark.parametrize("pool", POOLS)
    @pytest.mark.deep(keep=["executor", "fork"])
    def test_sentinel_keeps_its_identity_both_ways(tmp_path: Path, pool: str) -> None:
        text = f"""
            import work
            MISSING, UNREAD, RENAMED = sentinel("MISSING"), sentinel("UNREAD"), sentinel("X", repr="<x>")
            TABLE = {{MISSING: [RENAMED, work.OWN]}}
            class Box: EMPTY = sentinel("Box.EMPTY")
            def task(*given, default=MISSING):
                known = [MISSING, RENAMED, work.OWN, Box.EMPTY]
                assert [default, *TABLE[MISSING], Box.EMPTY] == known == list(given) and repr(RENAMED) == "<x>"
                return known
            with {POOLS[pool]} as pool:
                known = [MISSING, RENAMED, work.OWN, Box.EMPTY]
                assert pool.submit(task, *known).result() == known
                for one in (*known, UNREAD, sentinel("LOCAL")):
                    assert pool.submit(max, [one]).result() is one
                    assert list(pool.map(lambda given: given, [one, one])) == [one, one]
                LATER = sentinel("LATER")
                assert pool.submit(max, [LATER]).result() is LATER
                assert pool.submit(lambda given: given is LATER, pool.submit(lambda: LATER)).result()
        """
        program(tmp_path, text, work="OWN = sentinel('OWN')")
