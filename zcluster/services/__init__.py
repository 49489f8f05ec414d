"""Services: classes whose replicas a deployment keeps alive, and that any program calls by name.

A replica is an actor. Calls go straight to a replica; the store only tells callers which replicas there are.

    caller                              store                           deployed program
    handle -> Route <--follows-- ServiceRecord <--publishes-- Keeper: starts, probes, scales and drains replicas
                |  '--reports--> calls that wait --watches-->   |
                '--------------- calls ---------> replica <-----'

Replicas run in forks of the deployed program. Each replica writes a memory-mapped file, its *gauge*, from which callers
read the replica's load. After a replica has died, its gauge shows which calls it had not begun, and which are therefore
safe to send again.

    definition, batching    the decorators, and running a batch; `splitting` divides a batch's result among its calls
    surrounding             the hooks of `around` for a replica's methods
    spans                   the spans of calls, in the caller and in the replica
    http_calls, results     a replica's conversion of the gateway's arguments, and of results to JSON
    validation              checks JSON arguments; `annotations` reads the types, and `deploy_warnings` reports on them
    responses               `Response` and `HTTPException`, with which a method chooses its answer
    upload_parts            an upload's charsets and numbers; `upload_paths` keeps uploads from being used as paths
    handle, routing         the caller's side; `rebalancing` chooses the calls to move to another replica
    keeper, scaling         the controller of the replicas; `publishing` writes its records, and `release` decides
                            when the replicas of a replaced deployment may end
    records, overview       the store's keys, and their summary for `status`
    figures, error_log      the counts and times of calls, and the log of their errors
    backend                 the interface that a cluster and Ray implement; `threads` limits a replica's threads
    cluster, replica, gauge the implementation of that interface for a cluster; Ray's is `adapters.ray.services`

Guarantees:
  * A call begins at most once, unless `retries` asks for more. Calls have no order.
  * A replica that drains hands back the calls that it has not begun. If a replica dies, only the calls that it had
    begun fail.
"""
