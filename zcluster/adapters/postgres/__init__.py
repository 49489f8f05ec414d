"""The PostgreSQL adapter: the store and the streams in one schema. See docs/several-hosts.md.

    callers --> thread --> load the rows --> run the cluster's own handlers on them --> write all in one statement

The write statement takes the schema's single write lock, and is refused if a row that was loaded has changed since. The
thread then repeats the batch, and this time takes the lock before it loads the rows. So normally a client holds no lock
while the server waits for the client's next request.

What a program can notice:

* Writers are serialized, so that revisions are in the order of the commits. The calls that wait in one process share a
  commit. If commits take over 2 ms, the waiting calls of all processes share one.
* A separate commit is still needed for a batch over 1 MiB, for `delete_prefix`, for managing a stream, for expiry,
  and for each process that reads and changes the same key, as with a counter.
* After a conflict over a key, a client holds the write lock between two requests, and loses the lock if it stays silent
  for three seconds. Other writers may then wait for six seconds. A process that runs CPU-bound threads and also
  contends for a key slows all writers.
* After a lost connection, or six seconds without an answer, a client connects again and learns the outcome of its
  write. If the call's timeout ends first, the call raises Unknown.
* A request that exceeds `statement_timeout` twice raises LimitReached, also if it only waits for a lock.
* A process needs one connection for its calls, a second while it reads and writes at once, and one for leases and
  watches. An idle connection is closed after 5 seconds, or after 20 if it is the last one. `zcluster doctor` warns when
  zcluster uses over 80% of the connections that the server's limits and its other clients leave available.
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
    session             calls the schema's functions, confirms writes on a standby, and notices lost writes
    statements          the SQL of those calls
    connection, pool    one connection, with its timeouts, parameters and errors; the idle connections
    servers             the order in which the servers of an address are tried
    schema              creates, checks and upgrades the schema of the .sql files
    loading, dumping    fill and read a whole schema in one transaction, for a restore and a backup
    outbox              jobs from an application's own transaction
    capacity            the server's limit of connections, for `doctor`
    address             the postgresql:// address
"""
