"""Inject faults into a running cluster while recorded clients check that it stays linearizable.

    schedule   pure: draws the kind, time, duration and target of each fault from a seed
    traffic    callers that use the store under a private prefix and record their operations
    run        injects the faults one at a time, always ends them, and checks the history

The purpose is to test on real processes and disks what the simulator tests on simulated ones. The faults themselves are
implemented in `admin`, and the check of a history in `checker`.

Trade-offs. Only one fault is active at a time, so a majority stays available (except with the kinds in `STOPPING`,
which are off by default) and each measured outage belongs to one fault. The same seed gives the same schedule, but not
the same run, because the operating system's scheduler is not seeded. Callers are paced, so that a history of several
minutes can be checked in seconds.
"""

from zcluster.chaos.run import Chaos, Outcome, run_chaos
from zcluster.chaos.schedule import DEFAULT_KINDS, KINDS, STOPPING, draw_schedule, parse_kinds

__all__ = [
    "DEFAULT_KINDS",
    "KINDS",
    "STOPPING",
    "Chaos",
    "Outcome",
    "draw_schedule",
    "parse_kinds",
    "run_chaos",
]
