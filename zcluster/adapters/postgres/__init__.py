"""The PostgreSQL adapter: the store and the streams in one schema. See docs/postgresql.md.

    callers --> thread --> load the rows --> run the cluster's own handlers on them --> write all in one statement

The write takes the schema's one turn, and is refused if a row that was loaded has changed. The thread then repeats the
batch, and takes the turn before it loads. So a client normally holds no lock while the server waits for it.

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
