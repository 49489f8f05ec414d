"""Streams on NATS JetStream, through the nats-py client. See docs/reference/adapters.md.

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
number and use no JetStream consumers, because a consumer passes over removed messages without notice. Consumer groups
and replicated objects are not implemented here: they are recipes on any stream backend and a key-value store.
"""
