"""The PostgreSQL adapter: the store and the streams in one schema. See docs/postgresql.md.

    callers --> lane --> load the rows --> run the cluster's own handlers on them --> write the result in one statement

The write takes the schema's one turn, and is refused if a row that was loaded has changed. The lane then repeats the
batch, and takes the turn before it loads. So a client normally holds no lock while the server waits for it.

    backend, streams    the backends of the store and the streams
    link                the lanes and the monitor, which all clients of a process share
    lanes               a thread and a connection that serve requests in batches, and apply each write once
    requests            a caller's request, and the reads and commands that need no batch
    batches             what a batch must load, its results, and what it writes (pure)
    monitor             renews leases, and feeds watches and the readers of streams
    session             calls the schema's functions, and notices a server that has lost writes
    connection          one connection: timeouts, parameters and errors
    schema              creates and checks the schema of schema.sql and functions.sql
    loading, dumping    fill and read a whole schema in one transaction, for a restore and a backup
    address             the postgresql:// address
"""
