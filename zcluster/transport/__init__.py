"""Moving bytes between processes.

    sockets     ZeroMQ sockets with safe options, and non-blocking calls for whole messages
    links       a replica's links to its peers, and its socket for clients
    faults      network faults that a replica injects into its own links on request
    lanes       the fast path for the reads and writes of blocking callers
    datagrams   the fast path for other small messages from and to clients
    cached_reads/
                reads from a client's own copies, which a table in shared memory keeps valid
    liveness    proof that another process has exited
    marks       liveness locks, which give that proof across PID namespaces
    limits      staying within the system's limits on open files and threads
    reactor     the core of an event loop: descriptors and processes, with their handlers
    waiting     spinning briefly before a loop sleeps

The routes do not interpret messages: consensus supplies its decoder, and the bodies of client requests are opaque.

Replicas talk to each other over ZeroMQ alone. Their consensus messages use PUSH -> PULL pairs, because those messages
need no routing. A message to a full or missing connection is dropped at once: consensus tolerates loss, and blocking
would be worse. Checkpoints and files travel over separate sockets (see `node.connections`). Clients use
DEALER -> ROUTER, because replies must be routed back to them. A replica's event loop owns its sockets for peers and
clients.

Unless the cluster uses tcp, clients also have two fast paths for requests of up to 60 KiB. A blocking caller gets a
*lane*, a Unix socket of its own, for a call's first attempt. A client's connection has at most 16 lanes, and a node at
most 512. Portable mode has no lanes. Other busy callers, such as coroutines, send Unix datagrams.

The replicas inject network faults themselves. Both ends of a link enforce a partition, so the partition holds even if
one end is frozen. Clients can still reach both sides of a partition, which is the harder case for consistency.
"""
