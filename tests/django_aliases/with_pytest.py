"""For pytest-django."""

import asyncio

import pytest
import work
from django.db import connection

from zcluster.testing import jobs_under_test

ADDRESS = "postgresql://{USER}:{PASSWORD}@{HOST}:{PORT}/shop".format_map(connection.settings_dict)


@pytest.mark.zcluster(database="default", nodes=1)
def test_the_fixture_db_allows_the_default_database(zcluster_jobs, db):
    assert work.run(zcluster_jobs, work.plain) == work.names("default", "default_mirror")
    zcluster_jobs.run(work.Purger)
    assert zcluster_jobs.client.service("Purger").run().result(60) == work.names("default", "default_mirror")


@pytest.mark.django_db(databases=["default", "archive"])
def test_a_cluster_may_start_on_an_event_loop():
    async def main():
        with jobs_under_test(database=ADDRESS, nodes=1) as jobs:
            return await jobs.client.aio.submit(work.purge)

    assert asyncio.run(main()) == work.names("default", "default_mirror", "archive")


@pytest.mark.zcluster(database=ADDRESS, nodes=1)
def test_no_database_without_django_db(zcluster_jobs):
    assert work.run(zcluster_jobs, work.plain) == {}


@pytest.mark.zcluster(nodes=1)
def test_protected_work_reaches_only_the_declared_test_database(zcluster_jobs, db):
    assert work.run(zcluster_jobs, work.delegating) == [work.names("default", "default_mirror")] * 3


@pytest.fixture(scope="class")
def shared_jobs():
    with jobs_under_test(database=ADDRESS, nodes=1) as jobs:
        yield jobs


@pytest.mark.django_db
class TestSharedCluster:
    def test_work_reaches_all_test_databases(self, shared_jobs):
        assert work.run(shared_jobs, work.delegating) == [work.names("default", "default_mirror", "archive")] * 3
