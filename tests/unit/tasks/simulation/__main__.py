"""Run seeds of the task simulation: `python -m tests.unit.tasks.simulation --seeds 0:20000`, or `--trace 17`."""

from __future__ import annotations

import argparse
import gc
import sys
import time
from collections import Counter, defaultdict

from tests.unit.tasks.simulation import system
from tests.unit.tasks.simulation.executing import ExecutorScenario
from tests.unit.tasks.simulation.kernel import Violation
from tests.unit.tasks.simulation.looping import BurstScenario, LoopScenario
from tests.unit.tasks.simulation.pooled import PoolScenario
from tests.unit.tasks.simulation.scenario import Scenario

KINDS = {
    "--pool": (PoolScenario, "the tasks of a Pool"),
    "--loops": (LoopScenario, "the loops of a Pool's apply and map, which earn loans"),
    "--bursts": (BurstScenario, "the loops of a Pool's apply_async"),
    "--executors": (ExecutorScenario, "the submits and maps of executors"),
}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", default="0:200", metavar="A:B", help="run the seeds from A to before B")
    parser.add_argument("--trace", type=int, metavar="SEED", help="run one seed, and show all that happens")
    parser.add_argument("--paths", action="store_true", help="show how many seeds have reached each path")
    parser.add_argument("--first", action="store_true", help="stop at the first failure")
    for flag, (kind, subject) in KINDS.items():
        parser.add_argument(flag, dest="kind", action="store_const", const=kind, help=f"run {subject}")
    options = parser.parse_args()
    is_traced = options.trace is not None
    seeds = [options.trace] if is_traced else range(*map(int, options.seeds.split(":")))
    system.install()
    gc.freeze()
    reached = Counter()
    failures = defaultdict(list)
    began = time.process_time()
    for done, seed in enumerate(seeds, 1):
        scenario = (options.kind or Scenario)(seed)
        try:
            reached.update(scenario.run(is_traced).keys())
        except Violation as violation:
            kind, details = violation.args
            failures[kind].append((len(str(scenario)), seed, str(scenario), details))
            if len(failures[kind]) <= 5:
                print(f"seed {seed}: {kind}", flush=True)
            if options.first:
                break
        if done % 500 == 0 or done == len(seeds):
            each_ms = (time.process_time() - began) * 1000 / done
            print(f"{done} seeds, {sum(map(len, failures.values()))} failed, {each_ms:.0f} ms each", flush=True)
    for path, count in sorted(reached.items()) if options.paths else ():
        print(f"{count:7} {path}")
    for kind, found in failures.items():
        print(f"\n{kind}: {len(found)} seeds, the simplest first")
        found.sort()
        for _, seed, features, _ in found[:8]:
            print(f"  {seed}: {features}")
        print(f"  seed {found[0][1]} {found[0][3]}")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
