"""The manual's commands move a running shop to two hosts, where it survives the loss of either.

The page is docs/several-hosts.md.
"""

from __future__ import annotations

import pytest

from tests.adapters.conftest import require
from tests.adapters.hosts import missing_namespaces, run_isolated
from tests.skips import linux_only

pytestmark = linux_only("network namespaces")


def walk(module, directory):
    if reason := missing_namespaces():
        pytest.skip(reason)
    assert run_isolated(module, directory, timeout_s=600) == 0


def test_each_order_is_billed_once_on_postgresql_through_faults_and_the_move_back(tmp_path_factory):
    require("postgres", "pgbouncer")
    walk("tests.adapters.shop_postgres", tmp_path_factory.mktemp("hosts"))


def test_each_order_is_billed_once_on_etcd_and_nats_through_a_move_and_a_death(tmp_path_factory):
    """A deep run also cuts a host off."""
    require("etcd", "nats")
    walk("tests.adapters.shop_move", tmp_path_factory.mktemp("hosts"))
