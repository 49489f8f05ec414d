"""The commands of docs/reference/etcd-and-nats.md move a shop to two hosts, where it survives the loss of either."""

from __future__ import annotations

import pytest

from tests.adapters.conftest import missing
from tests.adapters.hosts import missing_namespaces, run_isolated
from tests.skips import linux_only

pytestmark = [pytest.mark.slow, linux_only("network namespaces")]


def test_each_order_is_billed_once_through_a_move_a_death_and_a_partition(tmp_path_factory):
    if reason := missing("etcd") or missing("nats") or missing_namespaces():
        pytest.skip(reason)
    assert run_isolated("tests.adapters.shop_move", tmp_path_factory.mktemp("hosts"), timeout_s=600) == 0
