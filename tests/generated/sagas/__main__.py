"""Check many generated sagas: python -m tests.generated.sagas --count 100."""

from __future__ import annotations

import argparse
import logging
import sys
from collections import Counter
from pathlib import Path

from tests.generated.sagas import check, program


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=len(program.KINDS), help="the number of sagas")
    parser.add_argument("--points", type=int, default=10_000, help="the most points for each kind of disturbance")
    parser.add_argument("--beside", type=Path, help="compare with the release in this directory, 0.7.0 or later")
    options = parser.parse_args()
    logging.disable()
    wrong, tally = 0, Counter[str]()
    for seed in range(options.first, options.first + options.count):
        if options.beside:
            faults = check.differences(seed, options.points, options.beside, tally)
        else:
            faults = check.faults(seed, options.points, tally)
        if fault := next(faults, ""):
            wrong += 1
            print(f"seed {seed}: {fault}", flush=True)
    print(f"{wrong} of {options.count} sagas went wrong; {dict(tally)}")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
