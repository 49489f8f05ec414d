"""The part of the task system that runs in a user's program.

A submit goes down the first group of modules, and its result comes back up; `zcluster.tasks` lists the functions.
Within a group, a module imports only modules below it.

    aio, pool             the async and the blocking facade: `AsyncTasks`, `TaskPool`
    cluster_aio, cluster  the backend for a zcluster cluster (those for Dask and Ray are in `zcluster.adapters`)
    map                   many calls in few tasks; `chunks` cuts the input
    dependants            calls that have futures among their arguments
    futures               `ClusterFuture`, the future of a single call; waiting and cancelling
    connection            `RouterConnection`, which keeps each `call` until its result arrives; its docstring explains
                          `sent_definitions`, `cancellation`, `callbacks`, `loan` and its other parts
    session               greeting a router, and surviving its replacement
    sender                gathering calls into messages

Actors and the adapters share these:

    backend               the interface between facades and backends
    inputs                waiting for the futures among a call's arguments
    task_future           `TaskFuture`, the base of all futures
    completion            `wait` and `as_completed`

Beside these: `signatures` (the types of `map`), `progress` (bars), `printing` (the output of tasks), `retirement` (the
orderly end of runners), `importing` (the start of runners for `import_script`), `submitting_map` (for subclasses of
`Executor`) and `repeated_arrays` (for joblib).
"""
