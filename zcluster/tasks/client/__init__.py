"""The part of the task system that runs in a user's program.

A submitted call passes down through the first group of modules, and its result comes back up; `zcluster.tasks` lists
the functions on that path. Within a group, a module imports only modules that are listed below it.

    aio, pool             the async and the blocking facade: `AsyncTasks`, `TaskPool`
    cluster_aio, cluster  the backend for a zcluster cluster (those for Dask and Ray are in `zcluster.adapters`)
    map                   many calls in few tasks; `chunks` splits the input
    dependants            calls that have futures among their arguments
    futures               `ClusterFuture`, the future of a single call; waiting and cancelling
    connection            `RouterConnection`, which keeps each `call` until its result arrives; its docstring explains
                          `sent_definitions`, `cancellation`, `callbacks`, `loan` and its other parts
    session               registering with a router, and with its replacement
    sender                batching calls into messages

Actors and the adapters also use the second group:

    backend               the interface between facades and backends
    inputs                waiting for the futures among a call's arguments
    completion            `wait` and `as_completed`
    task_future           `TaskFuture`, the base of all futures

The other modules are `signatures` (the types of `map`), `progress` (progress bars), `printing` (the output of tasks),
`retirement` (the graceful shutdown of runners), `importing` (the start of runners for `import_script`),
`submitting_map` (for subclasses of `Executor`) and `repeated_arrays` (for joblib).
"""
