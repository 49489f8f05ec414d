"""Start, restart and end the processes of actors. This runs in the router and the workers, so it unpickles nothing.

    router     the router's part: files, the workers' connections, and the evidence of deaths
    registry   the pure core of the router's part: names, placement, restarts
    worker     a worker's part: the runners of actors, which run beside the worker's tasks
    records    the state of an actor
    files      stores records and recipes, which the callers of actors read too
    kept       the actors that come back after the cluster was stopped

`tasks.hosting` has the messages between router and workers, and the interfaces through which their loops call this
package.
"""
