"""Actors: objects that live in processes of their own, and whose methods other processes call.

Purpose: keep state, such as a loaded model, in one place, and call it at the cost of one local round trip. Not the
purpose: durability or replication of that state (see `zcluster.objects`). Actors do not use consensus.

    caller                                                  actor: a runner that takes no task
    handle.predict(x) --> Link ---Request, on a socket---> Server --> the instance
               future <--      <--Reply-------------------
                           '-- reads where the actor is --> its record <-- written by the router, which restarts it

The router and a worker start and restart the process (`tasks.actor_hosting`). They see no call.

An actor is a runner of its creator's program with one task that never ends, so killing or pausing a node hits its
actors too. The router gives each actor to the worker that has the fewest. Unlike a task, an actor may have no client
that could submit it again, so its class, arguments and record are files (`tasks.actor_hosting.files`).

Calls use one Unix socket for each pair of processes, which gives them their order and at most one run. Cycles are found
among waits, not among calls, so a call back that is not waited for raises no alarm.

    client, handle, backend    the facades, and the interface that a cluster and Ray implement
    cluster                    that interface for a cluster
    lifetime, control          create, find and end actors
    sources, unseen            warn of a changed class; log the exceptions of dropped futures
    process                    the entry point in the actor's process
    link, future, server       the two sides of calls
    items, sender              the two sides of a generator's items; `task_items` gives them to tasks
    connection, pickling       messages and sockets; arguments and results as bytes
    monitor, waits, stacks, cycles    turning call cycles into errors

Guarantees:
  * The calls of one process start in the order in which they were made, and plain methods run one at a time.
  * A call runs at most once, unless `retries` asks for more. If the actor dies, its unanswered calls raise ActorDied.
  * A call blocks while too many of its process's calls to the actor are unanswered.
  * If waits for futures form a cycle, one call that has not started is refused with CallCycle.
"""

from zcluster.release import moved

moved.install()
