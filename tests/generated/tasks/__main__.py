"""Run generated programs, and compare each of their tasks with a direct call.

    python -m tests.generated.tasks 0 400                     seeds 0 to 399 in each host
    python -m tests.generated.tasks 17 --host ipython         one program

project.py has what the programs change, sequences.py draws their steps, hosts.py writes them, and oracle.py judges.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from pathlib import Path

from tests.generated.tasks.hosts import HOSTS
from tests.generated.tasks.running import describe, running, save
from tests.generated.tasks.sequences import WEIGHTS, Generator


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, nargs="?", help="the seed after the last")
    parser.add_argument("--host", nargs="+", choices=HOSTS, default=HOSTS)
    parser.add_argument("--only", nargs="+", choices=WEIGHTS, default=WEIGHTS, metavar="KIND", help="of %(choices)s")
    parser.add_argument("--without", nargs="+", choices=WEIGHTS, default=(), metavar="KIND")
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--shrink", type=int, default=1, metavar="N", help="failures to shrink and print for each host")
    parser.add_argument("--save", type=Path, metavar="DIRECTORY", help="keep the failing programs there")
    return parser.parse_args()


def run_host(host: str, options: argparse.Namespace) -> int:
    """Return the number of programs that failed."""
    seeds = range(options.start, options.stop or options.start + 1)
    kinds = [kind for kind in options.only if kind not in options.without]
    symptoms: Counter[str] = Counter()
    with running(host, options.workers) as runs:
        for done, seed in enumerate(seeds, 1):
            steps = Generator(seed, host, kinds).sequence()
            failure = runs.first_failure(steps, seed)
            if failure:
                symptoms[failure.symptom] += 1
                if symptoms.total() <= options.shrink:
                    print(f"{host}, seed {seed}: shrinking", flush=True)
                    steps, failure = runs.shrink(steps, seed, failure)
                    print(describe(host, steps, seed, failure), flush=True)
                else:
                    last_line = failure.detail.strip().rpartition("\n")[2]
                    print(f"{host}, seed {seed}: {failure.symptom}: {last_line:.200}", flush=True)
                if options.save:
                    save(host, steps, seed, options.save / f"{host}-{seed}")
            if done % 25 == 0 or done == len(seeds):
                progress = f"{done} of {len(seeds)} programs, {runs.compared_calls} calls"
                print(f"{host}: {progress}, {symptoms.total()} failed {dict(symptoms) or ''}", flush=True)
    return symptoms.total()


if __name__ == "__main__":
    arguments = parse_arguments()
    failed = sum(run_host(host, arguments) for host in arguments.host)
    sys.exit(1 if failed else 0)
