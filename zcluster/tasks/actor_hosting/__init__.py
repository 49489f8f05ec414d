"""Start, restart and end the processes of actors. This runs in the router and the workers, so it unpickles nothing.

    router     the router's part: files, the workers' connections, and the evidence of deaths
    registry   its pure core: names, placement, restarts
    worker     a worker's part: the runners that are actors, outside the task slot
    records    the state of an actor
    files      stores records and recipes. Callers read them too
    kept       the actors that come back after the cluster was stopped
    kept_writer
               stores them on a thread

`tasks.hosting` has the messages between router and workers, and the interfaces through which their loops call this.
"""
