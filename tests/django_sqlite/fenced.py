"""Ordinary Django tests, for both runners. A developer's cluster is the default one."""

import os
import subprocess
import sys
from unittest.mock import patch

import work
from django.db import connections
from django.test import SimpleTestCase, override_settings
from early import client, kv

import zcluster
from zcluster.system import fence


class Fenced(SimpleTestCase):
    def test_the_running_cluster_is_refused(self):
        for use in (
            lambda: zcluster.LazyClient().jobs.enqueue("work:purge", "default"),
            lambda: client.jobs.enqueue("work:purge", "default"),
            lambda: client.submit(print),
            lambda: kv.put("from a test", b""),
        ):
            self.assertRaisesRegex(zcluster.Conflict, "existed before the tests", use)
        if "pytest" in sys.modules:
            command = [sys.executable, "-m", "zcluster", "put", "from a test", ""]
            assert subprocess.run(command, check=False).returncode == 6

    def test_only_the_tests_database_is_allowed(self):
        server = f"postgresql://ada:secret@/%s?host={os.getcwd()}"
        for name in ("shop", "test_shop"):
            refused = self.assertRaisesRegex(zcluster.Conflict, "not the test's database")
            with patch.dict(connections.settings["default"], NAME="shop"), refused as caught:
                _ = zcluster.LazyClient(server % name).jobs
            assert "secret" not in str(caught.exception)
        with patch.dict(connections.settings["memory"], NAME="test_shop"):
            fence.check_address(server % "test_shop")

    def test_own_cluster_works_but_not_on_real_databases(self):
        with zcluster.LocalCluster(nodes=1) as cluster, cluster.connect() as own:
            assert own.submit(work.count_run).result(60) == 1
            assert "may not use" in own.submit(work.purge, "careless").result(60)
            with self.assertRaises(zcluster.Conflict):
                own.submit(work.count_run, client.address).result(60)

    @override_settings(ZCLUSTER_ALLOW_EXISTING=True)
    def test_the_setting_allows_it(self):
        kv.put("allowed", b"")
