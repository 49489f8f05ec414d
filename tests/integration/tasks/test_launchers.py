"""A script gives the same results under a profiler, a tracer or a debugger as alone, or else a notice."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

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


def test_a_script_that_has_left_its_directory_gets_a_notice(tmp_path: Path) -> None:
    text = f"import os; os.chdir('/')\n{PROGRAM}"
    profiler = ("-m", "cProfile", "-o", "profile")
    assert script(tmp_path, text, *profiler, "script.py").count("absolute path") == 1
    assert script(tmp_path, text, *profiler, str(tmp_path / "script.py")) == RIGHT
