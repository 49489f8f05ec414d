"""A cluster's metrics, for Prometheus and compatible tools.

    catalog.py    the names, kinds and labels of all metrics
    collect.py    their values, from a status and from the counters of the nodes and the router
    serve.py      the response to GET /metrics, and its token

A counter only rises while its process lives, and restarts at 0 with the process; Prometheus' `rate` and `increase`
handle that. The cluster is queried, and `prometheus_client` is imported, only when metrics are requested.
"""
