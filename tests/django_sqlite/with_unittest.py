"""For `manage.py test`."""

import work
from django.test import TransactionTestCase

from zcluster.testing import jobs_under_test


class Purging(TransactionTestCase):
    databases = frozenset({"default", "memory"})

    def test_protected(self):
        work.check_protection(self.enterContext(jobs_under_test(protect_databases=True, nodes=1)))

    def test_unprotected(self):
        work.run(self.enterContext(jobs_under_test(nodes=1)), "careless", "careless", "scratch")
