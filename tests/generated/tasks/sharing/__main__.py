"""Run generated programs whose globals share objects, and compare each task's picture with the program's.

    python -m tests.generated.tasks.sharing 0 2000                   seeds 0 to 1999
    python -m tests.generated.tasks.sharing 17 --home module         one program, with its data in a module

programs.py draws the programs, and pictures.py judges them.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter

from tests.generated.tasks.sharing.judging import running
from tests.generated.tasks.sharing.programs import HOMES, POOLS, WRITERS, Generator


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("start", type=int, help="the first seed")
    parser.add_argument("stop", type=int, nargs="?", help="the seed after the last")
    parser.add_argument("--pool", choices=POOLS)
    parser.add_argument("--home", choices=HOMES, help="of the data")
    parser.add_argument("--writer", choices=WRITERS)
    parser.add_argument("--shrink", type=int, default=1, metavar="N", help="failures to shrink and print")
    options = parser.parse_args()
    seeds = range(options.start, options.stop or options.start + 1)
    symptoms: Counter[str] = Counter()
    with running() as runs:
        for done, seed in enumerate(seeds, 1):
            program = Generator(seed, options.pool, options.home, options.writer).program()
            if failure := runs.first_failure(program):
                symptoms[failure.symptom] += 1
                is_shown = symptoms.total() <= options.shrink
                if is_shown:
                    program, failure = runs.shrink(program, failure)
                last_line = failure.detail.strip().rpartition("\n")[2]
                title = f"seed {seed} ({program.pool}, {program.home}, {program.writer})"
                print(f"{title}: {failure.symptom}: {last_line:.300}", flush=True)
                if is_shown:
                    print(program.describe(), end="\n\n", flush=True)
            if done % 100 == 0 or done == len(seeds):
                progress = f"{done} of {len(seeds)} programs, {runs.compared_calls} calls"
                print(f"{progress}, {symptoms.total()} failed {dict(symptoms) or ''}", flush=True)
    return 1 if symptoms else 0


if __name__ == "__main__":
    sys.exit(main())
