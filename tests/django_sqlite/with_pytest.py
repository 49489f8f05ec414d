"""For pytest-django. No test may inherit the rules of the one before it."""

import pytest
import work

import zcluster
from zcluster.testing import jobs_under_test

pytestmark = pytest.mark.zcluster(nodes=1)


@pytest.mark.django_db(transaction=True, databases=["default", "memory"])
@pytest.mark.zcluster(protect_databases=True)
def test_protected(zcluster_jobs):
    work.check_protection(zcluster_jobs)


@pytest.mark.zcluster(protect_databases=True)
def test_protected_without_access(zcluster_jobs):
    assert "may not use" in work.run(zcluster_jobs, "default")[0]


def test_without_an_option(zcluster_jobs):
    work.run(zcluster_jobs, "careless")


def test_own_pool():
    with zcluster.Executor(1) as executor:
        executor.submit(work.purge, "pooled").result(60)


def test_on_purpose_beside_the_shared_cluster():
    with jobs_under_test(protect_databases=False, nodes=1) as jobs:
        assert work.run(jobs, "wanted") == [1]
