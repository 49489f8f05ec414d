"""The gateway's counts of requests, in `status` and the metrics."""

from __future__ import annotations

import zcluster
from tests.e2e.cli.commands import z
from tests.e2e.gateway.calling import EVERYTHING, free_port, needs_gateway, new_caller
from tests.polling import until
from zcluster.metrics.collect import collect


@needs_gateway
def test_requests_are_counted_by_method_route_and_status():
    port = free_port()
    with zcluster.LocalCluster(nodes=1, workers=0, gateway=port) as cluster, cluster.connect() as client:

        def samples(metric="zcluster_gateway_requests"):
            return {sample.labels: sample.value for sample in collect(cluster) if sample.metric == metric}

        call = new_caller(client, port, write=EVERYTHING)
        for name in "ab":
            call("PUT", f"/kv/{name}", b"1")
            call("GET", f"/nothing/{name}")
        call._replace(token=None)("GET", "/kv/a")
        call("PROPFIND", "/kv/a")
        until(lambda: sum(samples().values()) == 6)
        assert samples() == {
            ("PUT", "/v1/kv/{key}", "200"): 2,
            ("GET", "", "404"): 2,
            ("GET", "/v1/kv/{key}", "401"): 1,
            ("_OTHER", "", "405"): 1,
        }
        durations = samples("zcluster_gateway_request_seconds")
        assert {labels: sum(value.counts) for labels, value in durations.items()} == samples()
        assert "6 requests · 4 with 4xx · 0 with 5xx" in z("-c", str(cluster.directory), "status").stdout
        cluster.restart("gateway")
        assert samples() == {}
