"""Run the corpus on this Python and report every difference. `bin/differential` calls it once for each Python."""

from __future__ import annotations

import argparse
import os
import queue
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, suppress
from pathlib import Path

from verdict import Outcome, Program, judge

import zcluster

HERE = Path(__file__).resolve().parent
RUN_SECONDS_MAX = 120


class Lane:
    """Runs one program at a time. Its clusters are reused, since starting one takes over a second."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._clusters: dict[str, str] = {}

    def _cluster_variables(self, source: str) -> dict[str, str]:
        for workers in (2, 1) if "Pool(1" in source else (2,):
            variable = f"DIFFERENTIAL_CLUSTER_{workers}"
            if variable not in self._clusters:
                cluster = self._stack.enter_context(zcluster.LocalCluster(nodes=1, workers=workers))
                self._clusters[variable] = str(cluster.directory)
        return self._clusters

    def run(self, program: Program, mode: str, private: bool) -> Outcome:
        with tempfile.TemporaryDirectory(prefix="zcd-") as scratch:
            directory = Path(scratch, "program")
            directory.mkdir()
            script = Path(shutil.copy(program.path, directory / "main.py"))
            variables = {"DIFFERENTIAL_MODE": mode, "DIFFERENTIAL_DIRECTORY": str(directory), "PYTHONPATH": str(HERE)}
            if mode in ("default", "forked") and not (private or program.private):
                variables |= self._cluster_variables(script.read_text())
            stdout, stderr = Path(scratch, "stdout"), Path(scratch, "stderr")
            code = self._execute(script, variables, stdout, stderr)
            return Outcome(code, stdout.read_text(errors="replace"), stderr.read_text(errors="replace"))

    def _execute(self, script: Path, variables: dict[str, str], stdout: Path, stderr: Path) -> int | None:
        with stdout.open("ab") as out, stderr.open("ab") as err:
            process = subprocess.Popen(
                [sys.executable, str(script)],
                cwd=script.parent,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
        try:
            return process.wait(RUN_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            return None


def select(words: list[str]) -> list[Program]:
    """Programs whose file name contains one of the words; a word may also be the path of a file."""
    paths = [Path(word) for word in words if Path(word).is_file()]
    paths += [path for path in sorted(HERE.glob("corpus/*.py")) if not words or any(w in path.name for w in words)]
    if not paths:
        sys.exit(f"no program of the corpus matches {' '.join(words)}")
    programs = [Program.parse(path, path.read_text()) for path in paths]
    return [program for program in programs if sys.version_info >= program.python]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-k", action="append", default=[])
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)) + 1)
    parser.add_argument("--private", action="store_true")
    parser.add_argument("--verbose", action="store_true")
    options = parser.parse_args()
    programs = select(options.k)
    version = f"Python {sys.version_info.major}.{sys.version_info.minor}"
    began, failed = time.monotonic(), []
    lanes: queue.LifoQueue[Lane] = queue.LifoQueue()

    def compare(program: Program) -> tuple[Program, dict[str, Outcome], float]:
        lane, started = lanes.get(), time.monotonic()
        try:
            outcomes = {mode: lane.run(program, mode, options.private) for mode in program.modes}
            return program, outcomes, time.monotonic() - started
        finally:
            lanes.put(lane)

    with ExitStack() as stack:
        for _ in range(options.jobs):
            lanes.put(Lane(stack))
        threads = ThreadPoolExecutor(options.jobs)
        stack.push(lambda *_: threads.shutdown(cancel_futures=True))
        for count, future in enumerate(as_completed([threads.submit(compare, one) for one in programs]), 1):
            program, outcomes, seconds = future.result()
            problems = judge(program, outcomes)
            if problems:
                failed.append(program.path.stem)
                print(f"FAILED {program.path.name} on {version}:", *problems, "", sep="\n", flush=True)
            elif options.verbose:
                print(f"ok {program.path.name} ({seconds:.1f} s)\n{outcomes[program.modes[0]].stdout}", flush=True)
            if count % 25 == 0:
                print(f"{version}: {count} of {len(programs)}", flush=True)
    summary = f"{len(failed)} failed ({', '.join(sorted(failed))})" if failed else "no difference"
    print(f"{version}: {len(programs)} programs in {time.monotonic() - began:.0f} s, {summary}", flush=True)
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
