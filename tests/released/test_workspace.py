"""The programs come from the release, and import the code under test."""

from __future__ import annotations

import pytest

from tests.released import workspace
from tests.released.suites import Suite

pytestmark = pytest.mark.medium

SUMS = Suite("sums", arguments="sum*.py", failure=r"^seed (\d+): ", finished="^done")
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
            "sums.py": PROGRAM if origin == "release" else "",
        }
        for name, text in files.items():
            (tmp_path / origin / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / origin / name).write_text(text)
    tree = tmp_path / "release"
    workspace.replace_code(tree, tmp_path / "code")

    outcome = SUMS.run(tree)

    assert (outcome.is_finished, outcome.failed) == (True, {"sums/7"}), outcome.output
    assert [path.name for path in tree.glob("zcluster/only_in_*")] == ["only_in_code.py"]


def test_a_suite_whose_files_the_release_lacks_is_unfinished(tmp_path):
    assert not SUMS.run(tmp_path).is_finished


def test_this_tree_has_all_that_replaces_a_releases_files():
    assert [pattern for pattern in workspace.FROM_THE_CODE if not any(workspace.ROOT.glob(pattern))] == []
