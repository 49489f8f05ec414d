SET statement_timeout = 0;
SET lock_timeout = 0;
SET idle_in_transaction_session_timeout = 0;
SET client_encoding = 'UTF8';
SET standard_conforming_strings = on;
SELECT pg_catalog.set_config('search_path', '', false);
SET check_function_bodies = false;
SET xmloption = content;
SET client_min_messages = warning;
SET row_security = off;
CREATE SCHEMA zcluster_sample;
CREATE TYPE zcluster_sample.batch AS (
	session bigint,
	write_serial bigint,
	is_repeat boolean,
	read_era bigint,
	read_commits bigint,
	since bigint,
	read_keys bytea[],
	key_commits bigint[],
	lows bytea[],
	highs bytea[],
	lease_ids bigint[],
	revoked bigint[],
	read_names bytea[],
	read_ids bigint[],
	read_nexts bigint[],
	changed bytea[],
	new_values bytea[],
	earlier_values bytea[],
	are_first bigint[],
	births bigint[],
	key_leases bigint[],
	key_ttls bigint[],
	key_expiries bigint[],
	deleted bytea[],
	renewed bytea[],
	renewed_ttls bigint[],
	granted bigint[],
	granted_ttls bigint[],
	ended bigint[],
	names bytea[],
	added_records bigint[],
	added_bytes bigint[],
	block_streams bigint[],
	block_nexts bigint[],
	block_counts bigint[],
	block_starts bigint[],
	payloads bytea[],
	hold_names bytea[],
	hold_ids bigint[],
	hold_groups bytea[],
	hold_parts bigint[],
	hold_offsets bigint[]
);
CREATE TYPE zcluster_sample.reply AS (
	era bigint,
	commits bigint,
	revision bigint,
	outcome bigint[]
);
CREATE FUNCTION zcluster_sample.apply_batch(b zcluster_sample.batch) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    AS $$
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
CREATE FUNCTION zcluster_sample.apply_posted() RETURNS boolean
    LANGUAGE plpgsql
    AS $$
declare
    recent_ms int8 := now_ms() - 3000;
    posted record;
begin
    for posted in delete from inbox where posted_ms > recent_ms returning batch loop
        perform apply_batch(posted.batch);
    end loop;
    return found;
end $$;
CREATE FUNCTION zcluster_sample.change_stream(session bigint, write_serial bigint, is_repeat boolean, stream_name bytea, deletes boolean, below bigint, stream_id bigint, new_age_ms bigint, new_bytes bigint, new_until_consumed boolean) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.collect_outbox(session bigint, write_serial bigint, is_repeat boolean) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
declare
    h head := take_turn();
    outcome int8[] := earlier_outcome(session, write_serial);
    r record;
    moved int8 := 0;
    key bytea;
    room int8 := 1 << 20;
begin
    if outcome is not null then
        return (h.era, h.commits, h.revision, outcome);
    end if;
    for r in select ctid, value from outbox order by added, backend, number loop
        moved := moved + 1;
        key := outbox_key(h.revision + moved);
        delete from outbox where ctid = r.ctid;
        insert into keys values (key, '', '', r.value, h.revision + moved, h.revision + moved, h.commits + 1);
        insert into changes values (h.revision + moved, key, r.value);
        room := room - 1024 - length(r.value);
        exit when room <= 0;
    end loop;
    outcome := array[moved, (room <= 0)::int4];
    perform remember(session, write_serial, outcome);
    return end_turn(moved, outcome);
end $$;
CREATE FUNCTION zcluster_sample.commit_durably() RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    if current_setting('synchronous_commit') = 'off' then
        perform set_config('synchronous_commit', 'on', true);
    end if;
end $$;
CREATE FUNCTION zcluster_sample.configure_functions(schema_name name) RETURNS void
    LANGUAGE plpgsql
    AS $$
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
CREATE FUNCTION zcluster_sample.count_keys(low bytea, high bytea) RETURNS bigint
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return (select count(*) from keys_between(low, high));
end $$;
CREATE FUNCTION zcluster_sample.count_keys_due(low bytea, high bytea) RETURNS TABLE(count bigint, due_ms bigint)
    LANGUAGE plpgsql STABLE ROWS 1
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return query select count(*), min(k.due_ms) from expiring_keys_between(low, high) k;
end $$;
CREATE FUNCTION zcluster_sample.delete_blocks(stream_id bigint, upto bigint, room bigint) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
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
SET default_tablespace = '';
SET default_table_access_method = heap;
CREATE TABLE zcluster_sample.head (
    commits bigint DEFAULT 0 NOT NULL,
    version integer DEFAULT 1 NOT NULL,
    revision bigint DEFAULT 0 NOT NULL,
    last_stream bigint DEFAULT 0 NOT NULL,
    era bigint DEFAULT 0 NOT NULL,
    server text DEFAULT ''::text NOT NULL,
    went_back_ms bigint
)
WITH (vacuum_truncate=off);
CREATE FUNCTION zcluster_sample.delete_keys(h zcluster_sample.head, places tid[]) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
begin
    with gone as (
        delete from keys k using unnest(places) with ordinality p (place, number) where k.ctid = p.place
        returning p.number, k.start || k.rest as key, k.value
    )
    insert into changes select h.revision + number, key, null, value from gone;
    return cardinality(places);
end $$;
CREATE FUNCTION zcluster_sample.delete_range(session bigint, write_serial bigint, is_repeat boolean, low bytea, high bytea) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.digest_of(key bytea) RETURNS bytea
    LANGUAGE sql IMMUTABLE
    AS $$ select case when length(key) > 2000 then sha256(key) else ''::bytea end $$;
CREATE FUNCTION zcluster_sample.discard_blocks(stream_id bigint, last_next bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    insert into garbage values (stream_id, last_next) on conflict (stream) do update set upto = excluded.upto;
end $$;
CREATE FUNCTION zcluster_sample.earlier_outcome(session bigint, write_serial bigint) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
begin
    return (
        select case when serial = write_serial then outcome else '{}' end from sessions
        where id = session and serial >= write_serial order by serial desc limit 1
    );
end $$;
CREATE FUNCTION zcluster_sample.end_turn(change_count bigint, outcome bigint[]) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    AS $$
declare
    r reply;
begin
    update head set revision = revision + change_count, commits = commits + 1
    where commits = (select max(commits) from head)
    returning era, commits, revision, outcome into r;
    perform pg_notify(current_schema(), '');
    return r;
end $$;
CREATE FUNCTION zcluster_sample.evict_frozen(seconds bigint) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    perform pg_terminate_backend(a.pid) from pg_locks l join pg_stat_activity a using (pid)
    where l.locktype = 'advisory' and l.granted and l.classid = 2053336181 and l.objid = 'head'::regclass
        and a.datname = current_database() and a.usename = current_user
        and a.state = 'active' and a.wait_event_type = 'Client' and a.query not ilike 'copy %'
        and a.state_change < clock_timestamp() - seconds * interval '1 s';
end $$;
CREATE FUNCTION zcluster_sample.expire(due_ms bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return expire_between(0, due_ms);
end $$;
CREATE FUNCTION zcluster_sample.expire_between(from_ms bigint, due_ms bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.expiring_keys_between(low bytea, high bytea) RETURNS TABLE(start bytea, rest bytea, value bytea, created bigint, revision bigint, due_ms bigint)
    LANGUAGE sql STABLE
    AS $$
    select k.start, k.rest, k.value, k.created, k.revision,
        case when k.lease is null then k.expires_ms else (select l.expires_ms from leases l where l.id = k.lease) end
    from keys k
    where k.start between start_of(low) and start_of(high) and k.start || k.rest >= low and k.start || k.rest < high
$$;
CREATE FUNCTION zcluster_sample.has_kept(seen_era bigint, seen_commits bigint) RETURNS boolean
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
declare
    h head := read_head();
begin
    return (h.era = seen_era and h.commits >= seen_commits)
        or exists(select from eras where id = seen_era and commits >= seen_commits);
end $$;
CREATE FUNCTION zcluster_sample.is_outbox_empty() RETURNS boolean
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return (select min(added) from outbox) is null;
end $$;
CREATE FUNCTION zcluster_sample.is_unchanged(since bigint, read_keys bytea[], key_commits bigint[], lows bytea[], highs bytea[], lease_ids bigint[], revoked bigint[], names bytea[], ids bigint[], nexts bigint[]) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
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
CREATE FUNCTION zcluster_sample.keys_between(low bytea, high bytea) RETURNS TABLE(place tid, start bytea, rest bytea, value bytea, created bigint, revision bigint)
    LANGUAGE sql STABLE
    AS $$
    select k.ctid, k.start, k.rest, k.value, k.created, k.revision from keys k
    where k.start between start_of(low) and start_of(high) and k.start || k.rest >= low and k.start || k.rest < high
$$;
CREATE FUNCTION zcluster_sample.list_changes(since bigint, most bigint, prefixes bytea[], with_previous boolean, bytes_max bigint) RETURNS TABLE(revision bigint, key bytea, value bytea, previous bytea, total_bytes bigint)
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.list_keys(low bytea, high bytea, most bigint) RETURNS TABLE(key bytea, value bytea, created bigint, revision bigint)
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return query
    select k.start || k.rest, k.value, k.created, k.revision from keys_between(low, high) k
    order by k.start, k.rest limit most;
end $$;
CREATE FUNCTION zcluster_sample.list_keys_due(low bytea, high bytea, most bigint) RETURNS TABLE(key bytea, value bytea, created bigint, revision bigint, due_ms bigint)
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return query
    select k.start || k.rest, k.value, k.created, k.revision, k.due_ms from expiring_keys_between(low, high) k
    order by k.start, k.rest limit most;
end $$;
CREATE FUNCTION zcluster_sample.list_streams(names bytea[]) RETURNS TABLE(name bytea, id bigint, first bigint, next bigint, size_bytes bigint, max_age_ms bigint, max_bytes bigint, until_consumed boolean)
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return query
    select s.name, s.id, s.first, s.next, s.next_bytes - s.first_bytes, s.max_age_ms, s.max_bytes, s.until_consumed
    from unnest(coalesce(names, array(select a.name from streams a order by a.name))) n join streams s on s.name = n;
end $$;
CREATE FUNCTION zcluster_sample.load(wanted bytea[], lows bytea[], highs bytea[], limits bigint[], lease_ids bigint[], revoked bigint[], names bytea[]) RETURNS TABLE(key bytea, value bytea, revision bigint, touched bigint, lease bigint, ttl_ms bigint, expires_ms bigint, stream bytea, stream_id bigint, next bigint)
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.note_loss(seen_revision bigint) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.now_ms() RETURNS bigint
    LANGUAGE sql
    AS $$ select (date_part('epoch', clock_timestamp()) * 1000)::int8 $$;
CREATE FUNCTION zcluster_sample.offer_batch(pause_ms bigint, own zcluster_sample.batch) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    if pg_try_advisory_xact_lock(2053336181, 'head'::regclass::int4) then
        return write_group(pause_ms, own);
    end if;
    own.is_repeat := true;
    insert into inbox values (own.session, own.write_serial, now_ms(), own);
    set local synchronous_commit = off;
    return null;
end $$;
CREATE TABLE zcluster_sample.streams (
    name bytea NOT NULL,
    id bigint NOT NULL,
    first bigint DEFAULT 0 NOT NULL,
    next bigint DEFAULT 0 NOT NULL,
    first_bytes bigint DEFAULT 0 NOT NULL,
    next_bytes bigint DEFAULT 0 NOT NULL,
    last_ms bigint DEFAULT 0 NOT NULL,
    trimmed_ms bigint DEFAULT '-1'::integer NOT NULL,
    max_age_ms bigint DEFAULT 0 NOT NULL,
    max_bytes bigint DEFAULT 0 NOT NULL,
    until_consumed boolean DEFAULT false NOT NULL,
    expires_ms bigint
)
WITH (fillfactor='50');
CREATE FUNCTION zcluster_sample.open_stream(stream_name bytea) RETURNS zcluster_sample.streams
    LANGUAGE plpgsql
    AS $$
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
CREATE FUNCTION zcluster_sample.outbox_key(revision bigint) RETURNS bytea
    LANGUAGE sql STABLE
    AS $$ select convert_to('zcluster/job-outbox/' || lpad(to_hex(revision), 16, '0'), 'UTF8') $$;
CREATE FUNCTION zcluster_sample.read_blocks(stream_name bytea, start bigint, since_ms bigint, bytes_max bigint) RETURNS TABLE(id bigint, first bigint, next bigint, trimmed_ms bigint, nexts bigint[], counts bigint[], times bigint[], payloads bytea[])
    LANGUAGE plpgsql STABLE ROWS 1
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.read_head() RETURNS zcluster_sample.head
    LANGUAGE plpgsql STABLE
    AS $$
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
CREATE FUNCTION zcluster_sample.read_state(from_ms bigint) RETURNS TABLE(era bigint, commits bigint, revision bigint, pruned bigint, now_ms bigint, due_ms bigint)
    LANGUAGE plpgsql STABLE ROWS 1
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.remember(session bigint, write_serial bigint, write_outcome bigint[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    delete from sessions
    where id = session and serial = (select serial from sessions where id = session order by serial desc limit 1);
    insert into sessions values (session, write_serial, write_outcome, now_ms() / 86400000);
end $$;
CREATE FUNCTION zcluster_sample.renew_leases(ids bigint[]) RETURNS SETOF bigint
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    perform commit_durably();
    return query
    update leases set expires_ms = now_ms() + 1 + ttl_ms where id = any(ids) and expires_ms > now_ms() returning id;
end $$;
CREATE FUNCTION zcluster_sample.rest_of(key bytea) RETURNS bytea
    LANGUAGE sql IMMUTABLE
    AS $$ select substr(key, 2001) $$;
CREATE FUNCTION zcluster_sample.retain(stream_name bytea, below bigint) RETURNS zcluster_sample.streams
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.share_commit(pause_ms bigint) RETURNS void
    LANGUAGE plpgsql
    AS $$
begin
    perform apply_posted();
    for i in 1 .. 5 loop
        exit when pause_ms = 0;
        perform pg_sleep(pause_ms / 1000.0);
        exit when not apply_posted();
    end loop;
exception when others then  -- the copies stay, and each owner meets its own error
end $$;
CREATE FUNCTION zcluster_sample.size_of(key bytea, value bytea, previous bytea) RETURNS integer
    LANGUAGE sql IMMUTABLE
    AS $$ select length(key) + coalesce(length(value), 0) + coalesce(length(previous), 0) $$;
CREATE FUNCTION zcluster_sample.start_of(key bytea) RETURNS bytea
    LANGUAGE sql IMMUTABLE
    AS $$ select substr(key, 1, 2000) $$;
CREATE FUNCTION zcluster_sample.state() RETURNS TABLE(era bigint, commits bigint, revision bigint, pruned bigint, now_ms bigint, due_ms bigint)
    LANGUAGE plpgsql STABLE ROWS 1
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
declare
    h head := read_head();
begin
    return query
    select h.era, h.commits, h.revision, (select u.pruned from upkeep u where u.id = 1), now_ms(), least(
        (select min(expires_ms) from keys), (select min(expires_ms) from leases), (select min(expires_ms) from streams)
    );
end $$;
CREATE FUNCTION zcluster_sample.stream_due(stream_name bytea) RETURNS bigint
    LANGUAGE plpgsql STABLE
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    return (select expires_ms from streams where name = stream_name);
end $$;
CREATE FUNCTION zcluster_sample.take_long_turn() RETURNS void
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    begin
        set local lock_timeout = 1000;
        perform pg_advisory_xact_lock(2053336181, 'upkeep'::regclass::int4);
    exception when lock_not_available then
    end;
    perform take_turn();
end $$;
CREATE FUNCTION zcluster_sample.take_turn() RETURNS zcluster_sample.head
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.this_server() RETURNS text
    LANGUAGE sql STABLE
    AS $$
    select format('%s %s', (date_part('epoch', pg_postmaster_start_time()) * 1e6)::int8, pg_relation_filepath('head'))
$$;
CREATE FUNCTION zcluster_sample.tidy(changes_max bigint, bytes_max bigint, pause_ms bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.withdraw_batch(own_session bigint, write_serial bigint) RETURNS boolean
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
begin
    set local synchronous_commit = off;
    delete from inbox where session = own_session and serial = write_serial;
    return found;
end $$;
CREATE FUNCTION zcluster_sample.write_batch(session bigint, write_serial bigint, is_repeat boolean, read_era bigint, read_commits bigint, since bigint, read_keys bytea[], key_commits bigint[], lows bytea[], highs bytea[], lease_ids bigint[], revoked bigint[], read_names bytea[], read_ids bigint[], read_nexts bigint[], changed bytea[], new_values bytea[], earlier_values bytea[], are_first bigint[], births bigint[], key_leases bigint[], key_ttls bigint[], key_expiries bigint[], deleted bytea[], renewed bytea[], renewed_ttls bigint[], granted bigint[], granted_ttls bigint[], ended bigint[], names bytea[], added_records bigint[], added_bytes bigint[], block_streams bigint[], block_nexts bigint[], block_counts bigint[], block_starts bigint[], payloads bytea[], hold_names bytea[], hold_ids bigint[], hold_groups bytea[], hold_parts bigint[], hold_offsets bigint[]) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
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
CREATE FUNCTION zcluster_sample.write_group(pause_ms bigint, own zcluster_sample.batch) RETURNS zcluster_sample.reply
    LANGUAGE plpgsql
    SET search_path TO 'zcluster_sample', 'pg_temp'
    SET lock_timeout TO '3000'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_sort TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
declare
    r reply := apply_batch(own);
begin
    if pg_current_xact_id_if_assigned() is not null then
        perform share_commit(pause_ms);
    end if;
    return r;
end $$;
CREATE FUNCTION zcluster_sample.write_keys(h zcluster_sample.head, changed bytea[], new_values bytea[], earlier_values bytea[], are_first bigint[], births bigint[], key_leases bigint[], key_ttls bigint[], key_expiries bigint[], deleted bytea[], renewed bytea[], renewed_ttls bigint[], granted bigint[], granted_ttls bigint[], ended bigint[]) RETURNS void
    LANGUAGE plpgsql
    AS $$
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
CREATE FUNCTION zcluster_sample.write_streams(names bytea[], added_records bigint[], added_bytes bigint[], block_streams bigint[], block_nexts bigint[], block_counts bigint[], block_starts bigint[], payloads bytea[], hold_names bytea[], hold_ids bigint[], hold_groups bytea[], hold_parts bigint[], hold_offsets bigint[]) RETURNS bigint[]
    LANGUAGE plpgsql
    AS $$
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
CREATE TABLE zcluster_sample.blocks (
    stream bigint NOT NULL,
    next bigint NOT NULL,
    record_count bigint NOT NULL,
    time_ms bigint NOT NULL,
    start_bytes bigint NOT NULL,
    payload bytea NOT NULL
);
CREATE TABLE zcluster_sample.changes (
    revision bigint NOT NULL,
    key bytea NOT NULL,
    value bytea,
    previous bytea
)
WITH (autovacuum_vacuum_scale_factor='0.05');
CREATE TABLE zcluster_sample.eras (
    id bigint NOT NULL,
    commits bigint NOT NULL
);
CREATE TABLE zcluster_sample.garbage (
    stream bigint NOT NULL,
    upto bigint NOT NULL
);
CREATE TABLE zcluster_sample.holds (
    stream bigint NOT NULL,
    group_name bytea NOT NULL,
    part bigint NOT NULL,
    consumed bigint NOT NULL
)
WITH (fillfactor='50');
CREATE UNLOGGED TABLE zcluster_sample.inbox (
    session bigint NOT NULL,
    serial bigint NOT NULL,
    posted_ms bigint NOT NULL,
    batch zcluster_sample.batch NOT NULL
)
WITH (vacuum_truncate=off);
ALTER TABLE ONLY zcluster_sample.inbox ALTER COLUMN batch SET STORAGE EXTERNAL;
CREATE TABLE zcluster_sample.keys (
    start bytea NOT NULL,
    digest bytea NOT NULL,
    rest bytea NOT NULL,
    value bytea NOT NULL,
    revision bigint NOT NULL,
    created bigint NOT NULL,
    touched bigint NOT NULL,
    lease bigint,
    ttl_ms bigint,
    expires_ms bigint
)
WITH (fillfactor='80', autovacuum_vacuum_scale_factor='0.05');
CREATE TABLE zcluster_sample.leases (
    id bigint NOT NULL,
    ttl_ms bigint NOT NULL,
    expires_ms bigint NOT NULL
);
CREATE TABLE zcluster_sample.origins (
    id bigint NOT NULL
);
CREATE TABLE zcluster_sample.outbox (
    added timestamp with time zone DEFAULT statement_timestamp() NOT NULL,
    backend integer DEFAULT pg_backend_pid() NOT NULL,
    number bigint NOT NULL,
    value bytea NOT NULL
)
WITH (vacuum_truncate=off);
CREATE TABLE zcluster_sample.sessions (
    id bigint NOT NULL,
    serial bigint NOT NULL,
    outcome bigint[] NOT NULL,
    day bigint NOT NULL
)
WITH (vacuum_truncate=off);
CREATE TABLE zcluster_sample.upkeep (
    id integer DEFAULT 1 NOT NULL,
    pruned bigint DEFAULT 0 NOT NULL,
    tidied bigint DEFAULT 0 NOT NULL,
    due_ms bigint DEFAULT 0 NOT NULL,
    CONSTRAINT upkeep_id_check CHECK ((id = 1))
);
INSERT INTO zcluster_sample.blocks VALUES (1798690819661, 3, 3, 1798690819666, 0, '\x9293a3616461c0a365766593c40130c40131c40132');
INSERT INTO zcluster_sample.blocks VALUES (1798690819661, 4, 1, 1798690819670, 45, '\x92c091c40133');
INSERT INTO zcluster_sample.blocks VALUES (1798690819736, 1, 1, 1798690819745, 0, '\x92c091c439990000cf01219a1da7eea04ea3616464c41480059509000000000000004b0185947d9486942e9200c4087114576f375c07a3cef4dbdf2102c0');
INSERT INTO zcluster_sample.blocks VALUES (1798690819736, 2, 1, 1798690819755, 86, '\x92c091c439990000cf01219a1da7eea04fa3616464c41480059509000000000000004b0285947d9486942e9201c40873682e914099c279cef4dbdf2102c0');
INSERT INTO zcluster_sample.changes VALUES (1, '\x6772c3b6c39f652f00', '\x000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f202122232425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f404142434445464748494a4b4c4d4e4f505152535455565758595a5b5c5d5e5f606162636465666768696a6b6c6d6e6f707172737475767778797a7b7c7d7e7f808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9fa0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebfc0c1c2c3c4c5c6c7c8c9cacbcccdcecfd0d1d2d3d4d5d6d7d8d9dadbdcdddedfe0e1e2e3e4e5e6e7e8e9eaebecedeeeff0f1f2f3f4f5f6f7f8f9fafbfcfdfeff', NULL);
INSERT INTO zcluster_sample.changes VALUES (2, '\x6c6f6e672f6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b', '\x', NULL);
INSERT INTO zcluster_sample.changes VALUES (3, '\x73657373696f6e', '\x616461', NULL);
INSERT INTO zcluster_sample.changes VALUES (4, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f73657474696e6773', '\x7b2273747265616d5f6964223a313739383639303831393636312c2267656e65726174696f6e223a323032333238363136313137373630303236362c22706172746974696f6e73223a312c227374617274223a302c22646f6e65223a307d', NULL);
INSERT INTO zcluster_sample.changes VALUES (5, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f6d656d6265722f32333237333431313134313438373232383937', '\x7b226e616d65223a22706f7374677265735f73616d706c652e70792028706964203233363129222c227265717565737473223a302c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d', NULL);
INSERT INTO zcluster_sample.changes VALUES (6, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f6a6f696e6564', '\x32333237333431313134313438373232383937', NULL);
INSERT INTO zcluster_sample.changes VALUES (7, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f686f6c6465722f30', '\x7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d', NULL);
INSERT INTO zcluster_sample.changes VALUES (8, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f706f736974696f6e2f30', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a302c2268656c64223a747275652c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d7d', NULL);
INSERT INTO zcluster_sample.changes VALUES (9, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f706f736974696f6e2f30', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a302c2268656c64223a747275652c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d2c2266657463686564223a347d', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a302c2268656c64223a747275652c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d7d');
INSERT INTO zcluster_sample.changes VALUES (10, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f706f736974696f6e2f30', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a312c22646f6e65223a312c2268656c64223a747275652c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d2c2266657463686564223a342c227475726e223a317d', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a302c2268656c64223a747275652c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d2c2266657463686564223a347d');
INSERT INTO zcluster_sample.changes VALUES (11, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f686f6c6465722f30', NULL, '\x7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d');
INSERT INTO zcluster_sample.changes VALUES (12, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f706f736974696f6e2f30', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a312c22646f6e65223a312c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d2c2266657463686564223a342c227475726e223a317d', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a312c22646f6e65223a312c2268656c64223a747275652c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d2c2266657463686564223a342c227475726e223a317d');
INSERT INTO zcluster_sample.changes VALUES (13, '\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f6d656d6265722f32333237333431313134313438373232383937', NULL, '\x7b226e616d65223a22706f7374677265735f73616d706c652e70792028706964203233363129222c227265717565737473223a302c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d');
INSERT INTO zcluster_sample.changes VALUES (14, '\x7a636c75737465722f6f626a656374732f74616c6c792f6368756e6b2f302f353939373031313133313737383336343335352f303030303030303030303030', '\x80059544000000000000008c1c7a636c75737465722e636f6f7264696e6174696f6e2e76616c756573948c0b676976656e5f636c6173739493942952942981947d948c05746f74616c944b0073622e', NULL);
INSERT INTO zcluster_sample.changes VALUES (15, '\x7a636c75737465722f6f626a656374732f74616c6c792f68656164', '\x7b2273747265616d5f6964223a313739383639303831393733362c2276657273696f6e223a302c22636c6173735f6e616d65223a2254616c6c79222c2261747472696275746573223a5b22746f74616c225d2c2270726f6772657373223a7b226f6666736574223a302c22636f7374223a302c22636865636b5f6174223a307d2c2267656e65726174696f6e223a302c22777269746572223a353939373031313133313737383336343335352c226368756e6b73223a312c2273697a655f6279746573223a37392c22756e7472696d6d6564223a5b5b313739383639303831392e3733363039392c305d5d7d', NULL);
INSERT INTO zcluster_sample.changes VALUES (16, '\x7a636c75737465722f6f626a656374732f74616c6c792f6368756e6b2f312f353033383931393431303733343138383836332f303030303030303030303030', '\x80059544000000000000008c1c7a636c75737465722e636f6f7264696e6174696f6e2e76616c756573948c0b676976656e5f636c6173739493942952942981947d948c05746f74616c944b0173622e', NULL);
INSERT INTO zcluster_sample.changes VALUES (17, '\x7a636c75737465722f6f626a656374732f74616c6c792f68656164', '\x7b2273747265616d5f6964223a313739383639303831393733362c2276657273696f6e223a302c22636c6173735f6e616d65223a2254616c6c79222c2261747472696275746573223a5b22746f74616c225d2c2270726f6772657373223a7b226f6666736574223a312c22636f7374223a3135372c22636865636b5f6174223a327d2c2267656e65726174696f6e223a312c22777269746572223a353033383931393431303733343138383836332c226368756e6b73223a312c2273697a655f6279746573223a37392c22756e7472696d6d6564223a5b5b313739383639303831392e373439363235322c315d5d7d', '\x7b2273747265616d5f6964223a313739383639303831393733362c2276657273696f6e223a302c22636c6173735f6e616d65223a2254616c6c79222c2261747472696275746573223a5b22746f74616c225d2c2270726f6772657373223a7b226f6666736574223a302c22636f7374223a302c22636865636b5f6174223a307d2c2267656e65726174696f6e223a302c22777269746572223a353939373031313133313737383336343335352c226368756e6b73223a312c2273697a655f6279746573223a37392c22756e7472696d6d6564223a5b5b313739383639303831392e3733363039392c305d5d7d');
INSERT INTO zcluster_sample.changes VALUES (18, '\x7a636c75737465722f6f626a656374732f74616c6c792f6368756e6b2f302f353939373031313133313737383336343335352f303030303030303030303030', NULL, '\x80059544000000000000008c1c7a636c75737465722e636f6f7264696e6174696f6e2e76616c756573948c0b676976656e5f636c6173739493942952942981947d948c05746f74616c944b0073622e');
INSERT INTO zcluster_sample.changes VALUES (19, '\x7a636c75737465722f6a6f622d66756e6374696f6e732f73616d706c653a747269616c', '\x9801a764656661756c7400c2cf00004e94914f0000c2a081a764656661756c7490', NULL);
INSERT INTO zcluster_sample.changes VALUES (20, '\x7a636c75737465722f6a6f62732f64656661756c742f72756e6e65722f303037646163326336643562', '\xdc001101cf18f63bc5556f40b7cd0939a2766d9081ac73616d706c653a747269616c92a764656661756c7400c2c2c4080000000000000001909001909090b030353665653964373265323138396462ac396434303436353836316236', NULL);
INSERT INTO zcluster_sample.changes VALUES (21, '\x7a636c75737465722f6a6f62732f64656661756c742f73756d6d617279', '\x9a01800000908080808080', NULL);
INSERT INTO zcluster_sample.changes VALUES (22, '\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f747269616c', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a777616974696e670000c000c2000000a0000000c400a0a0c2c44000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a0c40000c0c200c0c2', NULL);
INSERT INTO zcluster_sample.changes VALUES (23, '\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f747269616c', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a772756e6e696e670100c001c2000000ac303037646163326336643562cf18f63bc558b94e24cf18f63bc558b94e2400c400a0a0c2c4140000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a0c40000c0c20094ac39643430343635383631623690c2c2c2', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a777616974696e670000c000c2000000a0000000c400a0a0c2c44000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a0c40000c0c200c0c2');
INSERT INTO zcluster_sample.changes VALUES (24, '\x7a636c75737465722f6a6f62732f64656661756c742f73756d6d617279', '\x9a0181ac73616d706c653a747269616c81a772756e6e696e67010000908080808080', '\x9a01800000908080808080');
INSERT INTO zcluster_sample.changes VALUES (25, '\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f747269616c', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a777616974696e670200c000c2000000ac303037646163326336643562000000c400a0a0c2c424000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c3c2c400c3c200a0c40000c0c20094ac39643430343635383631623690c2c2c2', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a772756e6e696e670100c001c2000000ac303037646163326336643562cf18f63bc558b94e24cf18f63bc558b94e2400c400a0a0c2c4140000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a0c40000c0c20094ac39643430343635383631623690c2c2c2');
INSERT INTO zcluster_sample.changes VALUES (26, '\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f747269616c', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a772756e6e696e670300c001c2000000ac303037646163326336643562cf18f63bc58ece9815cf18f63bc58ece981500c400a0a0c2c4080000000000000000a0c200c00000c2c2c400c3c200a0c40000c0c20094ac39643430343635383631623690c2c2c2', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a777616974696e670200c000c2000000ac303037646163326336643562000000c400a0a0c2c424000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c3c2c400c3c200a0c40000c0c20094ac39643430343635383631623690c2c2c2');
INSERT INTO zcluster_sample.changes VALUES (27, '\x7a636c75737465722f6a6f622d646174612f64656661756c742f313866363362633535383233653536332e747269616c2f737465702f626567696e', '\x9501ab7472616e73616374696f6ecf18f63bc59166a200c401c000', NULL);
INSERT INTO zcluster_sample.changes VALUES (28, '\x747269616c73', '\x31', NULL);
INSERT INTO zcluster_sample.changes VALUES (29, '\x7a636c75737465722f6a6f62732f64656661756c742f73756d6d617279', '\x9a0181ac73616d706c653a747269616c81a772756e6e696e67010000908081ac73616d706c653a747269616c9780009f000000000000000000000000000000009f0000000000000000000000000000000000808080', '\x9a0181ac73616d706c653a747269616c81a772756e6e696e67010000908080808080');
INSERT INTO zcluster_sample.changes VALUES (30, '\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f747269616c', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a777616974696e6704cf18fc5f60ec3281e09ca466726565a0cf18fc5f60ec3281e000c3c2000090c2c0c201c3000000a0cf18f63bc58ece9815cf18f63bc58ece981500c400a0a0c3c400a0c200c0ce02837b3d00c2c2c400c3c2cf18f63bc593ff667aa0c40000c0c20094ac39643430343635383631623690c2c2c2', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a772756e6e696e670300c001c2000000ac303037646163326336643562cf18f63bc58ece9815cf18f63bc58ece981500c400a0a0c2c4080000000000000000a0c200c00000c2c2c400c3c200a0c40000c0c20094ac39643430343635383631623690c2c2c2');
INSERT INTO zcluster_sample.changes VALUES (31, '\x7a636c75737465722f6a6f62732f64656661756c742f72756e6e65722f303037646163326336643562', '\xdc001101cf18f63bc5556f40b7cd0939a2766d9081ac73616d706c653a747269616c92a764656661756c7400c2c3c4080000000000000002909001909090b030353665653964373265323138396462ac396434303436353836316236', '\xdc001101cf18f63bc5556f40b7cd0939a2766d9081ac73616d706c653a747269616c92a764656661756c7400c2c2c4080000000000000001909001909090b030353665653964373265323138396462ac396434303436353836316236');
INSERT INTO zcluster_sample.changes VALUES (32, '\x7a636c75737465722f6a6f62732f64656661756c742f72756e6e65722f303037646163326336643562', NULL, '\xdc001101cf18f63bc5556f40b7cd0939a2766d9081ac73616d706c653a747269616c92a764656661756c7400c2c3c4080000000000000002909001909090b030353665653964373265323138396462ac396434303436353836316236');
INSERT INTO zcluster_sample.changes VALUES (33, '\x7a636c75737465722f6a6f62732f64656661756c742f7369676e616c2f313866363362633535383233653536332e747269616c2f73656e742f76657264696374', '\x', NULL);
INSERT INTO zcluster_sample.changes VALUES (34, '\x7a636c75737465722f6a6f622d646174612f64656661756c742f313866363362633535383233653536332e747269616c2f66697273742d73656e742f76657264696374', '\x31373938363930383230393738303635343938', NULL);
INSERT INTO zcluster_sample.changes VALUES (35, '\x7a636c75737465722f6a6f622d646174612f64656661756c742f313866363362633535383233653536332e747269616c2f6d6573736167652f76657264696374', '\xa470616964', NULL);
INSERT INTO zcluster_sample.changes VALUES (36, '\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f646f75626c65', '\xdc003101ad73616d706c653a646f75626c65cf18f63bc5955ae872cf18f63bc5955ae872c40492911580cf00004e94914f000000a0c2c400c0a777616974696e670000c000c2000000a0000000c400a0a0c2c44000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a66e756d626572c40000c0c200c0c2', NULL);
INSERT INTO zcluster_sample.changes VALUES (37, '\x6272696566', '\x', NULL);
INSERT INTO zcluster_sample.eras VALUES (0, 0);
INSERT INTO zcluster_sample.head VALUES (38, 1, 37, 1798690819736, 3004483600658524729, '1798690819100966 base/13573/16385', NULL);
INSERT INTO zcluster_sample.holds VALUES (1798690819661, '\x62696c6c696e67', 0, 1);
INSERT INTO zcluster_sample.keys VALUES ('\x6772c3b6c39f652f00', '\x', '\x', '\x000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f202122232425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f404142434445464748494a4b4c4d4e4f505152535455565758595a5b5c5d5e5f606162636465666768696a6b6c6d6e6f707172737475767778797a7b7c7d7e7f808182838485868788898a8b8c8d8e8f909192939495969798999a9b9c9d9e9fa0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebfc0c1c2c3c4c5c6c7c8c9cacbcccdcecfd0d1d2d3d4d5d6d7d8d9dadbdcdddedfe0e1e2e3e4e5e6e7e8e9eaebecedeeeff0f1f2f3f4f5f6f7f8f9fafbfcfdfeff', 1, 1, 1, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x6c6f6e672f6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b6b', '\xf0bf2a2b52cfca470354a31fc545f6c3aa1cbc2441f55c01b74c3bf2020cc9fd', '\x6b6b6b6b6b', '\x', 2, 2, 2, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x73657373696f6e', '\x', '\x', '\x616461', 3, 3, 3, NULL, 1728000000, 1800418819656);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f73657474696e6773', '\x', '\x', '\x7b2273747265616d5f6964223a313739383639303831393636312c2267656e65726174696f6e223a323032333238363136313137373630303236362c22706172746974696f6e73223a312c227374617274223a302c22646f6e65223a307d', 4, 4, 7, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f6a6f696e6564', '\x', '\x', '\x32333237333431313134313438373232383937', 6, 6, 9, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f73747265616d732f6f72646572732f62696c6c696e672f706f736974696f6e2f30', '\x', '\x', '\x7b2267656e65726174696f6e223a323032333238363136313137373630303236362c226f6666736574223a312c22646f6e65223a312c22686f6c646572223a7b226d656d626572223a323332373334313131343134383732323839372c2273657269616c223a312c22636f6e73756d6572223a2262343933646134392d343032363533313833362f323336313a313034363937342f36353432653466376637643832616538227d2c2266657463686564223a342c227475726e223a317d', 12, 8, 13, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6f626a656374732f74616c6c792f6368756e6b2f312f353033383931393431303733343138383836332f303030303030303030303030', '\x', '\x', '\x80059544000000000000008c1c7a636c75737465722e636f6f7264696e6174696f6e2e76616c756573948c0b676976656e5f636c6173739493942952942981947d948c05746f74616c944b0173622e', 16, 16, 19, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6f626a656374732f74616c6c792f68656164', '\x', '\x', '\x7b2273747265616d5f6964223a313739383639303831393733362c2276657273696f6e223a302c22636c6173735f6e616d65223a2254616c6c79222c2261747472696275746573223a5b22746f74616c225d2c2270726f6772657373223a7b226f6666736574223a312c22636f7374223a3135372c22636865636b5f6174223a327d2c2267656e65726174696f6e223a312c22777269746572223a353033383931393431303733343138383836332c226368756e6b73223a312c2273697a655f6279746573223a37392c22756e7472696d6d6564223a5b5b313739383639303831392e373439363235322c315d5d7d', 17, 15, 20, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f622d66756e6374696f6e732f73616d706c653a747269616c', '\x', '\x', '\x9801a764656661756c7400c2cf00004e94914f0000c2a081a764656661756c7490', 19, 19, 23, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f622d646174612f64656661756c742f313866363362633535383233653536332e747269616c2f737465702f626567696e', '\x', '\x', '\x9501ab7472616e73616374696f6ecf18f63bc59166a200c401c000', 27, 27, 31, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x747269616c73', '\x', '\x', '\x31', 28, 28, 31, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f62732f64656661756c742f73756d6d617279', '\x', '\x', '\x9a0181ac73616d706c653a747269616c81a772756e6e696e67010000908081ac73616d706c653a747269616c9780009f000000000000000000000000000000009f0000000000000000000000000000000000808080', 29, 21, 32, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f747269616c', '\x', '\x', '\xdc003101ac73616d706c653a747269616ccf18f63bc55823e563cf18f63bc55823e563c403929080cf00004e94914f000000a0c2c400c0a777616974696e6704cf18fc5f60ec3281e09ca466726565a0cf18fc5f60ec3281e000c3c2000090c2c0c201c3000000a0cf18f63bc58ece9815cf18f63bc58ece981500c400a0a0c3c400a0c200c0ce02837b3d00c2c2c400c3c2cf18f63bc593ff667aa0c40000c0c20094ac39643430343635383631623690c2c2c2', 30, 22, 33, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f62732f64656661756c742f7369676e616c2f313866363362633535383233653536332e747269616c2f73656e742f76657264696374', '\x', '\x', '\x', 33, 33, 36, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f622d646174612f64656661756c742f313866363362633535383233653536332e747269616c2f66697273742d73656e742f76657264696374', '\x', '\x', '\x31373938363930383230393738303635343938', 34, 34, 36, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f622d646174612f64656661756c742f313866363362633535383233653536332e747269616c2f6d6573736167652f76657264696374', '\x', '\x', '\xa470616964', 35, 35, 36, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x7a636c75737465722f6a6f62732f64656661756c742f6a6f622f646f75626c65', '\x', '\x', '\xdc003101ad73616d706c653a646f75626c65cf18f63bc5955ae872cf18f63bc5955ae872c40492911580cf00004e94914f000000a0c2c400c0a777616974696e670000c000c2000000a0000000c400a0a0c2c44000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a66e756d626572c40000c0c200c0c2', 36, 36, 37, NULL, NULL, NULL);
INSERT INTO zcluster_sample.keys VALUES ('\x6272696566', '\x', '\x', '\x', 37, 37, 38, NULL, 60000, 1798690880985);
INSERT INTO zcluster_sample.origins VALUES (3739359674436526592);
INSERT INTO zcluster_sample.outbox VALUES ('2026-12-31 04:20:21.000854+00', 2452, 1, '\x9501a764656661756c74a9756e647261696e6564c4b0dc003101ad73616d706c653a646f75626c65cf18f63bc596296b00cf18f63bc596296b00c40492910480cf00004e94914f000000a0c2c400c0a777616974696e670000c000c2000000a0000000c400a0a0c2c44000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000a0c200c00000c2c2c400c3c200a66e756d626572c40000c0c200c0c290');
INSERT INTO zcluster_sample.sessions VALUES (5051054652969883732, 2, '{26}', 20818);
INSERT INTO zcluster_sample.sessions VALUES (6487403649458901965, 36, '{36}', 20818);
INSERT INTO zcluster_sample.streams VALUES ('\x6f7264657273', 1798690819661, 0, 4, 0, 75, 1798690819670, -1, 0, 1048576, true, NULL);
INSERT INTO zcluster_sample.streams VALUES ('\x7a636c75737465722f6f626a656374732f74616c6c79', 1798690819736, 0, 2, 0, 172, 1798690819755, -1, 0, 0, false, NULL);
INSERT INTO zcluster_sample.upkeep VALUES (1, 0, 1, 1798690824650);
ALTER TABLE ONLY zcluster_sample.blocks
    ADD CONSTRAINT blocks_pkey PRIMARY KEY (stream, next);
ALTER TABLE ONLY zcluster_sample.changes
    ADD CONSTRAINT changes_pkey PRIMARY KEY (revision);
ALTER TABLE ONLY zcluster_sample.eras
    ADD CONSTRAINT eras_pkey PRIMARY KEY (id);
ALTER TABLE ONLY zcluster_sample.garbage
    ADD CONSTRAINT garbage_pkey PRIMARY KEY (stream);
ALTER TABLE ONLY zcluster_sample.head
    ADD CONSTRAINT head_pkey PRIMARY KEY (commits);
ALTER TABLE ONLY zcluster_sample.holds
    ADD CONSTRAINT holds_pkey PRIMARY KEY (stream, group_name, part);
ALTER TABLE ONLY zcluster_sample.inbox
    ADD CONSTRAINT inbox_pkey PRIMARY KEY (session, serial);
ALTER TABLE ONLY zcluster_sample.keys
    ADD CONSTRAINT keys_pkey PRIMARY KEY (start, digest);
ALTER TABLE ONLY zcluster_sample.leases
    ADD CONSTRAINT leases_pkey PRIMARY KEY (id);
ALTER TABLE ONLY zcluster_sample.origins
    ADD CONSTRAINT origins_pkey PRIMARY KEY (id);
ALTER TABLE ONLY zcluster_sample.outbox
    ADD CONSTRAINT outbox_pkey PRIMARY KEY (added, backend, number);
ALTER TABLE ONLY zcluster_sample.sessions
    ADD CONSTRAINT sessions_pkey PRIMARY KEY (id, serial);
ALTER TABLE ONLY zcluster_sample.streams
    ADD CONSTRAINT streams_pkey PRIMARY KEY (name);
ALTER TABLE ONLY zcluster_sample.upkeep
    ADD CONSTRAINT upkeep_pkey PRIMARY KEY (id);
CREATE INDEX inbox_posted_ms_idx ON zcluster_sample.inbox USING btree (posted_ms);
CREATE INDEX keys_expires_ms_idx ON zcluster_sample.keys USING btree (expires_ms) WHERE (expires_ms IS NOT NULL);
CREATE INDEX keys_lease_idx ON zcluster_sample.keys USING btree (lease) WHERE (lease IS NOT NULL);
CREATE INDEX leases_expires_ms_idx ON zcluster_sample.leases USING btree (expires_ms);
CREATE INDEX sessions_day_idx ON zcluster_sample.sessions USING btree (day);
CREATE INDEX streams_expires_ms_idx ON zcluster_sample.streams USING btree (expires_ms) WHERE (expires_ms IS NOT NULL);
