-- Since version 2: writers share a commit. A writer that finds the turn taken posts a copy of its batch, and then waits
-- for the turn as usual. The next writer commits all copies with its own batch. A copy is only a repeat, which
-- `sessions` applies once, so nothing depends on the inbox's survival.

-- The parameters of write_batch().
create type batch as (
    session int8, write_serial int8, is_repeat bool,
    read_era int8, read_commits int8, since int8, read_keys bytea[], key_commits int8[], lows bytea[], highs bytea[],
    lease_ids int8[], revoked int8[], read_names bytea[], read_ids int8[], read_nexts int8[],
    changed bytea[], new_values bytea[], earlier_values bytea[], are_first int8[], births int8[],
    key_leases int8[], key_ttls int8[], key_expiries int8[], deleted bytea[], renewed bytea[], renewed_ttls int8[],
    granted int8[], granted_ttls int8[], ended int8[],
    names bytea[], added_records int8[], added_bytes int8[],
    block_streams int8[], block_nexts int8[], block_counts int8[], block_starts int8[], payloads bytea[],
    hold_names bytea[], hold_ids int8[], hold_groups bytea[], hold_parts int8[], hold_offsets int8[]
);

create unlogged table inbox (
    session int8, serial int8, posted_ms int8 not null, batch batch not null, primary key (session, serial)
) with (vacuum_truncate = off);
create index on inbox (posted_ms);
alter table inbox alter batch set storage external;  -- compression would take longer than the write

create function apply_batch(b batch) returns reply language plpgsql as $$
begin
    return write_batch(
        b.session, b.write_serial, b.is_repeat, b.read_era, b.read_commits, b.since, b.read_keys, b.key_commits,
        b.lows, b.highs, b.lease_ids, b.revoked, b.read_names, b.read_ids, b.read_nexts, b.changed, b.new_values,
        b.earlier_values, b.are_first, b.births, b.key_leases, b.key_ttls, b.key_expiries, b.deleted, b.renewed,
        b.renewed_ttls, b.granted, b.granted_ttls, b.ended, b.names, b.added_records, b.added_bytes,
        b.block_streams, b.block_nexts, b.block_counts, b.block_starts, b.payloads, b.hold_names, b.hold_ids,
        b.hold_groups, b.hold_parts, b.hold_offsets
    );
end $$;

-- Apply the recent copies, and return whether there were any. The owner of an older one may have given up.
create function apply_posted() returns bool language plpgsql as $$
declare
    recent_ms int8 := now_ms() - 3000;
    posted record;
begin
    for posted in delete from inbox where posted_ms > recent_ms returning batch loop
        perform apply_batch(posted.batch);
    end loop;
    return found;
end $$;

-- Add the posted batches to this commit. While more keep coming, pause up to five times, because the writers of the
-- previous commit would otherwise just miss this one.
create function share_commit(pause_ms int8) returns void language plpgsql as $$
begin
    perform apply_posted();
    for i in 1 .. 5 loop
        exit when pause_ms = 0;
        perform pg_sleep(pause_ms / 1000.0);
        exit when not apply_posted();
    end loop;
exception when others then  -- the copies stay, and each owner meets its own error
end $$;

-- Wait for the turn, and write a batch. If that needs a commit, share it.
create function write_group(pause_ms int8, own batch) returns reply language plpgsql as $$
declare
    r reply := apply_batch(own);
begin
    if pg_current_xact_id_if_assigned() is not null then
        perform share_commit(pause_ms);
    end if;
    return r;
end $$;

-- Write a batch if the turn is free. Otherwise post it, and return null.
create function offer_batch(pause_ms int8, own batch) returns reply language plpgsql as $$
begin
    if pg_try_advisory_xact_lock(2053336181, 'head'::regclass::int4) then
        return write_group(pause_ms, own);
    end if;
    own.is_repeat := true;
    insert into inbox values (own.session, own.write_serial, now_ms(), own);
    set local synchronous_commit = off;
    return null;
end $$;

-- Remove a copy, and return whether no writer had taken it.
create function withdraw_batch(own_session int8, write_serial int8) returns bool language plpgsql as $$
begin
    set local synchronous_commit = off;
    delete from inbox where session = own_session and serial = write_serial;
    return found;
end $$;

-- Each client that loads during its turn needs a commit of its own. They first queue among themselves, so that the
-- other writers wait for only one of them. After a second they go on, or writers that share no commit would starve them.
-- No function of version 2 returns `head`, which `pg_restore --clean` of an older dump could then not drop.
create function take_long_turn() returns void language plpgsql as $$
begin
    begin
        set local lock_timeout = 1000;
        perform pg_advisory_xact_lock(2053336181, 'upkeep'::regclass::int4);
    exception when lock_not_available then
    end;
    perform take_turn();
end $$;
