"""Run the programs of a release on the current code, and fail if a result differs.

    bin/released-programs                          the previous release
    bin/released-programs --probes                 only the probes, as in .ci/run
    bin/released-programs --quick                  without the programs that the working tree's tests also run
    bin/released-programs 0.5.0                    another release of docs/upgrading.md, or any commit
    bin/released-programs 0.5.0 --code 32a88979    on the code of this release or commit, with its list of corrections
    bin/released-programs --only tasks --keep      one part; keep its directory, in which the printed command repeats it

tests/released/suites.toml names the parts that come from the release. The programs in tests/released/probes are further
parts: they run on both codes. tests/released/corrected.toml lists the results that may differ, because the
release's were wrong. If users must act on one, add a step to docs/upgrading.md.

A program of the release must give the result of the release's own tests and oracles. A probe must print the same on
both codes, except in a case that failed on the release.

Add a table to suites.toml for a new generator. Add a probe for behaviour that no released test pins down; it may use
only what the earlier releases have. Fixtures and drivers that use internals come from the working tree (`FROM_THE_CODE`
in workspace.py), so they must go on serving the previous release's generators.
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

from tests.e2e.releases import MissingCommitError, export, listed_releases
from tests.released import corrections, workspace
from tests.released.parts import Part, Suite, parts_of
from tests.released.workspace import ROOT, Workspace
from zcluster import platform


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "bin/released-programs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("release", nargs="?", default=listed_releases()[1].number)
    parser.add_argument("--code", metavar="COMMIT", help="instead of the working tree")
    parser.add_argument("--only", nargs="+", default=[], metavar="PART")
    parser.add_argument("--probes", action="store_true", help="leave out the release's own programs")
    parser.add_argument("--quick", action="store_true", help="leave out the parts whose `sources` are unchanged")
    parser.add_argument("--keep", action="store_true", help="do not remove the directory in build/released")
    return parser.parse_args()


def export_tree(number_or_commit: str, directory: Path) -> Path:
    commits = {release.number: release.commit or "HEAD" for release in listed_releases()}
    try:
        export(commits.get(number_or_commit, number_or_commit), directory)
    except MissingCommitError as error:
        sys.exit(f"bin/released-programs: {error}. The releases are {', '.join(commits)}")
    return directory


def choose(parts: list[Part], names: list[str]) -> list[Part]:
    known = [part.name for part in parts]
    if unknown := set(names) - set(known):
        sys.exit(f"bin/released-programs: no part {', '.join(sorted(unknown))}. This release has {', '.join(known)}")
    return [part for part in parts if not names or part.name in names]


def without_unchanged(parts: list[Part], release: Path, code: Path) -> list[Part]:
    unchanged = [part for part in parts if isinstance(part, Suite) and part.is_unchanged(release, code)]
    for part in unchanged:
        print(f"left out {part.name}: these programs are unchanged, and other tests run them", flush=True)
    return [part for part in parts if part not in unchanged]


def run_parts(parts: list[Part], place: Workspace, release: str, corrected: set[str]) -> list[str]:
    """Report each part when it has ended. Return the names of those that have failed."""
    failed = []
    with ExitStack() as stack:
        threads = ThreadPoolExecutor(platform.allowed_processors() + 1)
        stack.callback(threads.shutdown, cancel_futures=True)
        running = {threads.submit(part.run, place): part.name for part in parts}
        for future in as_completed(running):
            name, outcome = running[future], future.result()
            complaints = corrections.judge(name, outcome, release, corrected)
            if complaints:
                failed.append(name)
                print(f"FAILED {name}", outcome.output.rstrip(), *complaints, "", sep="\n", flush=True)
            else:
                print(f"ok {name}, with {len(outcome.different)} corrected: {outcome.summary}", flush=True)
    return sorted(failed)


def main() -> int:
    options = parse_arguments()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it, and so would the programs
    began = time.monotonic()
    parent = ROOT / "build" / "released"
    parent.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(dir=parent))
    with ExitStack() as stack:
        if options.keep:
            stack.callback(print, f"kept {directory}")
        else:
            stack.callback(shutil.rmtree, directory, ignore_errors=True)
        release = export_tree(options.release, directory / "release")
        code = export_tree(options.code, directory / "code") if options.code else ROOT
        parts = choose(parts_of(release), options.only)
        if options.probes:
            parts = [part for part in parts if not isinstance(part, Suite)]
        if options.quick:
            parts = without_unchanged(parts, release, code)
        corrected = corrections.read(code, options.release)
        known = {part.name for part in parts_of(release)}
        if strays := sorted(name for name in corrected if name.partition("/")[0] not in known):
            sys.exit(f"bin/released-programs: {corrections.FILE} lists programs of no part: {', '.join(strays)}")
        place = workspace.build(release, code, directory / "mixed")
        failed = run_parts(parts, place, options.release, corrected)
    verdict = f"failed: {', '.join(failed)}" if failed else "passed"
    print(f"bin/released-programs: {options.release} in {time.monotonic() - began:.0f} s, {verdict}")
    return bool(failed)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
