"""A script gives the same results under a profiler, a tracer or a debugger as alone, or else a notice."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import HEAD, ROOT, script
from zcluster.tasks.shipping.script import current

PROGRAM = """
import dataclasses, json, random
sys.stderr = sys.stdout
json.JSONEncoder.item_separator = ";"
generator = random.Random()
@dataclasses.dataclass
class Point:
    x: int
def line(point): return json.dumps([point.x, FEE]), point, generator.random()
if __name__ == "__main__":
    FEE = 5
    first = run(line, Point(1))
    runner.close()
    FEE = 6
    second = run(line, Point(2))
    print("results:", first[0], second[0], second[1] == Point(2), first[2] != second[2])
"""
RIGHT = "results: [1;5] [2;6] True True\n"
RUN_MODULE = "import runpy; runpy.run_module('script', run_name='__main__', alter_sys={})"


@pytest.mark.parametrize(
    "command",
    [
        "-m cProfile -o profile script.py",
        "-m cProfile -o profile -m script",
        "-m trace --count --coverdir counts --ignore-dir / script.py",
        "-m pdb -c continue -m script",
    ],
)
def test_a_tool_changes_no_result(tmp_path: Path, command: str) -> None:
    output = script(tmp_path, PROGRAM, *command.split(), stdin="quit\n")
    assert RIGHT in output
    assert "zcluster: " not in output


def test_a_debugger_does_not_bring_forward_the_later_statements_of_a_script(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/paint.py").write_text("style = 'plain'\ndef use(name):\n global style; style = name")
    text = """
        sys.path.append("site-packages")
        import paint
        print("style:", run(lambda: paint.style))
        paint.use("bold")
    """
    assert "style: plain" in script(tmp_path, text, "-m", "pdb", "-c", "continue", "script.py", stdin="quit\n")


def test_the_set_up_outlasts_the_top_level_of_a_profiled_script(tmp_path: Path) -> None:
    text = """
        import atexit, json
        json.JSONEncoder.item_separator = ";"
        def line(): return json.dumps([1, 2])
        def last():
            runner.program.read_again()
            print(run(line))
            runner.close()
        print(run(line))
        atexit.register(last)
    """
    assert script(tmp_path, text, "-m", "cProfile", "-o", "profile", "-m", "script") == "[1;2]\n[1;2]\n"


def test_a_launcher_of_the_program_may_make_its_script_main(tmp_path: Path) -> None:
    assert script(tmp_path, PROGRAM, "-c", RUN_MODULE.format(True)) == RIGHT


def test_tasks_get_the_assignments_of_a_script_whose_launcher_stays_main(tmp_path: Path) -> None:
    assert "results: [1;5] [2;6] True" in script(tmp_path, PROGRAM, "-c", RUN_MODULE.format(False))


LAUNCHED = """
sys.stderr = sys.stdout
sys.path.append("site-packages")
import linter
linter.register_check("spaces")
print(run(lambda: (linter.checks, linter.level)))
"""


@pytest.mark.parametrize(
    ("launch", "subject"),
    [
        ("exec(compile(text, 'script.py', 'exec'))", "`linter.register_check('spaces')`"),
        ("exec(text, {'__name__': '__main__'})", "the text that `exec` runs"),
    ],
)
def test_a_call_that_a_launcher_hides_gets_a_notice(tmp_path: Path, launch: str, subject: str) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/linter.py").write_text(LINTER)
    (tmp_path / "launcher.py").write_text(f"text = open('script.py').read()\n{launch}")
    notice, _ = script(tmp_path, LAUNCHED, "launcher.py").splitlines()
    assert subject in notice and 'runpy.run_path(file, run_name="__main__")' in notice


def test_tasks_get_the_assignments_of_a_launcher_and_the_set_up_of_its_script(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/linter.py").write_text(LINTER)
    launcher = "import runpy, sys; sys.path.append('site-packages'); import linter; linter.level = 2\n"
    (tmp_path / "launcher.py").write_text(launcher + "runpy.run_path('script.py', run_name='__main__')")
    assert script(tmp_path, LAUNCHED, "launcher.py") == "(['spaces'], 2)\n"


def test_a_script_that_has_left_its_directory_gets_a_notice(tmp_path: Path) -> None:
    text = f"import os; os.chdir('/')\n{PROGRAM}"
    profiler = ("-m", "cProfile", "-o", "profile")
    assert script(tmp_path, text, *profiler, "script.py").count("absolute path") == 1
    assert script(tmp_path, text, *profiler, str(tmp_path / "script.py")) == RIGHT


def test_a_script_whose_file_is_gone_gets_a_notice(tmp_path: Path) -> None:
    assert script(tmp_path, f"import os; os.remove(__file__)\n{PROGRAM}").count("Keep the file") == 1


def test_a_zip_application_has_its_set_up(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "shop.pyz", "w") as archive:
        archive.writestr("__main__.py", f"{HEAD}\n{PROGRAM}\nrunner.close()")
    assert script(tmp_path, "", "shop.pyz") == RIGHT


def test_tasks_get_what_the_cells_of_a_notebook_assign(tmp_path: Path) -> None:
    text = """
        import os; os.environ["IPYTHONDIR"] = "ipython"
        from IPython.core.interactiveshell import InteractiveShell
        shell = InteractiveShell.instance(user_ns={"run": run})
        for cell in (
            "import json; from json import JSONEncoder",
            "def line(): return json.dumps({1: 2, 3: 4})",
            "JSONEncoder.item_separator = ';'; print(run(line))",
            "json.JSONEncoder.key_separator = '='",
            "print(run(line))",
        ):
            shell.run_cell(cell, store_history=True).raise_error()
    """
    assert script(tmp_path, text) == '{"1": 2;"3": 4}\n{"1"=2;"3"=4}\n'


LINTER = """
checks, level = [], 1
def register_check(name): checks.append(name)
def start(): pass
def use(main): main()
def add_run(): open("runs", "a").close()
"""
INSTALLED = """
import linter
linter.register_check("spaces")
{more}
if {condition}:
    print(run(lambda: (linter.checks, linter.level)))
runner.close()
"""
GUARD = "__name__ == '__main__'"


def run_installed(
    directory: Path, file: str, condition: str, more: str = "", text: str = INSTALLED
) -> subprocess.CompletedProcess[str]:
    """Install a program in this file, and run it with `-m` and with warnings as errors."""
    packages = directory / "site-packages"
    (packages / "tools").mkdir(parents=True)
    (packages / "linter.py").write_text(LINTER)
    (packages / file).write_text(HEAD + text.format(more=more, condition=condition))
    command = [sys.executable, "-W", "error::RuntimeWarning", "-m", file.removesuffix(".py").replace("/", ".")]
    environment = {**os.environ, "PYTHONPATH": f"{ROOT}:{packages}"}
    return subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=120, check=False
    )


def test_a_guarded_installed_module_counts_as_a_script(tmp_path: Path) -> None:
    done = run_installed(tmp_path, "tools/lint.py", GUARD, "linter.level = 2")
    assert (done.stdout, done.stderr) == ("(['spaces'], 2)\n", "")


@pytest.mark.parametrize(("file", "condition"), [("tools/__main__.py", GUARD), ("lint.py", "True")])
def test_any_other_installed_module_gets_a_notice_for_its_set_up(tmp_path: Path, file: str, condition: str) -> None:
    done = run_installed(tmp_path, file, condition, "linter.level = 2\nlinter.start()\nsys.path.append('')")
    assert done.stdout == "([], 1)\n", done.stderr
    assignment, call = done.stderr.splitlines()
    assert "linter.level" in assignment and "`linter.register_check('spaces')`" in call


def test_the_call_that_runs_an_installed_program_is_no_lost_set_up(tmp_path: Path) -> None:
    text = "\nimport linter\nlinter.use(lambda: print(run(abs, -1)))\nrunner.close()"
    done = run_installed(tmp_path, "tools/__main__.py", "", text=text)
    assert (done.stdout, done.stderr) == ("1\n", "")


POOLED = """
import linter, multiprocessing, zcluster
linter.register_check("spaces")
linter.add_run()
def checks(): return linter.checks
if {condition}:
    run(checks)
    with zcluster.Pool(1, context=multiprocessing.get_context("spawn")) as pool:
        print(pool.apply(checks))
runner.close()
"""


def test_a_pool_repeats_the_set_up_of_an_installed_module(tmp_path: Path) -> None:
    done = run_installed(tmp_path, "lint.py", GUARD, text=POOLED)
    assert done.stdout == "['spaces']\n", done.stderr
    assert "`linter.add_run()`" in done.stderr and "Warning" not in done.stderr


def test_lost_set_up_of_an_installed_module_gives_notices_and_no_warning(tmp_path: Path) -> None:
    """The program reports the first call, and the runner the second."""
    done = run_installed(tmp_path, "lint.py", GUARD, "linter.start()\nlinter.add_run()")
    assert done.stdout == "(['spaces'], 1)\n", done.stderr
    assert done.stderr.count("`linter.start()`") == done.stderr.count("`linter.add_run()`") == 1
    assert "Warning" not in done.stderr


@pytest.mark.parametrize("name", ["timeit", "zcluster.supervisor.main"])
def test_no_module_of_python_or_zcluster_is_a_script(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "__main__", importlib.import_module(name))
    assert not current().body


def test_an_installed_module_sends_a_big_imported_table_that_its_library_has_filled(tmp_path: Path) -> None:
    more = f"""
from linter import checks
def main():
    for number in range(3): linter.register_check(str(number) * 2**20)
    assert run(lambda: len(checks)) == 4
if {GUARD}: main()
"""
    done = run_installed(tmp_path, "lint.py", "False", more)
    assert done.returncode == 0, done.stderr
