"""What the fixtures of the plugin do: clusters as the markers of a test ask for, and one that tests share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import pytest

from zcluster.client.kv.bulk import delete_all
from zcluster.errors import Error
from zcluster.testing.cluster import ClusterUnderTest
from zcluster.testing.plugin import CLUSTERS, MARKER

CLEAN_S: Final = 10.0
"""For a shared cluster to become as it was; if it takes longer, the next test gets another one."""


def settings_of(item: pytest.Item) -> dict[str, Any]:
    """What the markers of a test say; the nearest one counts: of the test, its class, its module."""
    settings: dict[str, Any] = {}
    for marker in reversed(list(item.iter_markers(MARKER))):
        if marker.args:
            pytest.fail(f"@pytest.mark.{MARKER} takes names: {MARKER}(nodes=5), not {marker.args[0]!r}", pytrace=False)
        settings |= marker.kwargs
    return settings


def start(settings: dict[str, Any]) -> ClusterUnderTest:
    try:
        return ClusterUnderTest(**settings)
    except Error as error:
        pytest.fail(f"zcluster could not start a cluster: {error}", pytrace=False)


@contextmanager
def fresh(item: pytest.Item) -> Iterator[ClusterUnderTest]:
    """A cluster of this test alone."""
    cluster = start(settings_of(item))
    try:
        with belonging_to(item, cluster):
            yield cluster
    finally:
        cluster.close()


@contextmanager
def belonging_to(item: pytest.Item, cluster: ClusterUnderTest) -> Iterator[None]:
    """A failed test tells of it, and `zcluster.connect()` and commands mean it, here and in what the test starts."""
    from zcluster.testing.clients import environment

    CLUSTERS.setdefault(item.nodeid, []).append(cluster)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.delenv("ZCLUSTER_DIRECTORY", raising=False)  # it would win
            patch.setenv("ZCLUSTER_NAME", str(cluster.directory))
            for name, value in environment(cluster.recording).items():
                patch.setenv(name, value)
            yield
    finally:
        CLUSTERS.pop(item.nodeid, None)


class SharedCluster:
    """One cluster that tests use one after the other. A test that asks for other settings gets another one instead."""

    def __init__(self) -> None:
        self._cluster: ClusterUnderTest | None = None
        self._settings: dict[str, Any] = {}

    @contextmanager
    def lent_to(self, item: pytest.Item) -> Iterator[ClusterUnderTest]:
        settings = settings_of(item)
        if self._cluster is None or self._cluster.closed or settings != self._settings:
            self.close()
            self._cluster, self._settings = start(settings), settings
        cluster = self._cluster
        cluster.begin_test()
        try:
            with belonging_to(item, cluster):
                yield cluster
        finally:
            if not restored(cluster):
                self.close()

    def close(self) -> None:
        if self._cluster is not None:
            self._cluster.close()
        self._cluster = None


def restored(cluster: ClusterUnderTest) -> bool:
    """End what a test has begun: its clients, its faults, its keys. Returns: whether the cluster is as new."""
    cluster.close_clients()
    if cluster.closed or len(cluster.nodes) != cluster.nodes_at_first:
        return False
    with suppress(Error, OSError):
        if cluster.status()["state"] != "healthy":
            cluster.resume("all")
            cluster.heal()  # first: a node that is still starting cannot be reached, and starts without faults
            cluster.start("all")
            cluster.wait_healthy(CLEAN_S)
        with ClusterUnderTest.connect(cluster) as client:
            while delete_all(client.kv, "", timeout=CLEAN_S):
                pass
        return True
    return False
