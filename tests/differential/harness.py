"""Run the corpus on this Python and report every difference. `bin/differential` calls it once for each Python."""

from __future__ import annotations

import argparse
import json
import os
import queue
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, closing, suppress
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

from verdict import DASK, NOTICE, PORTED, REFERENCES, Outcome, Program, judge

import zcluster
from zcluster.host import platform

HERE = Path(__file__).resolve().parent
RUN_SECONDS_MAX = 120
STANDARD_MODULES = "concurrent.futures.process multiprocessing.synchronize multiprocessing.popen_fork textwrap"
OUR_MODULES = "multiprocessing textwrap zcluster.executor zcluster.tasks.client.pool"
DASK_MODULES = f"{OUR_MODULES} numpy zcluster.adapters.external zcluster.adapters.dask"


class Launcher:
    """A Python that has imported `modules` and forks for each run of `script`; see launcher/sitecustomize.py."""

    def __init__(self, script: Path, modules: str) -> None:
        self._socket, theirs = socket.socketpair()
        variables = {
            "DIFFERENTIAL_LAUNCHER": f"{theirs.fileno()} {modules}",
            "PYTHONPATH": f"{HERE}:{HERE / 'launcher'}",
        }
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, script],
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )
        self._answers = self._socket.makefile("rb", buffering=0)

    def run(self, directory: Path, variables: dict[str, str], outputs: list[Path], notice: str = "") -> int | None:
        """Return the exit code; None if the run exceeded its time limit.

        The run is ended once it has given `notice`, because it may then wait forever for what the notice denies.
        """
        self._socket.sendall(json.dumps([directory, variables, outputs], default=str).encode() + b"\n")
        pid = int(self._answers.readline())
        deadline, in_time = time.monotonic() + RUN_SECONDS_MAX, True
        while not wait([self._socket], 1):
            in_time = time.monotonic() < deadline
            if not in_time or (notice and notice.encode() in outputs[1].read_bytes()):
                with suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
        code = int(self._answers.readline())
        return code if in_time else None

    def close(self) -> None:
        self._answers.close()
        self._socket.close()
        self._process.wait()


class Lane:
    """Runs one program at a time. Clusters and imports are reused, because they cost far more than a program does."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zcd-")))
        self._script = self._scratch / "program" / "main.py"
        self._clusters: dict[str, str] = {}
        self._dasks: dict[int, Any] = {}
        self._launchers: dict[str, Launcher] = {}

    def _pool_sizes(self) -> tuple[int, ...]:
        return (2, 1) if "Pool(1" in self._script.read_text() else (2,)

    def _dask_variables(self) -> dict[str, str]:
        from dask_cluster import SharedDask

        variables = {}
        for workers in self._pool_sizes():
            if workers not in self._dasks:
                self._dasks[workers] = self._stack.enter_context(closing(SharedDask(workers)))
            variables[f"DIFFERENTIAL_CLUSTER_{workers}"] = self._dasks[workers].prepare(self._script.parent)
        return variables

    def _cluster_variables(self) -> dict[str, str]:
        for workers in self._pool_sizes():
            variable = f"DIFFERENTIAL_CLUSTER_{workers}"
            if variable not in self._clusters:
                cluster = self._stack.enter_context(zcluster.LocalCluster(nodes=1, workers=workers))
                self._clusters[variable] = str(cluster.directory)
        return self._clusters

    def run(self, program: Program, mode: str, private: bool) -> Outcome:
        directory, outputs = self._script.parent, [self._scratch / "stdout", self._scratch / "stderr"]
        directory.mkdir()
        shutil.copy(program.path, self._script)
        for output in outputs:
            output.touch()
        variables = {"DIFFERENTIAL_MODE": mode, "DIFFERENTIAL_DIRECTORY": str(directory)}
        if mode == DASK:
            modules = DASK_MODULES
            variables |= self._dask_variables()
        elif private or program.private:
            modules = ""
        elif mode.removeprefix(PORTED) in REFERENCES:
            modules = STANDARD_MODULES
        else:
            modules = OUR_MODULES
            variables |= self._cluster_variables()
        if modules not in self._launchers:
            self._launchers[modules] = self._stack.enter_context(closing(Launcher(self._script, modules)))
        remedy = program.remedies.get(mode, "")
        code = self._launchers[modules].run(directory, variables, outputs, remedy if NOTICE in remedy else "")
        outcome = Outcome(code, *(output.read_bytes().decode(errors="backslashreplace") for output in outputs))
        for output in outputs:
            output.unlink()
        directory.rename(self._scratch / f"done-{time.monotonic_ns()}")  # its processes may still be ending
        return outcome


def select(words: list[str], share: int, shares: int) -> list[Program]:
    """Return one share of the programs whose file name contains one of the words, or whose path is one of them."""
    paths = [Path(word) for word in words if Path(word).is_file()]
    paths += [path for path in sorted(HERE.glob("corpus/*.py")) if not words or any(w in path.name for w in words)]
    if not paths:
        sys.exit(f"no program of the corpus matches {' '.join(words)}")
    programs = [Program.parse(path, path.read_text()) for path in paths[share::shares]]
    return [program for program in programs if sys.version_info >= program.python]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("-k", action="append", default=[])
    parser.add_argument("--share", type=int, nargs=2, default=[0, 1], metavar=("INDEX", "COUNT"))
    parser.add_argument("--jobs", type=int, default=platform.allowed_processors() + 1)
    parser.add_argument("--private", action="store_true")
    parser.add_argument("--verbose", action="store_true")
    parser.add_argument("--dask", action="store_true")
    parser.add_argument("--ports", action="store_true")
    options = parser.parse_args()
    programs = select(options.k, *options.share)
    if options.dask:
        programs = [program.on_dask() for program in programs]
    elif options.ports:
        programs = [ported for program in programs if (ported := program.on_ports()).modes]
    version = f"Python {sys.version.split()[0]}{sys.abiflags}"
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
