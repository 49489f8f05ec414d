"""Replicated state machines: the effect of log entries on the state. Pure and deterministic.

Read in this order:

    api        the `Machine` contract that a replica relies on: apply, query, capture, restore
    service    the `Service` contract that a feature implements
    host       applies each frame exactly once and routes its operations to the services
    sessions   the exactly-once table
    snapshot   the format of checkpoints
    kv         the first service: the key-value store
    streams    the second service: named sequences of records
    plain      a machine made from a plain object, for the simulator

`node` and `storage` decide when to capture the state, where a checkpoint is stored, and which replica may answer.
"""
