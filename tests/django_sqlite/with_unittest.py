"""For `manage.py test`."""

from unittest.mock import patch

import work
from django.db import connections
from django.test import TransactionTestCase

from zcluster.jobs.databases.redirection import permissions
from zcluster.testing import jobs_under_test


class Purging(TransactionTestCase):
    databases = frozenset({"default", "memory"})

    def test_protected(self):
        work.check_protection(self.enterContext(jobs_under_test(nodes=1)))

    def test_mirror_that_was_not_redirected_is_refused(self):
        with patch.dict(connections.settings["careless"]["TEST"], MIRROR="default"):
            assert permissions()["careless"] is False

    def test_unprotected(self):
        work.run(self.enterContext(jobs_under_test(protect_databases=False, nodes=1)), "wanted")
