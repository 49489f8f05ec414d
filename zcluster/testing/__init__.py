"""Tests of your own program against a real cluster that really breaks: the fixtures of a pytest plugin.

    plugin      what pytest loads at every start: fixtures, a marker, a hook. It imports nothing else until it is used
    fixtures    the cluster of a test, and the one that tests share
    isolation   keeps a test from the developer's own clusters
    cluster     ClusterUnderTest: a private cluster that knows what the test's clients did
    clients     clients whose key-value store is recorded
    recording   what they asked and were answered, also in other processes, and the history that it makes
    ranges      listings in pages, as what they say of single keys
    during      faults while a block runs
    report      what a failed test is told

Purpose: `LocalCluster`, the faults of `chaos` and the judge of `check`, in the shape that tests need. Not here:
starting clusters (`admin`), what a history means (`checker.verdict`).

The page for users is docs/testing.md.
"""

from __future__ import annotations

TYPE_CHECKING = False  # see zcluster/__init__.py
if TYPE_CHECKING:
    from zcluster.testing.cluster import ClusterUnderTest

__all__ = ["ClusterUnderTest"]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'zcluster.testing' has no attribute {name!r}")
        from zcluster.testing.cluster import ClusterUnderTest

        return ClusterUnderTest
