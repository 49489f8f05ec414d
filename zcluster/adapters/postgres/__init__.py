"""The PostgreSQL adapter: the store and the streams in one schema. See docs/several-hosts.md.

    callers --> thread --> load the rows --> run the cluster's own handlers on them --> write all in one statement

The write takes the schema's one turn, and is refused if a row that was loaded has changed. The thread then repeats the
batch, and takes the turn before it loads. So a client normally holds no lock while the server waits for it.

What a program can notice:

* Writers take turns, so that revisions are in the order of the commits. The calls that wait in one process share a
  commit. If commits take over 2 ms, so do those of all processes.
* A commit of its own is still needed for a batch over 1 MiB, for `delete_prefix`, for managing a stream, for expiry,
  and for each process that reads and changes the same key, as with a counter.
* After a conflict over a key, a client holds a lock between two requests, and loses it after three silent seconds.
  Other writers may then wait for six. A process that computes in threads and also fights over a key slows all writers.
* After a lost connection, or six silent seconds, a client connects again and learns the outcome of its write. If the
  call's timeout ends first, it raises Unknown.
* A request that exceeds `statement_timeout` twice raises LimitReached, also if it only waits for a lock.
* A process needs one connection for its calls, a second while it reads and writes at once, and one for leases and
  watches. Each closes after 5 idle seconds, and the last after 20. `zcluster doctor` warns above 80% of the connections
  that the server's limits leave.
* Through a pooler, no statement is prepared, and nothing is set for a session. Each commit sends a NOTIFY, for which
  only direct connections LISTEN.
* Unless the address sets them, `connect_timeout` is 3, `application_name` is zcluster, and `target_session_attrs` is
  read-write. So a client finds the primary, also through poolers, and never reads a standby. A server that has failed
  is tried last.
* A process notices lost writes at its next request, even if the server has taken more writes since. A process that
  starts after the loss cannot know of it.

    backend, streams    the backends of the store and the streams
    link                the threads and the monitor, which all clients of a process share
    threads             a thread that serves requests in batches
    writer              applies each write once, and lets it share a commit
    requests            a caller's request, and the reads and commands that need no batch
    batches             what a batch must load, its results, and what it writes (pure)
    standby             decides whether a write that has changed nothing waits for the synchronous standby
    monitor             renews leases, and feeds watches and the readers of streams
    session             calls the schema's functions, confirms writes on a standby, and notices lost ones
    statements          the SQL of those calls
    connection, pool    one connection, with its timeouts, parameters and errors; the idle ones
    servers             the order in which the servers of an address are tried
    schema              creates, checks and upgrades the schema of the .sql files
    loading, dumping    fill and read a whole schema in one transaction, for a restore and a backup
    outbox              jobs from an application's own transaction
    capacity            the server's limit of connections, for `doctor`
    address             the postgresql:// address
"""
