"""Check generated consumer functions, each with an error and a death at each of its records."""

from __future__ import annotations

import argparse
import sys

from tests.generated.consumers.oracle import check_seed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.generated.consumers", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=500, help="the number of handlers")
    options = parser.parse_args()
    wrong = 0
    for done, seed in enumerate(range(options.first, options.first + options.count), 1):
        findings = check_seed(seed)
        wrong += bool(findings)
        for finding in findings:
            print(finding)
        if done % 50 == 0 or done == options.count:
            print(f"{wrong} of {done} handlers went wrong", flush=True)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
