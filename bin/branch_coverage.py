"""The settings and the report of `bin/test --coverage`. Both are kept in build/coverage.

coverage.py starts in every Python process that inherits COVERAGE_PROCESS_START, so it measures the supervisors, the
replicas and the routers too. A process that is killed saves nothing, and the figures are therefore lower bounds.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "build" / "coverage"
SETTINGS = RESULTS / "settings.toml"
PACKAGES = "consensus,storage,node,machines,supervisor,tasks/router"
"""The packages that are measured by default. Each further one adds to the time that every process needs to exit."""


def packages() -> list[str]:
    return os.environ.get("ZCLUSTER_TEST_PACKAGES", PACKAGES).split(",")


def start() -> None:
    """Remove the last results, and have the child processes of this process measured."""
    for package in packages():
        if not (ROOT / "zcluster" / package / "__init__.py").exists():
            sys.exit(f"bin/test: zcluster/{package} is no package; set ZCLUSTER_TEST_PACKAGES like {PACKAGES}")
    shutil.rmtree(RESULTS, ignore_errors=True)
    RESULTS.mkdir(parents=True)
    included = [f"{ROOT}/zcluster/{package}/*" for package in packages()]
    SETTINGS.write_text(f"""\
[tool.coverage.run]
branch = true
parallel = true
data_file = {json.dumps(f"{RESULTS}/data")}
include = {json.dumps(included)}
patch = ["_exit"]
disable_warnings = ["no-data-collected", "already-imported"]  # many processes run none of these packages

[tool.coverage.report]
exclude_lines = []
""")
    os.environ["COVERAGE_PROCESS_START"] = str(SETTINGS)


def report(python: Path) -> None:
    """Print a row for each package, and write the pages that show each line. Raises: CalledProcessError."""
    del os.environ["COVERAGE_PROCESS_START"]
    figures, pages = RESULTS / "coverage.json", RESULTS / "html"
    coverage = [python, "-W", "ignore", "-m", "coverage"]  # it would warn of each file that a kill has cut short
    # Named files count even if no process has imported them.
    sources = [file for package in packages() for file in (ROOT / "zcluster" / package).rglob("*.py")]
    for verb, *arguments in (["combine"], ["json", "-o", figures, *sources], ["html", "--directory", pages, *sources]):
        subprocess.run([*coverage, verb, "--quiet", f"--rcfile={SETTINGS}", *arguments], cwd=ROOT, check=True)
    files = json.loads(figures.read_text())["files"]
    print(f"\n{'package':<16}{'branches':>24}{'lines':>24}")
    for package in packages():
        summaries = [file["summary"] for name, file in files.items() if name.startswith(f"zcluster/{package}/")]
        branches = share(summaries, "covered_branches", "num_branches")
        lines = share(summaries, "covered_lines", "num_statements")
        print(f"{package:<16}{branches:>24}{lines:>24}")
    print(f"{pages / 'index.html'} shows what no test has reached.")


def share(summaries: list[dict[str, int]], reached_field: str, total_field: str) -> str:
    reached = sum(summary[reached_field] for summary in summaries)
    total = sum(summary[total_field] for summary in summaries)
    return f"{reached} of {total}, {reached / total:.1%}" if total else "none"
