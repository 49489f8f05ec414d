"""The simulator: runs production code in seeded worlds.

Its purpose is to find a broken promise and make it reproducible: the same seed gives the same run. None of it runs in a
real cluster. It imports the pure parts of the product (replica, consensus, machines, storage, client session), but
never sockets or the event loop. Its checkers share no code with what they check. Histories of client calls are checked
by `zcluster.checker`.

Read in this order:

    world/           virtual time, the network, the disks, the nodes, and the faults that hit them
    workloads/       the clients and their operations
    checkers/        the invariants of the replicas, and the guarantees to the clients
    run              sets up and runs one seed
    prove            runs many seeds, and shrinks one that fails
    custom_machine   the workload and the checks for a user's own state machine

`history`, `own` and `verdict` only keep released import paths working.
"""
