"""The files that `up --kv` has written keep their meaning."""

import shutil
from pathlib import Path

from zcluster.config import load_spec
from zcluster.system.shared_data import Addresses, read_addresses

SAMPLE = Path(__file__).parents[2] / "data" / "cluster-format-2"


def test_a_stored_cluster_still_names_its_etcd_and_nats(tmp_path):
    spec = load_spec(shutil.copytree(SAMPLE, tmp_path / "default"))
    assert spec.shares_data
    assert read_addresses(spec) == Addresses("etcd://one.invalid,two.invalid", "nats://one.invalid")
