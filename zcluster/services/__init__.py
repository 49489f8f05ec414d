"""Services: classes whose replicas a deployment keeps alive, and that any program calls by name.

A replica is an actor. Calls go straight to it; the store only tells callers which replicas there are.

    caller                              store                           deployed program
    handle -> Route <--follows-- ServiceRecord <--publishes-- Keeper: starts, probes, scales and drains replicas
                |  '--reports--> calls that wait --watches-->   |
                '--------------- calls ---------> replica <-----'

Replicas run in forks of the deployed program. A mapped file, the replica's *gauge*, tells callers its load, and after
its death which calls are safe to send again.

    definition, batching    the decorators, and running a batch, whose result `splitting` reads
    surrounding             the hooks of `around` for a replica's methods
    spans                   the spans of calls, in the caller and in the replica
    http_calls, results     a replica's conversion of the gateway's arguments, and of results to JSON
    validation              `validate=True`; `annotations` reads the types, and `deploy_warnings` reports on them
    responses               `Response` and `HTTPException`, with which a method chooses its answer
    upload_parts            an upload's charsets and numbers; `upload_paths` keeps it from becoming a path
    handle, routing         the caller's side; `rebalancing` chooses the calls that move
    keeper, scaling         the deployment's side; `publishing` writes its records, and `release` ends old code
    records, overview       the store's keys, and their summary for `status`
    figures, error_log      the counts and times of calls, and the log of their errors
    backend                 the interface that a cluster and Ray implement; `threads` limits a replica's threads
    cluster, replica, gauge that interface for a cluster; Ray's is `adapters.ray.services`

Guarantees:
  * A call begins at most once, unless `retries` asks for more. Calls have no order.
  * A replica that drains hands back the calls that it has not begun. One that dies fails only those that it had.
"""
