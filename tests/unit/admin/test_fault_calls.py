"""A call that injects a fault returns only when no round from before the fault serves reads any more."""

from __future__ import annotations

from time import monotonic_ns
from types import SimpleNamespace

import pytest

from zcluster.admin import cluster, faults
from zcluster.base.types import CONFIRMED_FOR


@pytest.mark.parametrize("verb", ["kill", "pause", "stop", "cut"])
def test_call_outlasts_the_last_round_even_if_sleep_is_faked(verb, monkeypatch, tmp_path):
    struck = []

    def strike(*arguments, **options):
        struck.append(monotonic_ns())
        return {}

    monkeypatch.setattr("time.sleep", lambda seconds: None)
    monkeypatch.setattr(faults, "ask", strike)
    monkeypatch.setattr(cluster, "resolve", lambda *arguments, **options: ["n2"])
    if verb == "cut":
        faults.NetworkFaults(SimpleNamespace(path=tmp_path), dict)._tell({})
    else:
        cluster.Cluster._call_on(SimpleNamespace(control=SimpleNamespace(call=strike)), "n2", verb)
    assert monotonic_ns() - struck[0] >= CONFIRMED_FOR
