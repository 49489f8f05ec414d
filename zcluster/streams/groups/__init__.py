"""Consumer groups: programs that share the records of a stream, and remember how far they have come.

A group is client code on the public calls of a stream and of the store; replicas know nothing of it. Partitions belong
to the group and not to the stream. Every member reads the stream's one sequence and skips the records of partitions
that it does not hold. See docs/streams.md.

A group has no coordinator. Between batches, each member reads the group's keys and takes its share of the partitions.
The members of a busy group poll these keys, because a watch would wake every member for every commit.

    layout       the group's keys and their values                                       pure
    partition    one held partition: its buffered records, attempts and next position    pure
    balance      which partitions a member takes and gives up                            pure
    info         the summary for users, the command line and the metrics                 pure
    warnings     the texts about a consumer's habits                                     pure
    blame        whether a batch's failure counts as a failed attempt of its records
    letters      dead letters that wait in the store while the streams are full          steps
    admin        creating, repartitioning, seeking, describing and deleting a group      steps
    lag          a group's lag and the reason for it, for a `Trend`                      steps
    origins      which group each dead letter comes from                                 steps
    replay       giving a group its dead letters again                                   steps
    restores     noticing that the stream has lost records that the group has read       steps
    absence      reporting a member that has stopped asking for batches                  steps
    notices      the notifications that wake an idle member
    held         the partitions that a member holds, and their fenced writes             steps
    membership   a member's lease; taking and releasing partitions                       steps
    unconfirmed  a deployed consumer's commits that are not confirmed yet                steps
    dead_letters giving up a record that has no attempt left                             steps
    member       fetching, handing out batches and committing them                       steps
    replaying    a member that also hands out replayed letters                           steps
    attempt      the commits and transactions of one call of a deployed consumer         steps
    handle       options, and the parts of the handles that never wait
    blocking     Group and Batch
    aio          AsyncGroup and AsyncBatch

Modules labelled "pure" do no I/O. Modules labelled "steps" are written as generators that a thread or an event loop
drives (`client.steps`).

Safety rests on two rules:

  * Every write for a partition is a transaction that compares the group's settings and the partition's position with
    the values that the member knows. Taking a partition stores a new holder in its position. A member that is unsure of
    a write's outcome forgets the partition and takes it again, so a delayed write can no longer apply.
  * A partition's stored position also records how far the partition has been fetched, and a commit advances the
    position only within that range. A cluster that was restored from an earlier backup has neither the later records
    nor the position that records their fetch. So the comparison fails, and the cluster refuses the commit.
"""
