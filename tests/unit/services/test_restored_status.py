"""The status of a restored cluster leaves out the services of the original cluster."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from zcluster.admin.status import overview


def test_a_service_of_an_inactive_module_counts_only_with_replicas_here(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restored = SimpleNamespace(module="shop", pids=(11,))
    served_here = SimpleNamespace(module="shop", pids=(22,))
    deployed = SimpleNamespace(module="ledger", pids=(33,))
    monkeypatch.setattr("zcluster.services.overview.describe_services", lambda *_: [restored, served_here, deployed])
    monkeypatch.setattr("zcluster.system.deployments.read_inactive", lambda _: [SimpleNamespace(module="shop")])
    monkeypatch.setattr(overview, "actors", lambda _: [SimpleNamespace(pid=22)])
    client = SimpleNamespace(kv=None, spec=SimpleNamespace(path=tmp_path, shares_data=False))
    assert overview.services(client, 1) == [served_here, deployed]
