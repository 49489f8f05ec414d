"""The simulated clients, and the operations that they send to a simulated cluster.

    clients        the sessions, and their reads and writes of the store
    lanes          first attempts that bypass a session
    cached_reads   reads that a client's own copies may answer
    streams        writers and readers of streams
    tenants        clients that hold leases and watches
    locks          callers that contend for a lock

A guarantee that only one workload can observe, such as the order of a watch's changes, is checked in that workload's
module. All other guarantees are checked in `sim.checkers`. The workload for a user's machine is `sim.custom_machine`.
"""
