-- The functions of the schema. Each request of a client is one call, so the server keeps the plans even behind a
-- pooler. A `stable` function reads one snapshot. An upgrade replaces them all while older clients run, so a function
-- keeps its parameters and its result. count_keys and expire remain from version 1.

create function now_ms() returns int8 language sql
as $$ select (date_part('epoch', clock_timestamp()) * 1000)::int8 $$;

create function start_of(key bytea) returns bytea language sql immutable as $$ select substr(key, 1, 2000) $$;
create function rest_of(key bytea) returns bytea language sql immutable as $$ select substr(key, 2001) $$;
create function digest_of(key bytea) returns bytea language sql immutable
as $$ select case when length(key) > 2000 then sha256(key) else ''::bytea end $$;

create function size_of(key bytea, value bytea, previous bytea) returns int4 language sql immutable
as $$ select length(key) + coalesce(length(value), 0) + coalesce(length(previous), 0) $$;

create function keys_between(low bytea, high bytea)
returns table (place tid, start bytea, rest bytea, value bytea, created int8, revision int8) language sql stable as $$
    select k.ctid, k.start, k.rest, k.value, k.created, k.revision from keys k
    where k.start between start_of(low) and start_of(high) and k.start || k.rest >= low and k.start || k.rest < high
$$;

create function expiring_keys_between(low bytea, high bytea)
returns table (start bytea, rest bytea, value bytea, created int8, revision int8, due_ms int8) language sql stable as $$
    select k.start, k.rest, k.value, k.created, k.revision,
        case when k.lease is null then k.expires_ms else (select l.expires_ms from leases l where l.id = k.lease) end
    from keys k
    where k.start between start_of(low) and start_of(high) and k.start || k.rest >= low and k.start || k.rest < high
$$;

-- Reading -------------------------------------------------------------------------------------------------------------

-- Names this run of the server and the files of this database, so it also changes with a restore or a copy.
create function this_server() returns text language sql stable as $$
    select format('%s %s', (date_part('epoch', pg_postmaster_start_time()) * 1e6)::int8, pg_relation_filepath('head'))
$$;

-- Return the head, if the schema is whole. pg_restore adds the primary keys after the data.
create function read_head() returns head language plpgsql stable as $$
declare
    h head;
begin
    if pg_is_in_recovery() then
        raise 'the server is a standby' using errcode = 'read_only_sql_transaction';
    end if;
    select * into h from head order by commits desc limit 1;
    if h.server is distinct from this_server() then
        if 14 > (
            select count(*) from pg_constraint
            where connamespace = (select relnamespace from pg_class where oid = 'head'::regclass) and contype = 'p'
        ) then
            raise 'its schema is incomplete, as during a restore' using errcode = 'cannot_connect_now';
        end if;
    end if;
    if (select count(*) from origins) <> 1 then
        raise 'a dump was loaded into the existing schema %, which now mixes two copies. Stop all clients, drop the '
            'schema, and load the dump again', current_schema() using errcode = 'data_corrupted';
    end if;
    return h;
end $$;

-- The first columns of every read. `due_ms` is the first expiry between `from_ms` and two seconds from now. The bounds
-- avoid the old versions of rows, which vacuum may not have removed. Without `from_ms`, there is no `pruned` either.
create function read_state(from_ms int8)
returns table (era int8, commits int8, revision int8, pruned int8, now_ms int8, due_ms int8)
language plpgsql stable rows 1 as $$
declare
    h head := read_head();
begin
    era := h.era;
    commits := h.commits;
    revision := h.revision;
    now_ms := now_ms();
    if from_ms is not null then
        select u.pruned, least(
            (select min(expires_ms) from keys where expires_ms between from_ms and now_ms + 2000),
            (select min(expires_ms) from leases where expires_ms between from_ms and now_ms + 2000),
            (select min(expires_ms) from streams where expires_ms between from_ms and now_ms + 2000)
        ) into pruned, due_ms from upkeep u where u.id = 1;
    end if;
    return next;
end $$;

create function state() returns table (era int8, commits int8, revision int8, pruned int8, now_ms int8, due_ms int8)
language plpgsql stable rows 1 as $$
declare
    h head := read_head();
begin
    return query
    select h.era, h.commits, h.revision, (select u.pruned from upkeep u where u.id = 1), now_ms(), least(
        (select min(expires_ms) from keys), (select min(expires_ms) from leases), (select min(expires_ms) from streams)
    );
end $$;

-- The rows that a batch of operations needs. Each describes a key, a lease or a stream.
create function load(
    wanted bytea[], lows bytea[], highs bytea[], limits int8[], lease_ids int8[], revoked int8[], names bytea[]
) returns table (
    key bytea, value bytea, revision int8, touched int8, lease int8, ttl_ms int8, expires_ms int8,
    stream bytea, stream_id int8, next int8
) language plpgsql stable as $$
declare
    places tid[] := array(
        select k.ctid from unnest(wanted) w join keys k on k.start = start_of(w) and k.digest = digest_of(w)
    );
begin
    for i in 1 .. cardinality(lows) loop
        places := places || array(
            select place from keys_between(lows[i], highs[i]) order by start, rest limit limits[i]
        );
    end loop;
    if cardinality(revoked) > 0 then
        places := places || array(select k.ctid from keys k where k.lease = any(revoked));
    end if;
    return query
    select k.start || k.rest, k.value, k.revision, k.touched, k.lease, k.ttl_ms,
        coalesce(k.expires_ms, (select l.expires_ms from leases l where l.id = k.lease)),
        null::bytea, null::int8, null::int8
    from keys k where k.ctid = any(places);
    if cardinality(lease_ids) + cardinality(names) > 0 then
        return query
        select null::bytea, null::bytea, null::int8, null::int8, l.id, l.ttl_ms, l.expires_ms,
            null::bytea, null::int8, null::int8
        from leases l where l.id = any(lease_ids)
        union all
        select null, null, null, null, null, null, null, s.name, s.id, s.next from streams s where s.name = any(names);
    end if;
end $$;

create function list_keys(low bytea, high bytea, most int8)
returns table (key bytea, value bytea, created int8, revision int8) language plpgsql stable as $$
begin
    return query
    select k.start || k.rest, k.value, k.created, k.revision from keys_between(low, high) k
    order by k.start, k.rest limit most;
end $$;

create function count_keys(low bytea, high bytea) returns int8 language plpgsql stable as $$
begin
    return (select count(*) from keys_between(low, high));
end $$;

-- These three give a read its last column: the time at which its row expires.
create function list_keys_due(low bytea, high bytea, most int8)
returns table (key bytea, value bytea, created int8, revision int8, due_ms int8) language plpgsql stable as $$
begin
    return query
    select k.start || k.rest, k.value, k.created, k.revision, k.due_ms from expiring_keys_between(low, high) k
    order by k.start, k.rest limit most;
end $$;

create function count_keys_due(low bytea, high bytea) returns table (count int8, due_ms int8)
language plpgsql stable rows 1 as $$
begin
    return query select count(*), min(k.due_ms) from expiring_keys_between(low, high) k;
end $$;

create function stream_due(stream_name bytea) returns int8 language plpgsql stable as $$
begin
    return (select expires_ms from streams where name = stream_name);
end $$;

-- The changes of keys with these prefixes among `most` revisions. The row whose total reaches `bytes_max` is the last.
create function list_changes(since int8, most int8, prefixes bytea[], with_previous bool, bytes_max int8)
returns table (revision int8, key bytea, value bytea, previous bytea, total_bytes int8) language plpgsql stable as $$
begin
    total_bytes := 0;
    for revision, key, value, previous in
        select c.revision, c.key, c.value, case when with_previous then c.previous end from changes c
        where c.revision > since and c.revision <= since + most
            and (select true from unnest(prefixes) p where substr(c.key, 1, length(p)) = p limit 1)
        order by c.revision
    loop
        total_bytes := total_bytes + size_of(key, value, previous);
        return next;
        exit when total_bytes >= bytes_max;
    end loop;
end $$;

-- The streams with these names, or all streams if `names` is null.
create function list_streams(names bytea[]) returns table (
    name bytea, id int8, first int8, next int8, size_bytes int8, max_age_ms int8, max_bytes int8, until_consumed bool
) language plpgsql stable as $$
begin
    return query
    select s.name, s.id, s.first, s.next, s.next_bytes - s.first_bytes, s.max_age_ms, s.max_bytes, s.until_consumed
    from unnest(coalesce(names, array(select a.name from streams a order by a.name))) n join streams s on s.name = n;
end $$;

-- A stream, and about `bytes_max` of its blocks from an offset, else from a time, else from its oldest record.
create function read_blocks(stream_name bytea, start int8, since_ms int8, bytes_max int8) returns table (
    id int8, first int8, next int8, trimmed_ms int8, nexts int8[], counts int8[], times int8[], payloads bytea[]
) language plpgsql stable rows 1 as $$
declare
    s streams;
    b record;
    high int8;
begin
    select * into s from streams where name = stream_name;
    if not found then
        return;
    end if;
    high := case when start is null and since_ms is not null then s.next else 0 end;
    start := greatest(start, s.first);
    while start < high loop  -- a binary search, which saves an index: times never fall along a stream
        select x.next, x.record_count, x.time_ms into b from blocks x
        where x.stream = s.id and x.next > (start + high) / 2 order by x.next limit 1;
        if b.time_ms < since_ms then
            start := b.next;
        else
            high := b.next - b.record_count;
        end if;
    end loop;
    select x.start_bytes into b from blocks x where x.stream = s.id and x.next > start order by x.next limit 1;
    return query
    select s.id, s.first, s.next, s.trimmed_ms,
        array_agg(p.next), array_agg(p.record_count), array_agg(p.time_ms), array_agg(p.payload)
    from (select * from blocks x where x.stream = s.id and x.next > start order by x.next limit 4096) p
    where p.start_bytes < b.start_bytes + bytes_max;
end $$;

create function has_kept(seen_era int8, seen_commits int8) returns bool language plpgsql stable as $$
declare
    h head := read_head();
begin
    return (h.era = seen_era and h.commits >= seen_commits)
        or exists(select from eras where id = seen_era and commits >= seen_commits);
end $$;

-- Writing -------------------------------------------------------------------------------------------------------------

create function commit_durably() returns void language plpgsql as $$
begin
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
end $$;

-- Wait until no other transaction writes, so that revisions are in the order of the commits. Return the head.
create function take_turn() returns head language plpgsql as $$
declare
    h head;
begin
    perform pg_advisory_xact_lock(2053336181, 'head'::regclass::int4), commit_durably();
    h := read_head();
    if h.server <> this_server() then
        insert into eras values (h.era, h.commits);
        update head set era = (random() * 4e18)::int8 + now_ms(), server = this_server()
        where commits = h.commits returning * into h;
    end if;
    return h;
end $$;

-- End the session of a client that has the turn, and has stopped in the middle of sending or receiving a message.
create function evict_frozen(seconds int8) returns void language plpgsql as $$
begin
    perform pg_terminate_backend(a.pid) from pg_locks l join pg_stat_activity a using (pid)
    where l.locktype = 'advisory' and l.granted and l.classid = 2053336181 and l.objid = 'head'::regclass
        and a.datname = current_database() and a.usename = current_user
        and a.state = 'active' and a.wait_event_type = 'Client' and a.query not ilike 'copy %'
        and a.state_change < clock_timestamp() - seconds * interval '1 s';
end $$;

-- Return the outcome of a write that has been decided before, or null. An empty outcome means: not applied.
create function earlier_outcome(session int8, write_serial int8) returns int8[] language plpgsql as $$
begin
    return (
        select case when serial = write_serial then outcome else '{}' end from sessions
        where id = session and serial >= write_serial order by serial desc limit 1
    );
end $$;

create function remember(session int8, write_serial int8, write_outcome int8[]) returns void language plpgsql as $$
begin
    delete from sessions
    where id = session and serial = (select serial from sessions where id = session order by serial desc limit 1);
    insert into sessions values (session, write_serial, write_outcome, now_ms() / 86400000);
end $$;

create function end_turn(change_count int8, outcome int8[]) returns reply language plpgsql as $$
declare
    r reply;
begin
    update head set revision = revision + change_count, commits = commits + 1
    where commits = (select max(commits) from head)
    returning era, commits, revision, outcome into r;
    perform pg_notify(current_schema(), '');
    return r;
end $$;

create function delete_keys(h head, places tid[]) returns int8 language plpgsql as $$
begin
    with gone as (
        delete from keys k using unnest(places) with ordinality p (place, number) where k.ctid = p.place
        returning p.number, k.start || k.rest as key, k.value
    )
    insert into changes select h.revision + number, key, null, value from gone;
    return cardinality(places);
end $$;

create function open_stream(stream_name bytea) returns streams language plpgsql as $$
declare
    s streams;
begin
    select * into s from streams where name = stream_name;
    if not found then  -- an id from the clock is not given out again by an older copy of the database
        update head set last_stream = greatest(last_stream + 1, now_ms())
        where commits = (select max(commits) from head) returning last_stream into s.id;
        insert into streams (name, id) values (stream_name, s.id) returning * into s;
    end if;
    return s;
end $$;

create function discard_blocks(stream_id int8, last_next int8) returns void language plpgsql as $$
begin
    insert into garbage values (stream_id, last_next) on conflict (stream) do update set upto = excluded.upto;
end $$;

-- Remove the records below an offset, and those that the retention no longer keeps, as a cluster does.
create function retain(stream_name bytea, below int8) returns streams language plpgsql as $$
declare
    s streams;
    kept record;
    consumed int8;
    old_ms int8 := -1;
begin
    select * into s from streams where name = stream_name;
    below := greatest(below, s.first);
    consumed := s.next;
    if s.until_consumed then
        consumed := least(s.next, (select coalesce(min(h.consumed), 0) from holds h where h.stream = s.id));
    end if;
    if s.max_age_ms > 0 then
        old_ms := now_ms() - s.max_age_ms;
    end if;
    if s.until_consumed and s.max_age_ms = 0 and s.max_bytes = 0 then
        below := greatest(below, consumed);
    end if;
    select next, record_count, time_ms, start_bytes into kept from blocks
    where stream = s.id and next > below and not (
        next <= consumed
        and (time_ms <= old_ms or (s.max_bytes > 0 and s.next_bytes - start_bytes > s.max_bytes and next < s.next))
    )
    order by next limit 1;
    below := greatest(below, coalesce(kept.next - kept.record_count, s.next));
    if below > s.first then
        perform discard_blocks(s.id, below);
    end if;
    update streams set
        first = below,
        first_bytes = coalesce(kept.start_bytes, next_bytes),
        trimmed_ms = coalesce((
            select time_ms from blocks b where b.stream = s.id and b.next > s.first and b.next <= below
            order by b.next desc limit 1
        ), trimmed_ms),
        expires_ms = case when max_age_ms > 0 and kept.next <= consumed then kept.time_ms + max_age_ms end
    where name = stream_name returning * into s;
    return s;
end $$;

-- Whether the rows that `load` has returned at this revision are still the same. See `batches.Reads`.
create function is_unchanged(
    since int8, read_keys bytea[], key_commits int8[], lows bytea[], highs bytea[], lease_ids int8[], revoked int8[],
    names bytea[], ids int8[], nexts int8[]
) returns bool language plpgsql as $$
begin
    if exists(
        select from unnest(read_keys, key_commits) r (key, touched)
        where r.touched is distinct from
            (select k.touched from keys k where k.start = start_of(r.key) and k.digest = digest_of(r.key))
    ) then
        return false;
    end if;
    return cardinality(lows) + cardinality(lease_ids) + cardinality(names) = 0 or (
        (select pruned <= since from upkeep where id = 1)
        and not exists(
            select from unnest(lows, highs) r (low, high) join changes c on c.key >= r.low and c.key < r.high
            where c.revision > since
        )
        and (select count(*) from leases where id = any(lease_ids)) = cardinality(lease_ids)
        and not exists(select from keys where lease = any(revoked) and revision > since)
        and not exists(
            select from unnest(names, ids, nexts) r (name, id, next) left join streams s using (name)
            where coalesce(s.id, 0) <> r.id or coalesce(s.next, 0) <> r.next
        )
    );
end $$;

-- See `batches.KeyWrites`.
create function write_keys(
    h head, changed bytea[], new_values bytea[], earlier_values bytea[], are_first int8[], births int8[],
    key_leases int8[], key_ttls int8[], key_expiries int8[], deleted bytea[], renewed bytea[], renewed_ttls int8[],
    granted int8[], granted_ttls int8[], ended int8[]
) returns void language plpgsql as $$
declare
    now int8 := now_ms() + 1;
begin
    if cardinality(changed) > 0 then
        insert into changes
        select h.revision + c.number, c.key, c.value, case when c.is_first = 0 then c.earlier else (
            select k.value from keys k where k.start = start_of(c.key) and k.digest = digest_of(c.key)
        ) end
        from unnest(changed, new_values, earlier_values, are_first)
            with ordinality c (key, value, earlier, is_first, number);
        if cardinality(deleted) > 0 then
            delete from keys k using unnest(deleted) d where k.start = start_of(d) and k.digest = digest_of(d);
        end if;
        insert into keys
        select start_of(c.key), digest_of(c.key), rest_of(c.key), c.value, h.revision + c.number, h.revision + c.birth,
            h.commits + 1, c.lease, c.ttl_ms, coalesce(c.expires_ms, now + c.ttl_ms)
        from unnest(changed, new_values, births, key_leases, key_ttls, key_expiries)
            with ordinality c (key, value, birth, lease, ttl_ms, expires_ms, number)
        where c.birth is not null
        on conflict (start, digest) do update set value = excluded.value, revision = excluded.revision,
            touched = excluded.touched, lease = excluded.lease, ttl_ms = excluded.ttl_ms,
            expires_ms = excluded.expires_ms;
    end if;
    if cardinality(renewed) > 0 then
        update keys k set touched = h.commits + 1, ttl_ms = r.ttl_ms, expires_ms = now + r.ttl_ms
        from unnest(renewed, renewed_ttls) r (key, ttl_ms)
        where k.start = start_of(r.key) and k.digest = digest_of(r.key);
    end if;
    if cardinality(granted) + cardinality(ended) > 0 then
        delete from leases where id = any(ended);
        insert into leases select g.id, g.ttl_ms, now + g.ttl_ms from unnest(granted, granted_ttls) g (id, ttl_ms)
        on conflict do nothing;
    end if;
end $$;

-- See `batches.StreamWrites`. Return the offset at which the new records of each of `names` begin.
create function write_streams(
    names bytea[], added_records int8[], added_bytes int8[],
    block_streams int8[], block_nexts int8[], block_counts int8[], block_starts int8[], payloads bytea[],
    hold_names bytea[], hold_ids int8[], hold_groups bytea[], hold_parts int8[], hold_offsets int8[]
) returns int8[] language plpgsql as $$
declare
    olds streams[] := '{}';
    h record;
    now int8 := now_ms();
begin
    for i in 1 .. cardinality(names) loop
        olds[i] := open_stream(names[i]);
        update streams set next = next + added_records[i], next_bytes = next_bytes + added_bytes[i],
            last_ms = greatest(last_ms, now)
        where name = names[i];
    end loop;
    insert into blocks
    select (olds[b.stream]).id, (olds[b.stream]).next + b.next, b.count, greatest((olds[b.stream]).last_ms, now),
        (olds[b.stream]).next_bytes + b.start, b.payload
    from unnest(block_streams, block_nexts, block_counts, block_starts, payloads)
        b (stream, next, count, start, payload);
    for h in
        select x.*, (select t.id from streams t where t.name = x.name) as present_id
        from unnest(hold_names, hold_ids, hold_groups, hold_parts, hold_offsets)
            x (name, id, group_name, part, consumed)
    loop
        if h.id is null then
            delete from holds where stream = h.present_id and group_name = h.group_name;
        elsif h.id = h.present_id then
            insert into holds values (h.id, h.group_name, h.part, h.consumed)
            on conflict (stream, group_name, part) do update set consumed = excluded.consumed;
        end if;
    end loop;
    perform retain(name, 0) from streams
    where name = any(names || hold_names) and (until_consumed or max_age_ms > 0 or max_bytes > 0);
    return array(select o.next from unnest(olds) o);
end $$;

-- Apply a batch, if what it has read is unchanged. The outcome: the revision before it, and `write_streams`'s result.
create function write_batch(
    session int8, write_serial int8, is_repeat bool,
    read_era int8, read_commits int8, since int8, read_keys bytea[], key_commits int8[], lows bytea[], highs bytea[],
    lease_ids int8[], revoked int8[], read_names bytea[], read_ids int8[], read_nexts int8[],
    changed bytea[], new_values bytea[], earlier_values bytea[], are_first int8[], births int8[],
    key_leases int8[], key_ttls int8[], key_expiries int8[], deleted bytea[], renewed bytea[], renewed_ttls int8[],
    granted int8[], granted_ttls int8[], ended int8[],
    names bytea[], added_records int8[], added_bytes int8[],
    block_streams int8[], block_nexts int8[], block_counts int8[], block_starts int8[], payloads bytea[],
    hold_names bytea[], hold_ids int8[], hold_groups bytea[], hold_parts int8[], hold_offsets int8[]
) returns reply language plpgsql as $$
declare
    h head := take_turn();
    outcome int8[] := earlier_outcome(session, write_serial);
    is_valid bool := read_era is null or (read_era = h.era and read_commits = h.commits);
begin
    if outcome is not null then
        return (h.era, h.commits, h.revision, outcome);
    end if;
    if not is_valid and read_era = h.era then
        is_valid := is_unchanged(
            since, read_keys, key_commits, lows, highs, lease_ids, revoked, read_names, read_ids, read_nexts
        );
    end if;
    if not is_valid then
        if is_repeat then  -- the first copy may still be on its way
            perform remember(session, write_serial, '{}');
        end if;
        return (h.era, h.commits, h.revision, '{}'::int8[]);
    end if;
    perform write_keys(
        h, changed, new_values, earlier_values, are_first, births, key_leases, key_ttls, key_expiries, deleted,
        renewed, renewed_ttls, granted, granted_ttls, ended
    );
    outcome := array[h.revision];
    if cardinality(names) + cardinality(hold_names) > 0 then
        outcome := outcome || write_streams(
            names, added_records, added_bytes, block_streams, block_nexts, block_counts, block_starts, payloads,
            hold_names, hold_ids, hold_groups, hold_parts, hold_offsets
        );
    end if;
    perform remember(session, write_serial, outcome);
    return end_turn(cardinality(changed), outcome);
end $$;

-- The outcome: the number of keys.
create function delete_range(session int8, write_serial int8, is_repeat bool, low bytea, high bytea)
returns reply language plpgsql as $$
declare
    h head := take_turn();
    outcome int8[] := earlier_outcome(session, write_serial);
begin
    if outcome is not null then
        return (h.era, h.commits, h.revision, outcome);
    end if;
    outcome := array[delete_keys(h, array(select place from keys_between(low, high) order by start, rest))];
    perform remember(session, write_serial, outcome);
    return end_turn(outcome[1], outcome);
end $$;

-- Delete a stream, trim it if it has this id (0: any) and offset, or change its retention, where null keeps a value.
-- The outcome: the columns of list_streams after the name; for a deletion, those before it.
create function change_stream(
    session int8, write_serial int8, is_repeat bool, stream_name bytea, deletes bool,
    below int8, stream_id int8, new_age_ms int8, new_bytes int8, new_until_consumed bool
) returns reply language plpgsql as $$
declare
    h head := take_turn();
    outcome int8[] := earlier_outcome(session, write_serial);
    s streams;
begin
    if outcome is not null then
        return (h.era, h.commits, h.revision, outcome);
    end if;
    select * into s from streams where name = stream_name;
    if deletes and found then
        delete from streams where name = stream_name;
        delete from holds where stream = s.id;
        perform discard_blocks(s.id, s.next);
    elsif below <= s.next and stream_id in (0, s.id) then
        s := retain(stream_name, below);
    elsif below is null and not deletes then
        perform open_stream(stream_name);
        update streams set max_age_ms = coalesce(new_age_ms, max_age_ms), max_bytes = coalesce(new_bytes, max_bytes),
            until_consumed = coalesce(new_until_consumed, until_consumed)
        where name = stream_name;
        s := retain(stream_name, 0);
    end if;
    outcome := array[
        s.id, s.first, s.next, s.next_bytes - s.first_bytes, s.max_age_ms, s.max_bytes, s.until_consumed::int4
    ];
    perform remember(session, write_serial, outcome);
    return end_turn(0, outcome);
end $$;

-- Return the leases that have not expired, with their ttl restarted. This needs no turn.
create function renew_leases(ids int8[]) returns setof int8 language plpgsql as $$
begin
    perform commit_durably();
    return query
    update leases set expires_ms = now_ms() + 1 + ttl_ms where id = any(ids) and expires_ms > now_ms() returning id;
end $$;

-- Upkeep --------------------------------------------------------------------------------------------------------------

-- expire_between() and tidy() work in slices of a few megabytes, where each row counts as 1,024 bytes more.

-- Remove a slice of the leases, keys and records that expired in this period. Return whether more may be left.
create function expire_between(from_ms int8, due_ms int8) returns bool language plpgsql as $$
declare
    h head := take_turn();
    r record;
    places tid[] := '{}';
    room int8 := 2 << 20;
    whole constant int8 := room;
begin
    if not exists(select from read_state(from_ms) s where s.due_ms <= expire_between.due_ms) then
        return false;
    end if;
    due_ms := greatest(due_ms, now_ms());  -- the clients that wait to do the same will then need no commit
    for r in
        select l.id, k.places, k.size_bytes from leases l, lateral (
            select array_agg(ctid) as places, coalesce(sum(1024 + length(value)), 0) as size_bytes
            from keys where lease = l.id
        ) k
        where l.expires_ms between from_ms and due_ms order by l.expires_ms
    loop
        delete from leases where id = r.id and expires_ms <= due_ms;  -- a renewal may have been under way
        continue when not found;
        places := places || r.places;
        room := room - 1024 - r.size_bytes;
        exit when room <= 0;
    end loop;
    for r in select ctid, length(value) from keys where expires_ms between from_ms and due_ms order by expires_ms loop
        exit when room <= 0;
        places := places || r.ctid;
        room := room - 1024 - r.length;
    end loop;
    perform retain(name, 0) from streams where expires_ms between from_ms and due_ms;
    if found or room < whole then
        perform end_turn(delete_keys(h, places), null);
        perform share_commit(0);
    end if;
    return room <= 0;
end $$;

create function expire(due_ms int8) returns bool language plpgsql as $$
begin
    return expire_between(0, due_ms);
end $$;

-- Delete a stream's oldest blocks up to an offset while there is room, and return the room that is left.
create function delete_blocks(stream_id int8, upto int8, room int8) returns int8 language plpgsql as $$
declare
    b record;
    places tid[] := '{}';
begin
    for b in select ctid, length(payload) from blocks where stream = stream_id and next <= upto order by next loop
        places := places || b.ctid;
        room := room - 1024 - b.length;
        exit when room <= 0;
    end loop;
    delete from blocks where ctid = any(places);
    return room;
end $$;

-- Delete a slice of the old changes, sessions and garbage, unless another client does. Return whether more is left.
create function tidy(changes_max int8, bytes_max int8, pause_ms int8) returns bool language plpgsql as $$
declare
    latest int8 := (read_head()).revision;
    u upkeep;
    c record;
    cut int8;
    places tid[] := '{}';
    room int8 := 8 << 20;
begin
    select * into u from upkeep where id = 1 and due_ms <= now_ms() for update skip locked;
    if not found then
        return false;
    end if;
    cut := greatest(u.pruned, latest - changes_max);
    if latest > u.tidied and pg_table_size('changes') > bytes_max then
        cut := greatest(cut, (
            select revision from (
                select revision, sum(size_of(key, value, previous))
                    over (order by revision desc rows unbounded preceding) as newer_bytes
                from changes where revision > cut
            ) sizes where newer_bytes > bytes_max limit 1
        ));
    end if;
    for c in select ctid, size_of(key, value, previous) from changes where revision <= cut order by revision loop
        places := places || c.ctid;
        room := room - 1024 - c.size_of;
        exit when room <= 0;
    end loop;
    delete from changes where ctid = any(places);
    for c in select * from garbage order by stream loop
        exit when room <= 0;
        room := delete_blocks(c.stream, c.upto, room);
        delete from garbage g where g.stream = c.stream and g.upto = c.upto and room > 0;
    end loop;
    delete from inbox where posted_ms < (select now_ms() - 60000);
    delete from sessions where day < (select now_ms() / 86400000 - 1);
    update upkeep set pruned = cut, tidied = latest, due_ms = case when room > 0 then now_ms() + pause_ms else 0 end
    where id = 1;
    return room <= 0;
end $$;

-- Record that a client has seen writes which the server lacks. Revisions then jump far beyond those that it may have
-- given out, so that no fencing token repeats and no watch goes on.
create function note_loss(seen_revision int8) returns reply language plpgsql as $$
declare
    h head := take_turn();
begin
    if h.revision < seen_revision + 500000000 then
        update head set revision = seen_revision + 1000000000, went_back_ms = now_ms()
        where commits = h.commits returning * into h;
        update upkeep set pruned = h.revision where id = 1;
    end if;
    return end_turn(0, null);
end $$;

-- Tie the functions to their schema, again after it is renamed. Their plans are kept while the tables grow, and so must
-- not depend on the tables' sizes. The functions that are left out get these settings from their callers.
create function configure_functions(schema_name name) returns void language plpgsql as $$
declare
    f regprocedure;
begin
    for f in
        select p.oid from pg_proc p join pg_language l on l.oid = p.prolang
        where p.pronamespace = (select oid from pg_namespace where nspname = schema_name) and l.lanname = 'plpgsql'
            and p.proname not in (
                'read_head', 'commit_durably', 'earlier_outcome', 'remember', 'end_turn', 'delete_keys', 'open_stream',
                'discard_blocks', 'delete_blocks', 'is_unchanged', 'write_keys', 'write_streams', 'configure_functions',
                'apply_batch', 'apply_posted', 'share_commit'
            )
    loop
        execute format(
            'alter function %s set search_path = %I, pg_temp set lock_timeout = 3000 set jit = off '
            'set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off '
            'set enable_sort = off set enable_hashjoin = off set enable_mergejoin = off',
            f, schema_name
        );
    end loop;
end $$;
