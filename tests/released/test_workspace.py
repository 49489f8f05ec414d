"""The programs come from the release, and import the code under test."""

from __future__ import annotations

from tests.released import workspace
from tests.released.parts import SUITES, parts_of

SUITE = """
[sums]
needs = "sums.py"
arguments = "sum*.py"
failure = '^seed (\\d+): '
finished = '^done'

[absent]
needs = "absent.py"
arguments = "absent.py"
failure = ''
finished = ''
"""
PROGRAM = """
import subprocess, sys

command = [sys.executable, "-I", "-c", "import zcluster; print(zcluster.ORIGIN)"]
assert subprocess.check_output(command) == subprocess.check_output(["zcluster"]) == b"code\\n"
print("seed 7: wrong\\ndone")
sys.exit(1)
"""


def test_the_releases_programs_run_on_the_code_under_test(tmp_path):
    for origin in ("release", "code"):
        files = {
            "zcluster/__init__.py": f"ORIGIN = {origin!r}",
            "zcluster/__main__.py": f"print({origin!r})",
            f"zcluster/only_in_{origin}.py": "",
            "bin/zcluster": "",
            SUITES: SUITE if origin == "release" else "",
            "sums.py": PROGRAM if origin == "release" else "",
        }
        for name, text in files.items():
            (tmp_path / origin / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / origin / name).write_text(text)
    place = workspace.build(tmp_path / "release", tmp_path / "code", tmp_path / "mixed")

    parts = {part.name: part for part in parts_of(place.release)}
    outcome = parts["sums"].run(place)

    assert (outcome.is_finished, outcome.different) == (True, {"sums/7"}), outcome.output
    assert "absent" not in parts
    assert [path.name for path in place.mixed.glob("zcluster/only_in_*")] == ["only_in_code.py"]
    assert place.python(["-P", "-m", "zcluster"], on_release=True).stdout == "release\n"
