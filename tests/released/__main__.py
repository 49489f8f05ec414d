"""Run the programs of the previous release's manual and examples on the working tree's code.

    bin/released-programs                         as in .ci/run
    bin/released-programs HEAD                    the programs of another commit
    bin/released-programs --only manual --keep    one suite; keep its directory, in which the printed command repeats it

The previous release is the first one with a commit in the table of docs/upgrading.md. tests/released/suites.toml says
how its programs run. A program may fail only if an upgrade step in CHANGELOG.md names it, and then it must fail. The
command prints the comment that names it.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from pathlib import Path

from tests.e2e.releases import MissingCommitError, earlier_releases, export
from tests.released import breaks, workspace
from tests.released.suites import SUITES
from tests.released.workspace import ROOT


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "bin/released-programs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("release", nargs="?", default=earlier_releases()[0].number)
    parser.add_argument("--only", nargs="+", default=list(SUITES), choices=list(SUITES))
    parser.add_argument("--keep", action="store_true", help="do not remove the directory in build/released")
    return parser.parse_args()


def run_suites(names: list[str], tree: Path, broken: set[str]) -> list[str]:
    """Report each suite when it has ended. Return the names of those that have failed."""
    failed = []
    with ThreadPoolExecutor(len(names)) as threads:
        running = {threads.submit(SUITES[name].run, tree): name for name in names}
        for future in as_completed(running):
            name, outcome = running[future], future.result()
            if complaints := breaks.judge(name, outcome, broken):
                failed.append(name)
                print(f"FAILED {name}", outcome.output.rstrip(), *complaints, "", sep="\n", flush=True)
            else:
                print(f"ok {name}, with {len(outcome.failed)} broken on purpose: {outcome.summary}", flush=True)
    return sorted(failed)


def main() -> int:
    options = parse_arguments()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it, and so would the programs
    began = time.monotonic()
    commits = {release.number: release.commit for release in earlier_releases()}
    parent = ROOT / "build" / "released"
    parent.mkdir(parents=True, exist_ok=True)
    tree = Path(tempfile.mkdtemp(dir=parent))
    with ExitStack() as stack:
        if options.keep:
            stack.callback(print, f"kept {tree}")
        else:
            stack.callback(shutil.rmtree, tree, ignore_errors=True)
        try:
            broken = breaks.read((ROOT / "CHANGELOG.md").read_text(), options.release)
            export(commits.get(options.release, options.release), tree)
        except (ValueError, MissingCommitError) as error:
            sys.exit(f"bin/released-programs: {error}")
        workspace.replace_code(tree, ROOT)
        failed = run_suites(options.only, tree, broken)
    verdict = f"failed: {', '.join(failed)}" if failed else "passed"
    print(f"bin/released-programs: {options.release} in {time.monotonic() - began:.0f} s, {verdict}")
    return bool(failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
