"""Moving bytes between processes.

    sockets     ZeroMQ sockets with safe options, and non-blocking calls for whole messages
    links       a replica's links to its peers, and its socket for clients
    faults      network faults that a replica injects into its own links on request
    lanes       the short cut for the reads and writes of blocking callers
    datagrams   the short cut for other small messages from and to clients
    liveness    proof that another process has exited
    marks       the same across PID namespaces
    limits      staying within the system's limits on open files and threads
    reactor     the core of an event loop: descriptors and processes, with their handlers
    waiting     spinning briefly before a loop sleeps

This package does not interpret messages: consensus supplies its decoder, and the bodies of client requests are opaque.

Replicas talk to each other over ZeroMQ alone, in PUSH -> PULL pairs. Nothing needs routing, and a message to a full or
missing connection is dropped at once: consensus tolerates loss, and blocking would be worse. Clients use DEALER ->
ROUTER, because replies must find their way back. A process's one event loop owns all its sockets.

Except over tcp, clients also have two short cuts for messages of up to 60 KiB. A blocking caller gets a *lane*, a Unix
socket of its own, for a call's first attempt. A client has at most 16 lanes, and a node 512. Other busy callers, such
as coroutines, send Unix datagrams.

The replicas implement network faults themselves. Both ends of a link enforce a cut, so it holds even if one end is
frozen. Clients still reach both sides, which is the harder case.
"""
