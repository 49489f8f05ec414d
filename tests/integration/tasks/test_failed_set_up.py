"""If a runner lacks a part of the set-up, each task that depends on it raises, and no other."""

from __future__ import annotations

import locale
import sys
import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script
from zcluster.tasks.shipping.setup import settings

LIBRARY = """
import os
_options = {}
def configure(path):
    with open(path) as file: _options["mode"] = file.read()
def mode(): return _options.get("mode", "default")
def add_user(name):
    if os.path.exists(name): raise ValueError(f"{name} is already there")
    open(name, "w").close()
def set_log(name):
    try: open(name, "a").close()
    except OSError: raise RuntimeError("no log")
def start(): _options["started"] = True
def set_title(title): _options["started"], _options["title"] = _options["started"], title
"""
HEAD = """
import os, sqlite3, warnings
from zcluster.errors import Unpicklable
from zcluster.tasks.shipping.program import Program
sys.path.append("site-packages")
import library
from library import mode
def refused(function, text, kind=Unpicklable):
    for _ in range(3):
        try: result = run(function)
        except kind as error: assert text in str(error) and "initializer" in str(error), error
        else: raise AssertionError(result)
class Stubborn:
    def __call__(self, value): return "stubborn"
    def __reduce__(self): raise TypeError("never")
class Broken(Stubborn):
    def __reduce__(self): return int, ("no number",)
"""


def check(directory: Path, text: str) -> str:
    """Run a script, and return what it and its runner have written to standard error."""
    (directory / "site-packages").mkdir()
    (directory / "site-packages/library.py").write_text(LIBRARY)
    (directory / "mode").write_text("fast")
    redirect = "os.dup2(os.open('errors', os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2); sys.stderr = sys.stdout\n"
    script(directory, HEAD + redirect + textwrap.dedent(text))
    return (directory / "errors").read_text()


@pytest.mark.medium
def test_a_failed_call_stops_the_tasks_that_use_its_library_until_the_remedy_is_taken(tmp_path: Path) -> None:
    text = """
        library.configure("mode")
        def prepare():
            library.configure("moved")
        def branch(uses=False): return library.mode() if uses else "other"
        if __name__ == "__main__":
            os.rename("mode", "moved")
            for function in (lambda: library.mode(), lambda: mode(), mode):
                refused(function, "`library.configure('mode')`")
            assert run(branch) == "other"
            runner.close()
            runner.program = Program(initializer=prepare)
            assert run(mode) == mode() == "fast"
    """
    check(tmp_path, text)


@pytest.mark.parametrize(
    "call", ["library.add_user('ann')", "library.set_log('log')", "library.start(); library.set_title('a')"]
)
def test_a_call_that_is_done_or_stopped_or_lacks_an_unrepeated_one_only_warns(tmp_path: Path, call: str) -> None:
    assert "does not reach" in check(tmp_path, f"{call}\nassert run(mode) == 'default'")


@pytest.mark.medium
def test_a_warning_that_is_an_error_stops_every_task(tmp_path: Path) -> None:
    text = """
        library.set_log("log")
        library.configure("mode")
        warnings.simplefilter("error")
        refused(mode, "set_log", RuntimeWarning)
        warnings.simplefilter("ignore")
        assert run(mode) == "fast"
    """
    check(tmp_path, text)


@pytest.mark.parametrize("kind", ["Stubborn", "Broken"])
def test_an_entry_that_cannot_be_sent_stops_the_tasks_that_use_it(tmp_path: Path, kind: str) -> None:
    text = f"""
        def convert(name="loud"):
            database = sqlite3.connect(":memory:", detect_types=sqlite3.PARSE_COLNAMES)
            return database.execute(f'select 1 as "a [{{name}}]"').fetchone()[0]
        def prepare(): sqlite3.register_converter("loud", lambda value: "stubborn")
        if __name__ == "__main__":
            sqlite3.register_converter("loud", {kind}())
            refused(convert, "SQLite converter for 'LOUD'")
            assert run(convert, "other") == 1
            runner.close()
            runner.program = Program(initializer=prepare)
            assert run(convert) == convert() == "stubborn"
    """
    check(tmp_path, text)


def test_a_placeholder_does_not_replace_the_entry_of_an_import(tmp_path: Path) -> None:
    text = """
        with open("site-packages/loud.py", "w") as file:
            file.write("import sqlite3; sqlite3.register_converter('a', (letter for letter in 'a').send)")
        import loud
        assert run(lambda: sqlite3.converters["A"](None)) == "a"
    """
    check(tmp_path, text)


def test_the_rest_of_a_setting_arrives_without_the_part_that_cannot(tmp_path: Path) -> None:
    text = """
        import numpy
        if __name__ == "__main__":
            numpy.set_printoptions(precision=2, formatter={"int": Stubborn()})
            assert run(lambda: str(numpy.ones(1) / 3)) == "[0.33]"
            refused(lambda: str(numpy.arange(1)), "NumPy print options")
            numpy.set_printoptions(formatter={"int": Broken()})
            refused(lambda: str(numpy.arange(1)), "NumPy print options")
            assert run(lambda: os.sep) == "/"
            numpy.set_printoptions(formatter=None)
            assert run(lambda: str(numpy.arange(1))) == "[0]"
    """
    check(tmp_path, text)


def test_a_setting_of_the_interpreter_that_fails_stops_every_task(tmp_path: Path) -> None:
    text = """
        import socket
        def break_setter(): socket.setdefaulttimeout = None
        if __name__ == "__main__":
            run(break_setter)
            socket.setdefaulttimeout(5)
            refused(lambda: socket.getdefaulttimeout(), "socket timeout")
    """
    check(tmp_path, text)


def test_a_missing_locale_is_an_error_only_if_the_program_has_chosen_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__file__", "script.py", raising=False)
    with pytest.warns(RuntimeWarning, match="the locale"):
        settings.write("locale", "LC_CTYPE=xx_XX;LC_NUMERIC=C;LC_TIME=C")
    with pytest.raises(locale.Error):
        settings.write("locale", "LC_CTYPE=xx_XX;LC_NUMERIC=xx_XX;LC_TIME=C")


def test_a_task_whose_directory_is_gone_does_not_read_the_files_of_another(tmp_path: Path) -> None:
    text = """
        def read(): return os.path.exists("mode")
        assert run(read)
        os.mkdir("gone"); os.chdir("gone"); os.rmdir("../gone")
        assert run(read) is read() is False
    """
    check(tmp_path, text)
