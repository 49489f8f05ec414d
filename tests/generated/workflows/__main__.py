"""Check many generated workflows: python -m tests.generated.workflows --count 2000."""

from __future__ import annotations

import argparse
import logging
import sys

from tests.generated.workflows import check, trees


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=200, help="the number of workflows")
    parser.add_argument("--points", type=int, default=3, help="the most points of each at which it is disturbed")
    parser.add_argument("--depth", type=int, default=3, help="the deepest nesting of forms, from 1")
    parser.add_argument("--show", action="store_true", help="print each tree, and the log")
    parser.add_argument("--shrink", action="store_true", help="print a smaller tree for each that goes wrong")
    options = parser.parse_args()
    if not options.show:
        logging.disable()
    wrong = 0
    for number, seed in enumerate(range(options.first, options.first + options.count), 1):
        tree = trees.generate(seed, check.is_explicit(seed), options.depth)
        if options.show:
            print(tree.outline())
        if fault := next(check.faults(tree, seed, options.points), ""):
            wrong += 1
            print(f"seed {seed}: {fault}", flush=True)
            if options.shrink:
                print(*check.shrink(tree, seed, options.points), sep="\n", flush=True)
        if number % 100 == 0 or number == options.count:
            print(f"{wrong} of {number} workflows went wrong", flush=True)
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
