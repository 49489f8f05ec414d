"""`bin/test --coverage` counts the branches of every process, and of files that none has imported."""

import subprocess
import sys

import pytest

from tests.bin_scripts import import_from_bin

pytestmark = pytest.mark.medium

CHOICE = "import os, sys\nif sys.argv[1:]:\n    os._exit(0)\nprint()\n"


def test_the_report_joins_all_processes_and_leaves_no_file_out(tmp_path, monkeypatch, capsys):
    script = import_from_bin("branch_coverage")
    package, results = tmp_path / "zcluster" / "part", tmp_path / "results"
    package.mkdir(parents=True)
    for name, source in {"__init__.py": "", "run.py": CHOICE, "never.py": CHOICE}.items():
        (package / name).write_text(source)
    for name, path in {"ROOT": tmp_path, "RESULTS": results, "SETTINGS": results / "settings.toml"}.items():
        monkeypatch.setattr(script, name, path)
    monkeypatch.setenv("ZCLUSTER_TEST_PACKAGES", "part")
    monkeypatch.setenv("COVERAGE_PROCESS_START", "")  # restored afterwards

    script.start()
    for arguments in ([], ["exit"]):
        subprocess.run([sys.executable, package / "run.py", *arguments], check=True)
    script.report(sys.executable)

    (row,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("part ")]
    assert " ".join(row.split()) == "part 2 of 4, 50.0% 4 of 8, 50.0%"
