"""The part of the task system that runs in a user's program.

Read it from the top down. A module imports only modules below it.

    aio, pool             the async and the blocking facade: `AsyncTasks`, `TaskPool`
    cluster_aio, cluster  the backend for a zcluster cluster (those for Dask and Ray are in `zcluster.adapters`)
    map                   many calls in few tasks
    dependants            calls that have futures among their arguments
    futures               single calls, waiting and cancelling
    backend               the interface between facades and backends
    connection            the client's side of the protocol; its docstring lists the modules that it is made of

Beside these: `signatures` (the types of `map`), `progress` (bars), `printing` (the output of tasks), `submitting_map`
(for subclasses of `Executor`) and `repeated_arrays` (for joblib).
"""
