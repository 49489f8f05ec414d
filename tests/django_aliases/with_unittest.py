"""For `manage.py test`."""

import work
from django.test import TransactionTestCase

from zcluster.testing import jobs_under_test


class OwnCluster(TransactionTestCase):
    databases = frozenset({"default", "unused_mirror"})

    def test_work_reaches_the_declared_test_databases(self):
        jobs = self.enterContext(jobs_under_test(database="default", nodes=1))
        self.assertEqual(work.run(jobs, work.delegating), [work.names("default", "default_mirror")] * 3)


class SharedCluster(TransactionTestCase):
    databases = frozenset({"default", "archive"})

    @classmethod
    def setUpClass(cls):
        cls.jobs = cls.enterClassContext(jobs_under_test(database="default", nodes=1))  # before Django's guard
        super().setUpClass()

    def test_work_reaches_all_test_databases(self):
        self.assertEqual(work.run(self.jobs, work.plain), work.names("default", "default_mirror", "archive"))
