"""The invariants that the simulator checks during a run. A check that fails raises `Violation`.

    replicas       the invariants of consensus and recovery, across all replicas
    paxos          the additional invariants of Multi-Paxos
    recovery       what recovery must find on a disk, according to a model of the log
    applied        compares what the replicas apply with an independent model of the store
    stream_model   the independent model of the streams
    files          the files of streams on the nodes' disks
    promises       compares the clients' answers with the model
    positions      no revision or offset is used twice, whatever was lost

The checkers and their models share no code with what they check.
"""
