"""A pytest plugin for testing your own program against a real cluster with real faults.

    plugin      the fixtures, markers and hooks that pytest loads; imports the rest only when a test uses them
    fixtures    the cluster of one test, and the cluster that tests share
    cluster     ClusterUnderTest: a private cluster that records the operations of the test's clients
    database    the schema that such a cluster uses in the application's PostgreSQL database
    protection  keeps a test's work from Django's real databases
    jobs        JobsUnderTest: job runners that end with the test
    consumers   waits for a test's consumers, and finds the records on which they failed
    clients     clients whose store operations are recorded
    recording   the recorded requests and responses, also from other processes, and the history built from them
    ranges      turns paged listings into facts about single keys
    during      faults that last while a block runs
    report      the report of a failed test; `job_report` adds its jobs

The package combines `LocalCluster`, the faults of `chaos` and the `checker` in a form that suits tests. It does not
start clusters (`admin`), check histories (`checker`) or fence off the developer's clusters (`system.fence`) itself.

The user guide is docs/testing.md.
"""

from __future__ import annotations

import time

from zcluster import _import_on_use

TYPE_CHECKING = False  # see zcluster/__init__.py
if TYPE_CHECKING:
    from zcluster.testing.cluster import ClusterUnderTest
    from zcluster.testing.jobs import jobs_under_test

__all__ = ["ClusterUnderTest", "jobs_under_test"]

# Shared by `plugin` and `fixtures`. They are here so that starting pytest loads no further module.
MARKER = "zcluster"
BEGAN_NS = time.time_ns()
"""Clusters created before this time are the developer's own."""
CLUSTERS: dict[str, list[ClusterUnderTest]] = {}
"""The clusters of each test, by its node id. (Old versions of pytest have no stash.)"""
PROTECT_SETTINGS: list[bool | None] = []
"""The `zcluster_protect_databases` of each run of pytest that is in progress."""

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, {"ClusterUnderTest": ".cluster", "jobs_under_test": ".jobs"})
