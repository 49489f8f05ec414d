"""Streams on NATS JetStream, through the nats-py client. See docs/several-hosts.md.

    backend     the `StreamBackend` that the handles call
    streams     appending, reading, retention and trimming, as coroutines
    messages    how streams and records are named and stored, and the replies of JetStream's API
    connection  the client's thread and event loop, and requests that outlast a change of server
    loop        that event loop, which adapts nats-py's sockets for TLS and hung servers
    address     parsing `nats://…`
    history     noticing that a stream has lost its newest records
    health      whether one server is alive
    loading     filling a new stream from a backup

Each record is one message, and its offset is the message's sequence number minus one. Readers ask for messages by
number and use no JetStream consumers, because a consumer skips removed messages without notice. Consumer groups
and replicated objects are not implemented here: they are built on top of any stream backend and a key-value store.

What a program can notice, besides the differences in docs/several-hosts.md:

* The stream `orders` is `zcluster-orders` in NATS. Other programs can append by publishing to
  `zcluster.streams.zcluster-orders.any`. A name with other characters than ASCII letters, digits, `_` and `-` is
  replaced by a digest. On a single server, a stream has one replica.
* Reading across a gap raises Compacted, also where another program has deleted a message from the middle of a stream.
  The price is that reading is much slower than with a JetStream consumer.
* A client moves to the next server when its current server dies, hangs, or has not reached a stream's leader for about
  two seconds. A link must carry the largest record in about five seconds, or the connection counts as dead.
* An append is stored once. It is resent only within JetStream's duplicate window (two minutes at most), and raises
  Unknown when that window has passed. If the server stays overloaded until the timeout, the append raises Busy.
* The limits are those of the servers: `max_payload` (1 MiB with the key and headers) and `max_file_store`. `max_age` is
  at least 0.1 seconds, and `max_bytes` also removes the latest record if that alone is larger.
* Where an account requires `max_bytes`, a stream without one reserves a tenth of the account's storage, at most
  256 MiB. When the reserved space is full, appends raise LimitReached and no record is removed. To reserve more, call
  `configure(max_bytes=...)` and then `configure(max_bytes=None)`.
* A cluster of NATS 2.9.17 is reported to empty a stream at a restart after a partial purge, such as a `trim`
  (https://github.com/nats-io/nats-server/issues/4196).
* The files of `ca`, `cert` and `key` are read again for each connection. A server with `handshake_first` needs one of
  these options, such as `ca=/etc/ssl/certs/ca-certificates.crt`. The client recognizes such a server by its initial
  silence, which adds 0.25 s to each connection.

After a restore of NATS, or the loss of its unsynced records:

* Readers of a stream that has lost records raise Compacted, and existing handles of a replicated object raise an error
  that asks for a new handle. The object cannot be loaded if its stream does not continue from its snapshot in etcd.
* A group that had committed lost records raises Compacted with the offset for `seek`, even if it was stopped at the
  time. `status` shows this problem for a deployed consumer.
* NATS hands out the lost offsets again. New records are recognized by their later times, so the servers' clocks must
  not go back. A program that stores an offset should store its record's `time` too, and compare that time before
  resuming.
"""
