"""A task has the set-up that its program has, or the user is warned. No side effect happens twice."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.forked_scripts import TAIL
from tests.integration.tasks.scripts import ROOT, script

LIBRARIES = {
    # Its state is out of reach, as that of a C library is: only repeating the calls recreates it.
    "hidden": """
        def _make():
            options = {}
            def set_option(name, value): options[name] = value
            def configure(given=(), **more): options.update(given, **more)
            def forget(name): del options[name]
            def describe(): return len(options)
            return set_option, configure, forget, forget, describe, options.copy
        set_option, configure, forget, remove, describe, options = _make()
        def register(function): set_option(function.__name__ + str(len(options())), function())
        def add_edge(graph, edge): graph.append(edge)
        def freeze(graph): graph.append("frozen")
        def set_dialect(given):
            import csv
            csv.register_dialect("given", delimiter=given.separator)
        def on_start(function): return set_option('hook', 1) or function
        FAST = 7
    """,
    "plain": """
        table, level = {}, 1
        def set_entry(name, value): table[name] = value
        def drop(name): table.pop(name)
        def set_level(new):
            global level
            level = new
        class Proxy:
            def __call__(self): pass
            def __getattr__(self, name): raise RuntimeError("outside of a request")
        request = Proxy()
        def set_name(name): table[name] = request()
        class Context: digits = 15
        context = Context()
        class Base:
            tags = {"base": 0}
            @classmethod
            def add_tag(cls, name, value):
                if "tags" not in vars(cls): cls.tags = dict(cls.tags)
                cls.tags[name] = value
        class Loader(Base): pass
        def add_tag(name, value, loader=Loader): loader.add_tag(name, value)
        def set_digits(digits): Context.digits = digits
        class Backend:
            def __init__(self): self.options = {}
            def set_option(self, name, value): self.options[name] = value
        backend = Backend()
        set_backend_option = backend.set_option
    """,
    "needs_dialect": "import csv\nDELIMITER = csv.get_dialect('a').delimiter",
    "adds_type": "import mimetypes\nmimetypes.add_type('text/x-theirs', '.mine')",
    "journal": """
        import threading
        class Core:
            def __init__(self): self.sinks, self.lock = [], threading.Lock()
        class Logger:
            def __init__(self): self.core = Core()
            def add(self, sink): self.core.sinks = [*self.core.sinks, sink]
            def measure(self): self.measured = True
            def info(self, text): return self.core.sinks
        logger = Logger()
    """,
}
OWN_MODULE = """
import hidden
LEVEL, _configured = 3, False
def raise_level():
    global LEVEL
    LEVEL = 4
def prepare(unit="m"):
    global _configured
    if _configured: return
    hidden.set_option("unit", unit)
    _configured = True
"""
HEAD = """
import argparse, contextlib, csv, os, sys, types
import hidden
from hidden import set_option
def count():
    with open("calls", "a") as file: print(os.getpid(), file=file)
    return 1
def look(): return hidden.options()
"""
RIGHT = {
    "a reused variable": "size = 1\nset_option('a', size)\nsize = size + 1\nset_option('b', size)\nsize = 9",
    "one line": "size = 1; set_option('a', size); size = 2",
    "a computed variable": "size = count()\nset_option('a', size * 2)",
    "a dictionary": "OPTIONS = {'a': 1}\nOPTIONS['b'] = [2]\nhidden.configure(OPTIONS)\nhidden.configure(**OPTIONS)",
    "a reused dictionary": "given = {'a': 1}\nhidden.configure(**given)\ngiven = {'b': 2}\nhidden.configure(**given)",
    "parsed arguments": """
        args = argparse.Namespace(size=count(), fast=True)
        if args.fast: set_option("size", args.size)
        def main(args): print(args.size)
        main(args)
    """,
    "a class of constants": "class Config: SIZE = 3\nset_option('a', Config.SIZE)\nset_option('b', hidden.FAST)",
    "the environment": "set_option('a', int(os.getenv('UNSET', '3')))\nset_option('b', os.environ.get('PATH'))",
    "the platform": "if sys.platform == 'none': set_option('a', 1)\nelif hasattr(hidden, 'FAST'): set_option('b', 1)",
    "the version": "if sys.version_info >= (3, 8) and sys.version_info.major == 3: set_option('a', len(sys.argv))",
    "an object of a library": "set_option('a', sys.stdout)\ndef look(): return hidden.options()['a'] is sys.stdout",
    "a value that doubles": "size = 1\n" + "size = size + size\n" * 60 + "set_option('a', size)\nsize = 0",
    "settings with a function": """
        import numpy
        def show(value): return "shown"
        numpy.set_printoptions(formatter={"float": show}, threshold=count())
        def look(): return str(numpy.ones(1)), numpy.get_printoptions()["threshold"]
    """,
    "a path": "from pathlib import Path\nset_option('a', Path(__file__).parent / os.path.join('b', 'c'))",
    "loops": "for a, b in {'x': 1, 'y': 2}.items():\n  for n in range(b): set_option(f'{a}{n}', a.upper())",
    "a function": """
        def prepare(size, unit="m"):
            given = {"size": size}
            hidden.configure(unit=unit, **given)
            rows = count()
        prepare(2)
        prepare(3, unit="km")
    """,
    "a library with a proxy": "import plain\nplain.set_name('a')\ndef look(): return plain.table",
    "a function of a module": "import own\nown.prepare()\nown.prepare('km')",
    "a value of a module": "import own\nown.raise_level()\nset_option('a', own.LEVEL)",
    "functions of the script": """
        @hidden.register
        def _(): return 1
        @hidden.register
        def _(): return 2
        hidden.register(lambda: 3)
    """,
    "a caught error": "try: csv.unregister_dialect('none')\nexcept csv.Error: pass\nset_option('a', 1)",
    "a suppressed error": "with contextlib.suppress(KeyError): set_option('a', 1)",
    "a call that only reads": "set_option('a', 1)\nsize = hidden.describe()",
    "calls that undo one another": """
        csv.register_dialect("a", delimiter=";")
        csv.unregister_dialect("a")
        def look(): return csv.list_dialects()
    """,
    "data of the script": """
        graph = []
        hidden.add_edge(graph, "ab")
        hidden.freeze(graph)
        def look(): return graph, hidden.options()
    """,
    "a computed item": "from plain import table\ntable['a'] = count()\ntable['a'] += 1\ndef look(): return table",
    "a star import": "from plain import *\ncontext.digits = 40\nset_level(5)\ndef look(): return context.digits",
    "a result of a library's object": "from journal import logger\nsize = logger.measure()\ndef use(): logger.info('')",
    "SQLite's adapters and converters": """
        import json, sqlite3
        encoder = json.JSONEncoder(sort_keys=True)
        sqlite3.register_adapter(dict, encoder.encode)
        if count():
            sqlite3.register_adapter(bool, lambda value: "yes")
            sqlite3.register_converter("loud", bytes.upper)
        def look():
            database = sqlite3.connect(":memory:", detect_types=sqlite3.PARSE_COLNAMES)
            return database.execute('select ?, ? as "a [loud]"', ({"b": 1, "a": 2}, True)).fetchone()
    """,
    "CSV dialects": """
        csv.register_dialect("a", delimiter=";" * count(), quoting=csv.QUOTE_ALL)
        csv.unregister_dialect("unix")
        def look(): return sorted(csv.list_dialects()), csv.get_dialect("a").delimiter, csv.get_dialect("a").quoting
    """,
    "a dialect that an import needs": """
        csv.register_dialect("a", delimiter=";" * count())
        import needs_dialect
        def look(): return needs_dialect.DELIMITER
    """,
    "MIME types that overrule an import": """
        import mimetypes, adds_type
        mimetypes.add_type("text/x-mine" * count(), ".mine")
        def look(): return mimetypes.guess_type("a.mine"), mimetypes.guess_extension("text/x-mine")
    """,
    "Dask's configuration": """
        from dask import config
        config.set({"shop.size": count()})
        def look(): return config.get("shop.size")
    """,
    "codecs": """
        import codecs, gc
        gc.freeze()
        if count():
            codecs.register_error("star", lambda error: ("*", error.end))
            codecs.register(lambda name: codecs.lookup("ascii") if name == "mine" else None)
        def look(): return "a\\xe9".encode("mine", "star")
    """,
    "a signal handler and a translation": """
        import gettext, signal
        def ring(*_): pass
        if count():
            signal.signal(signal.SIGALRM, ring)
            gettext.install("shop")
        def look(): return signal.getsignal(signal.SIGALRM) is ring, _("word")
    """,
    "a record in a log": "from journal import logger\nlogger.info('start')\ndef look(): return logger.info('')",
}
WARNED = {
    "state that is copied": """
        import plain
        plain.set_entry("a", 1)
        plain.set_entry("b", count())
        plain.drop("a")
        plain.set_level(plain.level + 1)
        def look(): return plain.table, plain.level
    """,
    "an object that a library keeps in sight": """
        import plain
        given = types.SimpleNamespace(size=1)
        plain.set_level(given)
        given.size = 2
        def look(): return plain.level is given, given
    """,
    "a registry of a class": """
        import plain
        plain.add_tag(complex, count())
        def look(): return plain.Loader.tags, plain.Base.tags
    """,
    "an attribute of a class": "import plain\nplain.set_digits(count())\ndef look(): return plain.Context.digits",
    "a method that a module offers": """
        import plain
        plain.set_backend_option("a", count())
        def look(): return plain.backend.options
    """,
    "a call that may raise": "try:\n  count()\n  set_option('a', 1)\nexcept OSError: pass",
    "a dictionary that the library keeps": "given = []\nset_option('a', given)\ngiven.append(1)",
    "an object of the script": "given = types.SimpleNamespace()\nset_option('a', given)",
    "an object that a library reads": "given = types.SimpleNamespace(separator=';')\nhidden.set_dialect(given)",
    "a bound method": """
        import json
        encoder = json.JSONEncoder(sort_keys=True)
        set_option("a", encoder.encode)
        def look(): return hidden.options()["a"]({"b": 1, "a": 2})
    """,
    "a computed argument": "size = -2\nset_option('a', abs(size))\nsize = 5",
    "a condition that the first call changes": "if not hidden.options():\n  set_option('a', 1)\n  set_option('b', 2)",
    "an attribute that the call adds": """
        from unittest.mock import patch
        if not hasattr(hidden, "SLOW"): patch("hidden.SLOW", 1, create=True).start()
        def look(): return hidden.SLOW
    """,
    "statements that a function may not have": """
        try:
            from math import *
            for number in (1.5, 2.5):
                size: int = floor(number)
                set_option(number, size)
        except ImportError: pass
    """,
    "an item that cannot be pickled": """
        import plain
        plain.table["a"] = iter(byte for byte in b"b")
        def look(): return bytes(plain.table["a"])
    """,
    "a false condition": "if abs(0): set_option('a', 1)\nelse: set_option('b', 1)",
    "local variables": """
        def prepare(size, *, unit="m"):
            count()
            with open("own.py") as file: given = {"length": len(file.read()), "skipped": 0}
            given[unit] = abs(size)
            for name, value in given.items():
                if not value: continue
                set_option(name, value)
                if name == unit: return count()
            set_option("never", 1)
        prepare(-2)
    """,
    "known calls among computed ones": """
        def prepare():
            set_option("a", 1)
            set_option("a", abs(2))
            set_option("b", abs(3))
            set_option("b", 4)
            for size in (1, 2):
                hidden.register(abs(size).conjugate)
                set_option("a", size)
        prepare()
    """,
    "a flag that says done": "import own\nif abs(1): own.prepare('km')",
    "a handler": "try: hidden.configure(1)\nexcept TypeError: set_option('a', 1)",
    "a decorator under a condition": "if abs(1):\n  @hidden.register\n  def _(): return 1",
    "arguments that change the script's data": """
        import numpy
        queue, number, totals = [1, 1, 1], 0, numpy.zeros(20_000)
        def take():
            global number
            number += 1
            totals[0] += 1
            return queue.pop()
        set_option("a", take())
        def look(): return hidden.options(), queue, number, totals[0]
    """,
    "an argument that prints": """
        import logging
        def size():
            print("measuring", file=sys.stderr)
            logging.warning("measured")
            return 1
        set_option("a", size())
    """,
    "a rival with another key": """
        set_option("a", 1)
        with open("own.py"): set_option("b", 2)
        def look(): return hidden.options().get("a")
    """,
    "an abstract class and the size of stacks": """
        import decimal, numbers, threading
        if abs(1): numbers.Real.register(decimal.Decimal)
        threading.stack_size(abs(1 << 23))
        def look(): return issubclass(decimal.Decimal, numbers.Real), threading.stack_size()
    """,
    "a registry that an argument chooses": """
        import plain
        plain.add_tag("a", abs(1), loader=plain.Base)
        def look(): return plain.Base.tags
    """,
}
OUTDATED = {
    "a variable that a method assigns": """
        class Sizer:
            def __init__(self):
                global size
                size += 1
        size = 1
        Sizer()
        set_option("a", size)
        Sizer()
    """,
    "a dictionary that changes": "given = {'a': 1}\nset_option('a', given['a'])\ngiven['a'] = 2",
    "a change through a parameter": """
        def tweak(data): data.update(a=2)
        given = {"a": 1}
        set_option("a", given["a"])
        done = tweak(given)
    """,
    "a changed environment": "os.environ['A'] = '1'\nset_option('a', os.getenv('A'))\nos.environ['A'] = '2'",
    "a changed value of a module": "import own\nset_option('a', own.LEVEL)\nown.raise_level()",
    "an option that is changed again": "set_option('a', 1)\nset_option('a', count() + 1)",
}
MISSED = {
    "a failed assignment": "try:\n  text = open('none').read()\n  set_option('a', 1)\nexcept OSError: pass",
    "a condition that is reused": "flag = abs(0)\nif flag: set_option('a', 1)\nflag = True",
    "an object that cannot be pickled": "given = (number for number in ())\nset_option('a', given)",
    "an argument that uses a cluster": """
        from zcluster import NotRunning, connect
        def size():
            with contextlib.suppress(NotRunning): connect(os.path.abspath("none"))
        set_option("a", size())
    """,
    "a call as an argument": "set_option('a', count())",
    "a call in a function": "def prepare():\n  rows = count()\n  set_option('a', rows)\nprepare()",
    "a call as a condition": "if count(): set_option('a', 1)",
    "a return that may be taken": "def prepare():\n  if not count(): return\n  set_option('a', 1)\nprepare()",
    "a computed variable that is reused": "size = count()\nset_option('a', size)\nsize = 5",
    "an option that is reset": "set_option('a', 1)\nhidden.forget('a')",
    "an option that is removed": "set_option('a', 1)\nhidden.remove('a')",
    "a change whose result is kept": "set_option('a', 1)\ndef change(): set_option('a', 2)\nold = change()",
    "a sink of a logger": "from journal import logger\nnumber = logger.add('file')\ndef use(): logger.info('')",
    "a loop over input": "sys.stdin = open('own.py')\nfor line in sys.stdin:\n  set_option('a', 1)\n  break",
    "a decorator": "@hidden.on_start\ndef hook(): pass",
    "a patch that is stopped": "from unittest.mock import patch\npatch('os.sep', '').start()\npatch.stopall()",
    "the standard library": "import threading\nthreading.stack_size(count() << 22)",
}
SCRIPTS = RIGHT | WARNED | OUTDATED | MISSED
REMEDY = 'Do it in an initializer, or pass mp_context=multiprocessing.get_context("fork")'


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run all scripts, each in a directory with its name."""
    directory = tmp_path_factory.mktemp("scripts")
    (directory / "site-packages").mkdir()
    for name, text in LIBRARIES.items():
        (directory / f"site-packages/{name}.py").write_text(textwrap.dedent(text))
    for name, text in SCRIPTS.items():
        (directory / name).mkdir()
        (directory / name / "own.py").write_text(OWN_MODULE)
        (directory / name / "calls").write_text("")
        (directory / name / "script.py").write_text(HEAD + textwrap.dedent(text) + TAIL)
    command = [sys.executable, "-m", "tests.integration.tasks.forked_scripts", *SCRIPTS]
    subprocess.run(command, cwd=directory, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True, timeout=300)
    return directory


def outcome(directory: Path) -> tuple[str, str, str]:
    """Return what the program saw, what its task saw, and the warnings."""
    errors = (directory / "errors").read_text()
    assert (directory / "outcome").exists(), errors
    assert len(set((directory / "calls").read_text().split())) <= 1, "a second process has called count()"
    in_program, in_task = (directory / "outcome").read_text().split("\n")
    return in_program, in_task, errors


@pytest.mark.parametrize("name", RIGHT)
def test_a_task_has_the_set_up_and_there_is_no_warning(directory: Path, name: str) -> None:
    in_program, in_task, errors = outcome(directory / name)
    assert (in_task, errors) == (in_program, "")


@pytest.mark.parametrize("name", WARNED)
def test_recomputed_or_traced_set_up_arrives_with_a_warning(directory: Path, name: str) -> None:
    in_program, in_task, errors = outcome(directory / name)
    assert in_task == in_program
    assert REMEDY in errors


def test_a_recomputed_argument_prints_and_logs_once(directory: Path) -> None:
    _, _, errors = outcome(directory / "an argument that prints")
    assert (errors.count("measuring"), errors.count("measured")) == (1, 1)


@pytest.mark.parametrize("name", OUTDATED)
def test_set_up_whose_arguments_are_lost_gives_a_warning(directory: Path, name: str) -> None:
    _, _, errors = outcome(directory / name)
    assert "perhaps with another result" in errors
    assert REMEDY in errors


@pytest.mark.parametrize("name", MISSED)
def test_set_up_that_cannot_be_repeated_is_left_out_with_a_warning(directory: Path, name: str) -> None:
    _, in_task, errors = outcome(directory / name)
    assert in_task == "{}"
    assert REMEDY in errors


@pytest.mark.parametrize("folder", [".", "site-packages"])
def test_an_imported_object_keeps_what_the_initializer_did_to_it(tmp_path: Path, folder: str) -> None:
    (tmp_path / folder).mkdir(exist_ok=True)
    (tmp_path / folder / "shop.py").write_text(
        "settings = {'database': 'test'}\ndef use(name): settings['database'] = name\n"
    )
    script(
        tmp_path,
        """
        sys.path.append("site-packages")
        from shop import settings, use
        from zcluster.tasks.shipping.program import Program
        settings["early"] = 1
        runner.program = Program(initializer=use, initargs=("live",))
        assert run(abs, -1) == 1
        assert run(lambda: dict(settings)) == {"database": "live", "early": 1}
        settings["late"] = 2
        assert run(lambda: dict(settings)) == {"database": "live", "early": 1, "late": 2}
        """,
    )


def test_registries_follow_the_program_and_keep_the_entries_of_the_initializer(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import csv, mimetypes
        from zcluster.tasks.shipping.program import Program
        def prepare():
            csv.register_dialect("runner's")
            mimetypes.add_type("text/x-runner", ".js")
        def change(function, *args):
            function(*args)
            runner.program.definition()  # as a new executor does
            return run(lambda: ({*csv.list_dialects()} - {"excel", "excel-tab", "unix"}, mimetypes.guess_type("a.js")))
        runner.program = Program(initializer=prepare)
        if __name__ == "__main__":
            assert change(csv.register_dialect, "a") == ({"a", "runner's"}, ("text/x-runner", None))
            assert change(mimetypes.add_type, "text/x-b", ".b") == ({"a", "runner's"}, ("text/x-runner", None))
            assert change(csv.unregister_dialect, "a") == ({"runner's"}, ("text/x-runner", None))
        """,
    )


def test_an_imported_object_keeps_what_an_earlier_task_did_to_it(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("seen = []\ndef note(name): seen.append(name)\n")
    script(
        tmp_path,
        """
        from shop import *
        note("program")
        run(note, "task")
        assert run(lambda: seen) == ["program", "task"]
        """,
    )


def test_a_view_of_shared_memory_stays_shared_or_is_reported(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import ctypes, mmap, multiprocessing, numpy, warnings
        raw, locked = multiprocessing.RawArray("d", 4), multiprocessing.Array("i", 2)
        tail, numbers = numpy.frombuffer(raw)[2:], numpy.ctypeslib.as_array(locked.get_obj())
        anonymous, cell = numpy.frombuffer(mmap.mmap(-1, 8)), ctypes.c_double.from_buffer(raw)
        private = numpy.frombuffer(mmap.mmap(-1, 8, mmap.MAP_PRIVATE))
        def fill(): tail[0] = numbers[1] = private[0] = 7
        with warnings.catch_warnings(record=True) as caught:
            run(fill)
            assert (raw[:], locked[:], private[0], caught) == ([0, 0, 7, 0], [0, 7], 0, [])
            run(lambda: (anonymous[0], cell.value))
        texts = sorted(str(warning.message) for warning in caught)
        assert len(texts) == 2 and "of anonymous" in texts[0] and "of cell" in texts[1], texts
        """,
    )
