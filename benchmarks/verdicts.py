"""How often does `zcluster bench kv --vary` call noise a difference, and how often does it find a real one?

Each run compares 16 callers with 16 again, and with --more callers. Choose those for about 1.5 times the throughput.
The target is the right verdict in 18 of 20 runs; the first one also beside other load. A run takes over a minute.

    python benchmarks/verdicts.py [--runs 20] [--more 27]
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from statistics import median


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--more", type=int, default=27)
    options = parser.parse_args()
    command = [sys.executable, "-m", "zcluster", "bench", "kv", "-q", "--json", f"--vary=callers=16,16,{options.more}"]
    runs = []
    for number in range(1, options.runs + 1):
        runs.append(json.loads(subprocess.check_output(command))["variants"][1:])
        print(number, *(f"{each['ratio']:.2f} {each['verdict']}" for each in runs[-1]), sep="  ", flush=True)
    for expected, variants in zip(("undecided", "faster"), zip(*runs, strict=True), strict=True):
        right = sum(each["verdict"] == expected for each in variants)
        print(f"median ratio {median(each['ratio'] for each in variants):.2f}: {expected} in {right} of {len(runs)}")


if __name__ == "__main__":
    main()
