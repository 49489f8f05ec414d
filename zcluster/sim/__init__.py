"""The simulator: runs production code in seeded worlds.

Its purpose is to find a broken promise and make it reproducible: the same seed gives the same run. None of it runs in a
real cluster. It imports the pure parts of the product (replica, consensus, machines, storage, client session), but
never sockets or the event loop. Its checkers share no code with what they check. Histories of client calls are checked
by `zcluster.checker`.

Read in this order:

    world            time, randomness and the trace; `network` and `disk` fail as real ones do
    process          a node's process and its loop; `cluster` holds all of them
    generation       one cluster from its creation to its end; `operator` changes its members
    clients          sessions and their load; `custom_machine` does the same for your own machine
    stream_clients   writers and readers of streams; `stream_model` and `file_checks` judge them and their files
    tenants, locks   clients that hold leases and watches, and callers that take turns by a lock
    faults           the schedule of faults; `restores` takes backups and starts clusters from them
    checkers         invariants of replicas; also `paxos_checkers`, and `applied` for the log and its models
    promises         checks the answers that clients got
    run              runs one seed; `prove` runs many, and shrinks one that fails
"""
