-- The tables of version 1. functions.sql has the functions that use them; sharing.sql and outbox.sql add version 2.
-- Names and keys are UTF-8 in bytea, which takes any character and sorts as Python does. Times are milliseconds since
-- 1970 by the server's clock. Every table has a primary key, as logical replication demands.
--
-- The present version is 2; schema.py upgrades version 1. A client refuses a schema that has other tables or a newer
-- version. It also refuses the mix that results if a client has created the schema before a dump is loaded.
--
--   table                   holds                                         until
--   keys, leases            the store, including jobs and groups          they are deleted or expire
--   streams, blocks, holds  the streams                                   they are trimmed, or their retention ends
--   changes                 the history for watches                       100,000 changes or 256 MiB are newer
--   sessions                each process's latest write                   it has not written for one to two days
--   inbox (unlogged)        copies of writes that wait for their turn     the next commit
--   outbox                  jobs from applications' own transactions      a job runner takes them
--
-- Clients that write also prune, in slices every five seconds. Expired keys and records go then, or when a client reads
-- them or watches anything. Such a read waits for a commit, so even a program that only reads needs the right to write.
--
-- While a transaction anywhere in the database stays open, the server keeps all versions of a row. A key or a stream
-- then gets slower with each change of it, and so does a listing that includes it. Other reads do not.

-- The one row that each write updates. A writer first calls take_turn(). Here and in `sessions`, each update raises the
-- key, so the index finds the row at once, however many old versions another transaction's snapshot keeps.
create table head (
    commits int8 primary key default 0,
    version int4 not null default 1,  -- a client must know at least this version
    revision int8 not null default 0,
    last_stream int8 not null default 0,  -- the highest id that a stream has had
    era int8 not null default 0,
    server text not null default '',  -- the run of the server in which the era began
    went_back_ms int8  -- when a client last found that the server had lost acknowledged writes
) with (vacuum_truncate = off);
insert into head default values;

-- One row, unless a dump was loaded into a schema that existed already.
create table origins (id int8 primary key);
insert into origins values ((random() * 4e18)::int8);

-- An era is the time between two restarts, failovers or restores. These are the eras that have ended.
create table eras (id int8 primary key, commits int8 not null);

-- An index takes no long keys, so a key is `start || rest`. See start_of(), rest_of() and digest_of().
create table keys (
    start bytea,
    digest bytea,
    rest bytea not null,
    value bytea not null,
    revision int8 not null,
    created int8 not null,  -- the revision that created the key, or that of the restore which brought it
    touched int8 not null,  -- the number of the commit that last changed the row
    lease int8,
    ttl_ms int8,  -- this and the next are set for a key with a ttl of its own
    expires_ms int8,
    primary key (start, digest)
) with (fillfactor = 80, autovacuum_vacuum_scale_factor = 0.05);
create index on keys (lease) where lease is not null;
create index on keys (expires_ms) where expires_ms is not null;

create table leases (id int8 primary key, ttl_ms int8 not null, expires_ms int8 not null);
create index on leases (expires_ms);

-- The latest changes of keys, for watches. A deletion has no value.
create table changes (revision int8 primary key, key bytea not null, value bytea, previous bytea)
with (autovacuum_vacuum_scale_factor = 0.05);

-- The latest write of each process, so that a repeated write applies once.
create table sessions (id int8, serial int8, outcome int8[] not null, day int8 not null, primary key (id, serial))
with (vacuum_truncate = off);
create index on sessions (day);

-- A stream has the offsets from `first` up to `next`, and the size `next_bytes - first_bytes`.
create table streams (
    name bytea primary key,
    id int8 not null,
    first int8 not null default 0,
    next int8 not null default 0,
    first_bytes int8 not null default 0,  -- the start_bytes of the block that holds `first`
    next_bytes int8 not null default 0,
    last_ms int8 not null default 0,  -- the time of the newest block
    trimmed_ms int8 not null default -1,  -- the time of the last block that was removed
    max_age_ms int8 not null default 0,  -- in this and the next, 0 means no limit
    max_bytes int8 not null default 0,
    until_consumed bool not null default false,
    expires_ms int8  -- when max_age_ms removes the oldest block; retain() sets it
) with (fillfactor = 50);
create index on streams (expires_ms) where expires_ms is not null;

-- The records of one append, as `zcluster.streams.blocks` encodes them. Blocks with next <= streams.first are garbage.
create table blocks (
    stream int8,
    next int8,  -- the offset after its last record
    record_count int8 not null,
    time_ms int8 not null,
    start_bytes int8 not null,  -- the sum of `blocks.stored_size` over the stream's earlier blocks
    payload bytea not null,
    primary key (stream, next)
);

-- The offset below which a partition of a group has consumed everything, for until_consumed.
create table holds (
    stream int8,
    group_name bytea,
    part int8,
    consumed int8 not null,
    primary key (stream, group_name, part)
) with (fillfactor = 50);

-- The blocks that tidy() has yet to delete: those of this stream with next <= upto.
create table garbage (stream int8 primary key, upto int8 not null);

create table upkeep (
    id int4 primary key default 1 check (id = 1),
    pruned int8 not null default 0,  -- `changes` is complete after this revision
    tidied int8 not null default 0,  -- head.revision at the last complete pruning
    due_ms int8 not null default 0
);
insert into upkeep default values;

-- The result of a write.
create type reply as (era int8, commits int8, revision int8, outcome int8[]);
