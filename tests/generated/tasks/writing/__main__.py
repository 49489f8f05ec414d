"""Run generated programs whose tasks write module data, and compare them with the standard pool.

    python -m tests.generated.tasks.writing 0 1000 --jobs 2           seeds 0 to 999, in the fastest host
    python -m tests.generated.tasks.writing 17 --host script ipython  one program

idioms.py has the ways to keep data, modules.py and programs.py draw from them, and judging.py has the oracles.
In a saved program, the file `system` chooses the pool: zcluster, fork or spawn.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.generated.tasks.writing.judging import describe, judging, save
from tests.generated.tasks.writing.programs import FEATURES, HOSTS, Generator


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, nargs="?", help="the seed after the last")
    parser.add_argument("--host", nargs="+", choices=HOSTS, default=HOSTS[:1])
    parser.add_argument("--without", nargs="+", choices=FEATURES, default=(), metavar="FEATURE", help="of %(choices)s")
    parser.add_argument("--jobs", type=int, default=1, help="programs at a time, each with a cluster of its own")
    parser.add_argument("--shrink", type=int, default=1, metavar="N", help="failures to shrink for each job")
    parser.add_argument("--save", type=Path, metavar="DIRECTORY", help="keep the failing programs there")
    return parser.parse_args()


def run_seeds(host: str, seeds: range, options: argparse.Namespace) -> Counter[str]:
    """Return the number of programs with each symptom."""
    features = [feature for feature in FEATURES if feature not in options.without]
    symptoms: Counter[str] = Counter()
    with judging(host) as judge:
        for done, seed in enumerate(seeds, 1):
            program = Generator(seed, features).draw()
            failure = judge.first_failure(program, seed)
            if failure:
                symptoms[failure.symptom] += 1
                if symptoms.total() <= options.shrink:
                    program, failure = judge.shrink(program, seed, failure)
                    print(describe(program, host, seed, failure), flush=True)
                else:
                    last_line = failure.detail.strip().rpartition("\n")[2]
                    print(f"{host}, seed {seed}: {failure.symptom}: {last_line:.200}", flush=True)
                if options.save:
                    save(program, host, seed, options.save / f"{host}-{seed}")
            if done % 50 == 0 or done == len(seeds):
                print(f"{host}: {done} of {len(seeds)} programs, {judge.compared_calls} values", flush=True)
    return symptoms


def run_host(host: str, options: argparse.Namespace) -> int:
    """Return the number of programs that failed."""
    seeds = range(options.start, options.stop or options.start + 1)
    with ThreadPoolExecutor(options.jobs) as jobs:
        shares = [jobs.submit(run_seeds, host, seeds[job :: options.jobs], options) for job in range(options.jobs)]
    symptoms = sum((share.result() for share in shares), Counter())
    print(f"{host}: {symptoms.total()} of {len(seeds)} programs failed {dict(symptoms) or ''}", flush=True)
    return symptoms.total()


if __name__ == "__main__":
    arguments = parse_arguments()
    failed = sum(run_host(host, arguments) for host in arguments.host)
    sys.exit(1 if failed else 0)
