"""The pytest plugin. See docs/testing.md.

pytest loads this file on every start, for every project in an environment that has zcluster. It therefore imports only
pytest, and has no effect on tests that use neither its fixtures nor Django.

Fixtures: `zcluster_cluster`, `zcluster_shared`, `zcluster_jobs`. Markers: `zcluster`, `zcluster_allow_existing`.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Generator, Iterator
from contextlib import AbstractContextManager, nullcontext

import pytest

from zcluster.testing import BEGAN_NS, CLUSTERS, MARKER, PROTECT_SETTINGS

TYPE_CHECKING = False  # see zcluster/__init__.py
if TYPE_CHECKING:
    from typing import Any

    from zcluster.testing.cluster import ClusterUnderTest
    from zcluster.testing.fixtures import SharedCluster
    from zcluster.testing.jobs import JobsUnderTest

ALLOW_MARKER = "zcluster_allow_existing"
PROTECT = "zcluster_protect_databases"
FIXTURES = frozenset({"zcluster_cluster", "zcluster_shared", "zcluster_jobs"})


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini(PROTECT, "keep the work of tests from Django's real databases", type="bool", default="")


def pytest_configure(config: pytest.Config) -> None:
    try:
        protects = config.getini(PROTECT)
    except TypeError, ValueError:
        raise pytest.UsageError(f"{PROTECT} takes true or false") from None
    PROTECT_SETTINGS.append(None if protects == "" else bool(protects))
    if protects is False:
        from zcluster.jobs.databases import redirection

        redirection.unprotected.add(config)
        config.add_cleanup(lambda: redirection.unprotected.discard(config))
    config.addinivalue_line(
        "markers",
        f"{MARKER}(nodes=3, workers=1, engine='raft', durability='fsync', ...): settings for this test's "
        "zcluster_cluster or zcluster_shared fixture; accepts any setting of zcluster.LocalCluster, database= and "
        "protect_databases=",
    )
    config.addinivalue_line(
        "markers", f"{ALLOW_MARKER}: let this test also use servers, and clusters that existed before pytest started"
    )


def pytest_unconfigure() -> None:
    del PROTECT_SETTINGS[-1:]


def _needs_isolation(item: pytest.Item) -> bool:
    """Return whether a test must be kept from older clusters, unless it has ALLOW_MARKER."""
    django_conf = sys.modules.get("django.conf")
    is_of_django = django_conf and django_conf.settings.configured and item.config.pluginmanager.hasplugin("django")
    return bool(is_of_django) or not FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))


def _isolation(item: pytest.Item, *, has_cluster: bool = False) -> AbstractContextManager[None]:
    is_allowed = item.get_closest_marker(ALLOW_MARKER) is not None
    if not (is_allowed or has_cluster or _needs_isolation(item)):
        return nullcontext()
    from zcluster.system import fence

    return fence.lifted() if is_allowed else fence.raised(BEGAN_NS)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Note the modules' objects before any test patches them. Warn if an import has opened a developer's cluster."""
    if any(not FIXTURES.isdisjoint(getattr(item, "fixturenames", ())) for item in session.items):
        from zcluster.tasks.shipping.setup.own_modules import note_objects

        note_objects()
    unmarked = (item for item in session.items if item.get_closest_marker(ALLOW_MARKER) is None)
    if "zcluster.system.fence" in sys.modules and any(map(_needs_isolation, unmarked)):
        from zcluster.system import fence

        for directory in sorted(fence.reached):
            if fence.existed_before(directory, BEGAN_NS):
                text = (
                    f"zcluster: your own cluster in {directory} was opened while the tests were being imported, so any "
                    "writes made during the imports went to it. Connect when the client is first needed instead"
                )
                warnings.warn(pytest.PytestWarning(text), stacklevel=1)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any]:
    """Isolate the set-up and teardown of the test's other fixtures, too."""
    with _isolation(item):
        yield


@pytest.fixture
def zcluster_cluster(request: pytest.FixtureRequest) -> Iterator[ClusterUnderTest]:
    """A real cluster for this test alone, which you can kill, pause and partition. It is removed after the test."""
    from zcluster.testing.fixtures import fresh, set_up_database

    set_up_database(request)
    with _isolation(request.node, has_cluster=True), fresh(request.node) as cluster:  # also by `getfixturevalue`
        yield cluster


@pytest.fixture(scope="session")
def _zcluster_session() -> Iterator[SharedCluster]:
    from zcluster.testing.fixtures import SharedCluster

    shared = SharedCluster()
    yield shared
    shared.close()


@pytest.fixture
def zcluster_shared(request: pytest.FixtureRequest, _zcluster_session: SharedCluster) -> Iterator[ClusterUnderTest]:
    """A real cluster that tests use one after another. Each test finds it healthy and empty."""
    from zcluster.testing.fixtures import set_up_database

    set_up_database(request)
    with _isolation(request.node, has_cluster=True), _zcluster_session.lent_to(request.node) as cluster:
        yield cluster


@pytest.fixture
def zcluster_jobs(request: pytest.FixtureRequest) -> Iterator[JobsUnderTest]:
    """Runs jobs, services and consumers: on `zcluster_cluster` if the test uses that, or else on `zcluster_shared`."""
    from zcluster.testing.jobs import JobsUnderTest

    own = "zcluster_cluster" in request.fixturenames
    cluster = request.getfixturevalue("zcluster_cluster" if own else "zcluster_shared")
    jobs = JobsUnderTest(cluster, request.module)
    yield jobs
    jobs.close()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the events and logs of its clusters, and its unfinished jobs, to a failed test's report."""
    outcome = yield
    clusters = CLUSTERS.get(item.nodeid)
    if clusters:
        report = outcome.get_result()
        if report.failed:
            from zcluster.testing.report import sections

            for cluster in clusters:
                report.sections += sections(cluster)
