"""The streams in the state machine, and their formats. Their client is `zcluster.streams`.

An append is an operation of the state machine, so sessions, transactions and both engines need nothing new. The
appended records accumulate in the stream's *tail*, which is ordinary state. A large tail is *sealed* into an immutable
file, a *stream segment*, which the node writes, checks, transfers and backs up (`zcluster.base.owned_files`).

The records of one append are a *block*, which no replica decodes. Sealing depends only on the log, so a segment is the
same file on every replica. Retention and limits also go through the log. So does the fact that the leader's disk is
nearly full: appends are then refused while there is still enough free space to log a trim.

    records      the values that callers see
    blocks       the formats of records, blocks and stream segments
    operations   the operations and the read request, as they are sent
    state        one stream: its tail, the rows of its segments, its retention
    service      all streams: the handlers, the limits, sealing; `sections` is its part of a checkpoint
    setbacks     the age of records after a backward step of the clock
    jumps        where each stream ended after a rollback, and the positions that readers save

Not here: the leader-only work (`zcluster.node.streams`).
"""
