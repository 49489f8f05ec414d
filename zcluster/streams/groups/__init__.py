"""Consumer groups: programs that share the records of a stream, and remember how far they have come.

A group is client code on the public calls of a stream and of the store; replicas know nothing of it. Partitions belong
to the group and not to the stream. Every member reads the stream's one sequence and drops the records that are not its
own. See docs/consumer-groups.md.

    layout       the group's keys and their values                                       pure
    partition    one held partition: its buffered records, attempts and next position    pure
    balance      which partitions a member takes and gives up                            pure
    info         the summary for users, the command line and the metrics                 pure
    admin        creating, repartitioning, seeking, describing and deleting a group      steps
    member       joining, fetching, handing out batches and committing them              steps
    handle       options, and the parts of the handles that never wait
    blocking     Group and Batch
    aio          AsyncGroup and AsyncBatch

Safety rests on one rule. Every write for a partition is a transaction that compares the group's settings, the
partition's holder and its position with the values that the member knows. A member that is unsure of a write's outcome
forgets the partition and takes it again under a new holder value, so a delayed write can no longer apply.
"""
